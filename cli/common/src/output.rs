//! Prints all command output. Tables are for humans and may change. JSON and YAML are stable: fields may be added but
//! never renamed.
//!
//! Data goes to stdout, and progress, notes and errors go to stderr. IDs are shortened and tables fitted to the width
//! only on a terminal; a pipe receives the full output.

use std::borrow::Cow;
use std::io::Write as _;
use std::os::fd::AsFd as _;

use anstyle::{AnsiColor, Style};
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
use terminal_size::terminal_size_of;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use mintmark_client::failure::{Exit, Failure};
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

/// An item that can be printed as a table row.
pub trait TableRow: Serialize {
    /// Returns the uppercase column titles. `wide` may append more.
    fn column_titles(wide: bool) -> Vec<&'static str>;
    /// Returns one cell per column.
    fn cells(&self, wide: bool) -> Vec<String>;
    /// Whether commands accept ID suffixes for this type, so that terminals can show shortened IDs.
    fn has_short_ids() -> bool {
        false
    }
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
    pub fn print_list<T: TableRow>(self, items: &[T], item_kind: &str) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Json => self.json_pretty(&items),
            OutputFormat::Yaml => self.yaml(&items),
            OutputFormat::Name => {
                let ids = items
                    .iter()
                    .filter_map(|item| item.cells(false).into_iter().next());
                let ids: Vec<String> = ids.map(|id| visible(&id).into_owned()).collect();
                if ids.is_empty() {
                    return Ok(());
                }
                print(&ids.join("\n"))
            }
            OutputFormat::Table | OutputFormat::Wide => {
                if items.is_empty() {
                    print_note(&format!("no {item_kind}"));
                    return Ok(());
                }
                let wide = self.format == OutputFormat::Wide;
                let text = self.table(items, terminal_width().filter(|_| !wide));
                match text.split_once('\n').filter(|_| self.headers) {
                    Some((titles, rows)) => print(&format!("{TITLES}{titles}{TITLES:#}\n{rows}")),
                    None => print(&text),
                }
            }
        }
    }

    /// Renders a table, fitted to `width` if given.
    fn table<T: TableRow>(self, items: &[T], width: Option<u16>) -> String {
        let wide = self.format == OutputFormat::Wide;
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_content_arrangement(ContentArrangement::Disabled);
        if let Some(width) = width {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }
        if self.headers {
            table.set_header(T::column_titles(wide));
        }
        let has_short_ids = width.is_some() && T::has_short_ids();
        for item in items {
            let cells = item
                .cells(wide)
                .into_iter()
                .map(|cell| match has_short_ids {
                    true => visible(&shorten_ids(&cell)).into_owned(),
                    false => visible(&cell).into_owned(),
                });
            table.add_row(cells);
        }
        trimmed(&table)
    }

    /// Shortens long IDs in the text when printing table output to a terminal.
    pub fn abbreviate_ids(self, text: &str) -> Cow<'_, str> {
        match self.format == OutputFormat::Table && terminal_width().is_some() {
            true => Cow::Owned(shorten_ids(text)),
            false => Cow::Borrowed(text),
        }
    }

    /// Prints one item, using `fields` for human-readable formats.
    pub fn print_item<T: Serialize>(
        self,
        item: &T,
        fields: &[(&str, String)],
    ) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Json => self.json_pretty(item),
            OutputFormat::Yaml => self.yaml(item),
            OutputFormat::Name => fields
                .first()
                .map_or(Ok(()), |(_, value)| print(&visible(value))),
            OutputFormat::Table | OutputFormat::Wide => {
                let width = fields
                    .iter()
                    .map(|(name, _)| name.chars().count())
                    .max()
                    .unwrap_or(0);
                let mut text = String::new();
                for (name, value) in fields {
                    for (index, line) in visible(value).lines().enumerate() {
                        let label = if index == 0 { *name } else { "" };
                        text.push_str(&format!("{label:<width$}  {line}\n"));
                    }
                    if value.is_empty() {
                        text.push_str(&format!("{name:<width$}  -\n"));
                    }
                }
                print(text.trim_end_matches('\n'))
            }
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
            OutputFormat::Yaml => self.yaml(value),
            _ => self.json_pretty(value),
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

    fn json_pretty<T: Serialize>(self, value: &T) -> Result<(), Failure> {
        print(&json(value)?)
    }

    fn yaml<T: Serialize>(self, value: &T) -> Result<(), Failure> {
        print(&yaml(value)?)
    }
}

fn json<T: Serialize>(value: &T) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value).map_err(|e| unprintable(&e))?;
    Ok(escaped(&text).into_owned())
}

fn yaml<T: Serialize>(value: &T) -> Result<String, Failure> {
    let text = serde_saphyr::to_string(value).map_err(|e| unprintable(&e))?;
    // Unquoted YAML scalars cannot escape control characters. Fall back to JSON, which can and is valid YAML.
    if text.contains(|c| !matches!(c, '\n' | '\t') && is_command(c)) {
        return json(value);
    }
    Ok(text.trim_end().to_owned())
}

