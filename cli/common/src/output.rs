//! Prints all command output. Tables are for humans and may change. JSON and YAML are stable: fields may be added but
//! never renamed.
//!
//! Data goes to stdout, and progress, notes and errors go to stderr. IDs are shortened and tables fitted to the width
//! only on a terminal; a pipe receives the full output.

mod record;
mod value;

use std::borrow::Cow;
use std::io::Write as _;
use std::os::fd::AsFd as _;

use anstyle::{AnsiColor, Style};
use comfy_table::{ContentArrangement, Table, presets};
use mintmark_client::failure::Failure;
use mintmark_client::notice::{is_terminal_control, print_note, print_styled_note, visible};
use mintmark_proto::code;
use serde::Serialize;
use terminal_size::terminal_size_of;
use tokio::io::Interest;
use tokio::net::unix::pipe;

pub use self::record::{Field, Record};
use self::value::Value;
use crate::short_ids::shorten_ids;

/// Style of the error prefix, matching clap's errors.
const ERROR: Style = AnsiColor::Red.on_default().bold();
/// Style of table headers.
const TITLES: Style = Style::new().bold();

/// The output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum OutputFormat {
    /// Human-readable aligned text.
    // HTML is the human-readable form of a report.
    #[default]
    #[value(alias = "html")]
    Table,
    /// A table with additional columns.
    Wide,
    /// IDs only, one per line, for scripts.
    Name,
    /// JSON. Streams print one object per line.
    #[value(alias = "cyclonedx")]
    Json,
    /// YAML, with the same fields as JSON.
    Yaml,
}

/// Prints data in the chosen format.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    format: OutputFormat,
    headers: bool,
    html: bool,
}

impl Output {
    pub fn new(format: OutputFormat) -> Self {
        Self {
            format,
            headers: true,
            html: false,
        }
    }

    /// Selects HTML for commands that support it.
    pub fn with_html(self, html: bool) -> Self {
        Self { html, ..self }
    }

    pub fn wants_html(self) -> bool {
        self.html
    }

    pub fn with_headers(self, headers: bool) -> Self {
        Self { headers, ..self }
    }

    pub fn format(self) -> OutputFormat {
        self.format
    }

    /// Prints a list. In human-readable formats, an empty list prints a note on stderr.
    pub fn print_records(
        self,
        records: impl IntoIterator<Item = Record>,
        item_kind: &str,
    ) -> Result<(), Failure> {
        self.print_list(&mut records.into_iter(), item_kind)
    }

    /// Processes records one at a time, because a list may contain 100,000 items.
    fn print_list(
        self,
        records: &mut dyn Iterator<Item = Record>,
        item_kind: &str,
    ) -> Result<(), Failure> {
        let mut records = records.peekable();
        match self.format {
            OutputFormat::Json | OutputFormat::Yaml => {
                let values: Result<Vec<_>, _> = records.map(|record| Value::of(&record)).collect();
                self.print_structured(&values.map_err(|e| unprintable(&e))?)
            }
            OutputFormat::Name => {
                let ids = records.filter_map(|record| record.columns(false).next());
                let ids: Vec<String> = ids.map(|(_, id)| visible(&id).into_owned()).collect();
                if ids.is_empty() {
                    return Ok(());
                }
                print(&ids.join("\n"))
            }
            OutputFormat::Table | OutputFormat::Wide => {
                if records.peek().is_none() {
                    print_note(&format!("no {item_kind}"));
                    return Ok(());
                }
                let wide = self.format == OutputFormat::Wide;
                let text = self.table(records, terminal_width().filter(|_| !wide));
                match text.split_once('\n').filter(|_| self.headers) {
                    Some((titles, rows)) => print(&format!("{TITLES}{titles}{TITLES:#}\n{rows}")),
                    None => print(&text),
                }
            }
        }
    }