/// Escapes terminal control characters in JSON. The serializer escapes only the C0 range.
fn escaped(json: &str) -> Cow<'_, str> {
    if !json.contains(|c| c != '\n' && is_command(c)) {
        return Cow::Borrowed(json);
    }
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if c != '\n' && is_command(c) {
            text.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            text.push(c);
        }
    }
    Cow::Owned(text)
}

/// Prints a message on stderr. Write errors are ignored, and affect neither the command nor its exit code.
pub fn print_note(text: &str) {
    print_styled_note(&visible(text));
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

/// Prints trusted, styled text on stderr, with colour if the terminal supports it.
pub fn print_styled_note(text: &str) {
    let _ = writeln!(anstream::stderr(), "{text}");
}

/// Escapes characters that would move the cursor, change colours or reverse text direction. Process and identity names
/// are untrusted and may contain them.
fn visible(text: &str) -> Cow<'_, str> {
    if text.contains(|c| c != '\n' && is_command(c)) {
        return Cow::Owned(
            text.split('\n')
                .map(to_one_line)
                .collect::<Vec<_>>()
                .join("\n"),
        );
    }
    Cow::Borrowed(text)
}

/// Escapes control characters, including newlines.
pub fn to_one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if is_command(c) {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

/// Returns true for control and bidirectional formatting characters.
fn is_command(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Waits until the reader closes the output pipe, which an idle command would otherwise notice only on its next write.
/// Never completes if the output is not a pipe.
pub async fn wait_until_output_closed() -> Failure {
    let watched = async {
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        // The unchecked constructor leaves stdout blocking, as printing requires. Nothing is written here.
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
    // A terminal of unknown size reports 0.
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
        "MM-3002",
        Exit::Failure,
        "cannot write the result in this format",
    )
    .with_cause(error)
}

fn unwritable(error: &std::io::Error) -> Failure {
    if error.kind() == std::io::ErrorKind::BrokenPipe {
        return Failure::output_closed();
    }
    Failure::new("MM-3001", Exit::Failure, "cannot write to the output")
        .with_cause(error)
        .with_next_step("is the disk full?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Fruit {
        name: String,
        seeds: u32,
    }

    impl TableRow for Fruit {
        fn column_titles(wide: bool) -> Vec<&'static str> {
            if wide {
                vec!["NAME", "SEEDS"]
            } else {
                vec!["NAME"]
            }
        }
        fn cells(&self, wide: bool) -> Vec<String> {
            let mut cells = vec![self.name.clone()];
            if wide {
                cells.push(self.seeds.to_string());
            }
            cells
        }
    }

    #[test]
    fn a_row_has_as_many_cells_as_titles() {
        let fruit = Fruit {
            name: "quince".into(),
            seeds: 10,
        };
        for wide in [false, true] {
            assert_eq!(Fruit::column_titles(wide).len(), fruit.cells(wide).len());
        }
    }

    #[test]
    fn what_others_wrote_commands_no_terminal() {
        let text = "/tmp/\u{1b}[2J\u{202e}x\nnext\u{7}";
        assert_eq!(visible(text), "/tmp/\\u{1b}[2J\\u{202e}x\nnext\\u{7}");
        assert_eq!(to_one_line("a\nb"), "a\\nb");
        assert_eq!(visible("Grüße\n日本"), "Grüße\n日本");
    }

    #[test]
    fn what_others_wrote_commands_no_terminal_in_json_and_yaml_and_arrives_as_it_was() {
        let name = "/tmp/\u{9b}2J\u{202e}x\u{7f}\u{1b}";
        let fruit = || Fruit {
            name: name.into(),
            seeds: 1,
        };
        for text in [json(&fruit()).unwrap(), yaml(&fruit()).unwrap()] {
            assert!(!text.contains(|c| c != '\n' && is_command(c)), "{text:?}");
            let read: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
            assert_eq!(read["name"], name);
        }
        let plain = Fruit {
            name: "Grüße".into(),
            seeds: 1,
        };
        assert_eq!(yaml(&plain).unwrap(), "name: Grüße\nseeds: 1");
    }

    #[test]
    fn a_terminal_gets_a_table_that_fits_with_the_end_of_long_identifiers() {
        #[derive(Serialize)]
        struct Long;
        impl TableRow for Long {
            fn column_titles(_wide: bool) -> Vec<&'static str> {
                vec!["ID", "SPIFFE ID", "SELECTORS"]
            }
            fn cells(&self, _wide: bool) -> Vec<String> {
                let uuid = "0197a3c4-5d6e-8001-92ab-1234deadbeef";
                let agent = format!("spiffe_id:spiffe://demo.test/spire/agent/join_token/{uuid}");
                vec![uuid.into(), "spiffe://demo.test/node/dev".into(), agent]
            }
            fn has_short_ids() -> bool {
                true
            }
        }
        let output = Output::new(OutputFormat::Table);
        let text = output.table(&[Long], Some(80));
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert!(
            text.contains("\n…deadbeef  spiffe://demo.test/node/dev  "),
            "{text}"
        );
        let whole = output.table(&[Long], None);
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