    /// Renders a table, fitted to `width` if given.
    fn table(self, records: impl Iterator<Item = Record>, width: Option<u16>) -> String {
        let wide = self.format == OutputFormat::Wide;
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_content_arrangement(ContentArrangement::Disabled);
        if let Some(width) = width {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }
        for (index, record) in records.enumerate() {
            let (titles, mut cells): (Vec<_>, Vec<_>) = record.columns(wide).unzip();
            if index == 0 && self.headers {
                table.set_header(titles);
            }
            if width.is_some() && record.has_short_ids() {
                cells = cells.iter().map(|cell| shorten_ids(cell)).collect();
            }
            table.add_row(cells.iter().map(|cell| visible(cell).into_owned()));
        }
        trimmed(&table)
    }

    /// Shortens long IDs in the text when printing table output to a terminal.
    pub fn abbreviate_ids(self, text: &str) -> Cow<'_, str> {
        if self.format == OutputFormat::Table && terminal_width().is_some() {
            Cow::Owned(shorten_ids(text))
        } else {
            Cow::Borrowed(text)
        }
    }

    /// Prints one result. Human-readable formats show the detail view.
    pub fn print_record(self, record: &Record) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Json | OutputFormat::Yaml => self.print_structured(record),
            OutputFormat::Name => match record.lines().next() {
                Some((_, text)) => print(&visible(&text)),
                None => Ok(()),
            },
            OutputFormat::Table | OutputFormat::Wide => print(&detail_view(record)),
        }
    }

    /// Prints one element of a stream: one line of JSON, one YAML document, or `line`.
    pub fn stream_item<T: Serialize>(self, item: &T, line: &str) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Json => {
                let text = serde_json::to_string(item).map_err(|e| unprintable(&e))?;
                print(&escaped(&text))
            }
            OutputFormat::Yaml => print(&format!("---\n{}", yaml(item)?)),
            OutputFormat::Table | OutputFormat::Wide | OutputFormat::Name => print(&visible(line)),
        }
    }

    /// Returns true for JSON and YAML.
    pub fn is_machine_readable(self) -> bool {
        matches!(self.format, OutputFormat::Json | OutputFormat::Yaml)
    }

    /// Prints a value with no table form as JSON or YAML.
    pub fn print_structured<T: Serialize>(self, value: &T) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Yaml => print(&yaml(value)?),
            _ => print(&json(value)?),
        }
    }

    /// Prints `text` in human-readable formats, and `items` as JSON or YAML.
    pub fn print_diff<T: Serialize>(self, items: &[T], text: &str) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Json | OutputFormat::Yaml => self.print_structured(&items),
            _ if text.is_empty() => Ok(()),
            _ => self.print_lines(text),
        }
    }

    /// Prints human-readable text with control characters escaped.
    pub fn print_lines(self, text: &str) -> Result<(), Failure> {
        print(&visible(text.trim_end_matches('\n')))
    }

    /// Prints text verbatim, such as PEM, a token or a bundle document.
    pub fn print_raw(self, text: &str) -> Result<(), Failure> {
        print(text.trim_end_matches('\n'))
    }
}

fn detail_view(record: &Record) -> String {
    let lines: Vec<_> = record.lines().collect();
    let widths = lines.iter().map(|(label, _)| label.chars().count());
    let width = widths.max().unwrap_or(0);
    let mut view = String::new();
    for (label, text) in &lines {
        let text = if text.is_empty() { "-" } else { text };
        for (index, line) in visible(text).lines().enumerate() {
            let label = if index == 0 { *label } else { "" };
            view.push_str(&format!("{label:<width$}  {line}\n"));
        }
    }
    view.trim_end_matches('\n').to_owned()
}

fn json<T: Serialize>(value: &T) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value).map_err(|e| unprintable(&e))?;
    Ok(escaped(&text).into_owned())
}

fn yaml<T: Serialize>(value: &T) -> Result<String, Failure> {
    value_as_yaml(&Value::of(value).map_err(|e| unprintable(&e))?)
}

/// Not generic, so that the YAML serializer is compiled once.
fn value_as_yaml(value: &Value) -> Result<String, Failure> {
    let text = serde_saphyr::to_string(value).map_err(|e| unprintable(&e))?;
    // Control characters cannot be escaped in unquoted YAML scalars. Fall back to JSON, which supports escaping and is
    // also valid YAML.
    if text.contains(|c| !matches!(c, '\n' | '\t') && is_terminal_control(c)) {
        return json(value);
    }
    Ok(text.trim_end().to_owned())
}

/// Escapes terminal control characters in JSON. The serializer escapes only the C0 range.
fn escaped(json: &str) -> Cow<'_, str> {
    if !json.contains(|c| c != '\n' && is_terminal_control(c)) {
        return Cow::Borrowed(json);
    }
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if c != '\n' && is_terminal_control(c) {
            text.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            text.push(c);
        }
    }
    Cow::Owned(text)
}

/// Suppresses repeats of the same warning while an operation is being retried.
#[derive(Debug, Default)]
pub struct RetryWarnings(String);

impl RetryWarnings {
    /// Prints a failure and the next action, unless they match the previous warning.
    pub fn warn_once(&mut self, failure: &Failure, next_action: &str) {
        let complaint = format!("{failure}\n{next_action}");
        if complaint != self.0 {
            print_note(&complaint);
            self.0 = complaint;
        }
    }

    /// Clears the last warning after a success.
    pub fn reset(&mut self) {
        self.0.clear();
    }
}

/// Prints an error, with the code before the first colon in red.
pub fn print_error(text: &str) {
    let text = visible(text);
    match text.split_once(':') {
        Some((code, what)) => print_styled_note(&format!("{ERROR}{code}:{ERROR:#}{what}")),
        None => print_styled_note(&text),
    }
}

/// Waits until the reader closes the output pipe, which an idle command would otherwise notice only on its next write.
/// Never completes if the output is not a pipe.
pub async fn wait_until_output_closed() -> Failure {
    let watched = async {
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        // The unchecked constructor leaves stdout in blocking mode, which is required for printing. Nothing is written
        // through this handle.
        let output = pipe::Sender::from_file_unchecked(output.into())?;
        output.ready(Interest::ERROR).await
    };
    if watched.await.is_err() {
        std::future::pending::<()>().await;
    }
    Failure::output_closed()
}

fn print(text: &str) -> Result<(), Failure> {
    let mut out = anstream::stdout();
    writeln!(out, "{text}")
        .and_then(|()| out.flush())
        .map_err(|e| unwritable(&e))
}

/// Returns the terminal's width in columns, if stdout is a terminal.
fn terminal_width() -> Option<u16> {
    let (width, _height) = terminal_size_of(std::io::stdout())?;
    // The width is reported as 0 if the terminal size is unknown.
    Some(width.0).filter(|columns| *columns > 0)
}

fn trimmed(table: &Table) -> String {
    let lines: Vec<String> = table
        .lines()
        .map(|line| {
            line.strip_prefix(' ')
                .unwrap_or(&line)
                .trim_end()
                .to_owned()
        })
        .collect();
    lines.join("\n")
}

fn unprintable(error: &dyn std::error::Error) -> Failure {
    Failure::new(
        code::ENCODING_FAILED,
        "cannot serialize the result in this format",
    )
    .with_cause(error)
}

fn unwritable(error: &std::io::Error) -> Failure {
    if error.kind() == std::io::ErrorKind::BrokenPipe {
        return Failure::output_closed();
    }
    Failure::new(code::OUTPUT_FAILED, "cannot write the output")
        .with_cause(error)
        .with_next_step("is the disk full?")
}

#[cfg(test)]
mod tests {
    use mintmark_client::notice::to_one_line;

    use super::*;
    use crate::record;

    fn fruit() -> Record {
        #[derive(Serialize)]
        struct Origin {
            region: &'static str,
            altitude: i32,
        }
        record! {
            "name": "quince" => column("NAME"), label("fruit");
            "seeds": 10 => wide("SEEDS");
            "uses": ["jam", "tea"] => column("USES"), label("uses");
            "picked": None::<String> => column("PICKED"), label("picked");
            "sold": None::<String> => optional, column("SOLD"), or("never");
            "ripe": false => omit_empty, label("ripe"), text("not yet");
            "note": "" => optional, optional_label("note");
            _: Origin { region: "coast", altitude: -2 } => flatten;
            "tree": record! { "rows": 0; "age": 1.5 };
            _: "wait" => label("next");
        }
    }

    #[test]
    fn json_and_yaml_keep_the_order_of_keys_and_omit_only_what_is_marked() {
        assert_eq!(
            serde_json::to_string(&fruit()).unwrap(),
            r#"{"name":"quince","seeds":10,"uses":["jam","tea"],"picked":null,"note":"","region":"coast","altitude":-2,"tree":{"rows":0,"age":1.5}}"#
        );
        let text = yaml(&fruit()).unwrap();
        assert!(text.starts_with("name: quince\nseeds: 10\n"), "{text}");
        assert!(text.ends_with("tree:\n  rows: 0\n  age: 1.5"), "{text}");
    }

    #[test]
    fn wide_columns_follow_the_others() {
        let table = |format| Output::new(format).table([fruit()].into_iter(), None);
        assert_eq!(
            table(OutputFormat::Table),
            "NAME    USES     PICKED  SOLD\nquince  jam,tea  -       never"
        );
        assert_eq!(
            table(OutputFormat::Wide),
            "NAME    USES     PICKED  SOLD   SEEDS\nquince  jam,tea  -       never  10"
        );
    }

    #[test]
    fn the_detail_view_has_a_line_for_each_label_and_list_item() {
        assert_eq!(
            detail_view(&fruit()),
            "fruit   quince\nuses    jam\n        tea\npicked  -\nripe    not yet\nnext    wait"
        );
    }

    #[test]
    fn a_value_that_cannot_be_serialized_is_an_error() {
        let pairs = std::collections::BTreeMap::from([((1, 2), 3)]);
        let failure = json(&record! { "pairs": pairs }).unwrap_err();
        assert!(failure.to_string().contains("MM-3002"), "{failure}");
    }

    #[test]
    fn control_characters_are_escaped() {
        let text = "/tmp/\u{1b}[2J\u{202e}x\nnext\u{7}";
        assert_eq!(visible(text), "/tmp/\\u{1b}[2J\\u{202e}x\nnext\\u{7}");
        assert_eq!(to_one_line("a\nb"), "a\\nb");
        assert_eq!(visible("Grüße\n日本"), "Grüße\n日本");
    }

    #[test]
    fn json_and_yaml_escape_control_characters_without_changing_the_value() {
        let name = "/tmp/\u{9b}2J\u{202e}x\u{7f}\u{1b}";
        let fruit = || record! { "name": name; "seeds": 1 };
        for text in [json(&fruit()).unwrap(), yaml(&fruit()).unwrap()] {
            assert!(
                !text.contains(|c| c != '\n' && is_terminal_control(c)),
                "{text:?}"
            );
            let read: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
            assert_eq!(read["name"], name);
        }
        let plain = record! { "name": "Grüße"; "seeds": 1 };
        assert_eq!(yaml(&plain).unwrap(), "name: Grüße\nseeds: 1");
    }

    #[test]
    fn a_terminal_gets_a_table_that_fits_with_the_end_of_long_identifiers() {
        let uuid = "0197a3c4-5d6e-8001-92ab-1234deadbeef";
        let long = record! {
            "id": uuid => column("ID"), short_ids;
            "spiffe_id": "spiffe://demo.test/node/dev" => column("SPIFFE ID");
            "selectors": [format!("spiffe_id:spiffe://demo.test/spire/agent/join_token/{uuid}")] => column("SELECTORS");
        };
        let output = Output::new(OutputFormat::Table);
        let text = output.table([long.clone()].into_iter(), Some(80));
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert!(
            text.contains("\n…deadbeef  spiffe://demo.test/node/dev  "),
            "{text}"
        );
        let whole = output.table([long].into_iter(), None);
        assert_eq!(whole.matches("1234deadbeef").count(), 2, "{whole}");
    }

    #[test]
    fn tables_have_no_frame_and_no_trailing_space() {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(vec!["A", "B"]);
        table.add_row(vec!["longer", "x"]);
        let text = trimmed(&table);
        assert!(text.lines().all(|line| !line.ends_with(' ')), "{text:?}");
        assert!(text.starts_with('A'), "{text:?}");
    }
}
