//! A format-independent description of a result, used to render the table, the detail view, JSON and YAML.

use std::borrow::Cow;

use serde::ser::{Error as _, SerializeMap as _};
use serde::{Serialize, Serializer};

use super::value::Value;
use crate::names::{Names, Subject};

/// Separates the IDs in a field from each other and from the surrounding text.
const WORD_BOUNDARIES: [char; 5] = [' ', ',', '\n', '(', ')'];

/// Builds a [`Record`] from lines of the form `KEY: VALUE => OPTIONS;`.
///
/// `KEY` is the field name in JSON and YAML, or `_` for a field that only appears in human-readable output. `VALUE` is
/// borrowed and can be any type that implements `Serialize`. `OPTIONS` are methods of [`Field`]. Field order is
/// preserved in all formats.
///
/// ```text
/// record! {
///     "id": grant.id.to_string() => column("ID"), label("grant");
///     "until": grant.until => optional, wide("UNTIL"), label("until");
///     _: "run `mintmark grant list`" => label("next");
/// }
/// ```
#[macro_export]
macro_rules! record {
    (@key _) => { None };
    (@key $key:expr) => { Some($key) };
    ($($key:tt : $value:expr $(=> $($option:ident $(($argument:expr))?),+)?);* $(;)?) => {
        $crate::output::Record::new(vec![$(
            $crate::output::Field::new($crate::record!(@key $key), &$value) $($(.$option($($argument)?))+)?
        ),*])
    };
}

/// The result of a command, or one item of a list. Built with [`record!`].
#[derive(Debug, Clone, Default)]
pub struct Record(Vec<Field>);

impl Record {
    pub fn new(fields: Vec<Field>) -> Self {
        Self(fields)
    }

    /// Appends the fields of `other`.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Appends lines to the detail view, for labels that are computed or repeated.
    #[must_use]
    pub fn and_lines<L: Into<Cow<'static, str>>>(
        mut self,
        lines: impl IntoIterator<Item = (L, String)>,
    ) -> Self {
        let line = |(label, text)| Field::with_value(None, Ok(Value::Text(text))).label(label);
        self.0.extend(lines.into_iter().map(line));
        self
    }

    /// Returns the title and cell text of each column. Columns specific to `-o wide` come last.
    pub fn columns(&self, wide: bool) -> impl Iterator<Item = (&'static str, String)> {
        let all = self.0.iter();
        let narrow = all
            .clone()
            .filter_map(|it| Some((it.column?, it.to_cell())));
        let extra = all.filter(move |_| wide);
        narrow.chain(extra.filter_map(|it| Some((it.wide?, it.to_cell()))))
    }

    /// Returns the label and text of each line of the detail view.
    pub fn lines(&self) -> impl Iterator<Item = (&str, String)> {
        self.0.iter().filter_map(|field| {
            let (label, text) = (field.label.as_deref()?, field.to_text("\n"));
            (!field.is_line_optional || !text.is_empty()).then_some((label, text))
        })
    }

    /// Returns the first column, which identifies the item.
    pub fn id(&self) -> String {
        let first = self.columns(false).next();
        first.map(|(_, id)| id).unwrap_or_default()
    }

    /// Returns true if a field marked with [`Field::lookup_name`] has this value.
    pub fn has_name(&self, name: &str) -> bool {
        let is_match = |field: &Field| {
            let value = field.value.as_ref();
            field.is_lookup_name && value.is_ok_and(|value| value.to_text(",") == name)
        };
        !name.is_empty() && self.0.iter().any(is_match)
    }

    /// Adds the columns that the detail view lacks to it, labelled with their titles.
    #[must_use]
    pub fn with_all_labels(mut self) -> Self {
        let labels = Vec::from_iter(self.0.iter().filter_map(|field| field.label.clone()));
        for field in self.0.iter_mut().filter(|field| field.label.is_none()) {
            let title = field.column.or(field.wide).map(str::to_lowercase);
            field.label = title
                .map(Cow::Owned)
                .filter(|title| !labels.contains(title));
        }
        self
    }

    /// Returns the objects that the table refers to, or that any human-readable format does if `wide` is set.
    pub fn subjects(&self, wide: bool) -> Vec<Subject> {
        let mut subjects = Vec::new();
        for field in self.0.iter().filter(|field| wide || field.column.is_some()) {
            let Some(naming) = field.naming else { continue };
            let text = field.to_text(" ");
            let words = text.split(WORD_BOUNDARIES).filter(|word| !word.is_empty());
            subjects.extend(words.filter_map(|word| match naming {
                Naming::Entries => Some(Subject::Entry(word.to_owned())),
                Naming::Ids | Naming::Parent => Subject::parse(word),
            }));
        }
        subjects
    }

    /// Shows names in place of IDs, or next to them if `wide` is set. JSON and YAML are not affected.
    #[must_use]
    pub fn with_names(mut self, names: &Names, wide: bool) -> Self {
        for field in &mut self.0 {
            let Some(naming) = field.naming else { continue };
            let rename = |text: String| -> String {
                let parts = text.split_inclusive(WORD_BOUNDARIES).map(|part| {
                    let word = part.trim_end_matches(WORD_BOUNDARIES);
                    let named = match naming {
                        _ if wide => names.long(word),
                        Naming::Parent => names.parent(word),
                        Naming::Ids | Naming::Entries => names.short(word),
                    };
                    part.replacen(word, &named, 1)
                });
                parts.collect()
            };
            field.cell = Some(rename(field.to_cell()));
            field.text = Some(rename(field.to_text("\n")));
        }
        self
    }

    pub(super) fn has_short_ids(&self) -> bool {
        self.0.iter().any(|field| field.has_short_ids)
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut entries = Vec::with_capacity(self.0.len());
        for field in &self.0 {
            let value = || field.value.as_ref().map_err(S::Error::custom);
            match field.key {
                Key::Hidden => {}
                Key::Named(key) => entries.push((key, value()?)),
                Key::Flattened => entries.extend(value()?.entries()),
            }
        }
        let mut map = serializer.serialize_map(Some(entries.len()))?;
        for (key, value) in entries {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// How a field appears in JSON and YAML.
#[derive(Debug, Clone, Copy)]
enum Key {
    Hidden,
    Named(&'static str),
    Flattened,
}

/// The kind of IDs in a field.
#[derive(Debug, Clone, Copy)]
enum Naming {
    Ids,
    Parent,
    Entries,
}

/// A value and its placement in each output format.
///
/// By default, human-readable output separates list items with commas in tables and with newlines in the detail view.
/// `None` is shown as a dash.
#[derive(Debug, Clone)]
#[must_use]
pub struct Field {
    key: Key,
    /// A serialization error is reported only if JSON or YAML is printed.
    value: Result<Value, String>,
    column: Option<&'static str>,
    wide: Option<&'static str>,
    label: Option<Cow<'static, str>>,
    text: Option<String>,
    cell: Option<String>,
    is_line_optional: bool,
    has_short_ids: bool,
    is_lookup_name: bool,
    naming: Option<Naming>,
}

impl Field {
    pub fn new<T: Serialize + ?Sized>(key: Option<&'static str>, value: &T) -> Self {
        Self::with_value(key, Value::of(value))
    }

    fn with_value(key: Option<&'static str>, value: serde_json::Result<Value>) -> Self {
        Self {
            key: key.map_or(Key::Hidden, Key::Named),
            value: value.map_err(|error| error.to_string()),
            column: None,
            wide: None,
            label: None,
            text: None,
            cell: None,
            is_line_optional: false,
            has_short_ids: false,
            is_lookup_name: false,
            naming: None,
        }
    }

    /// Omits the key from JSON and YAML if the value is `None`.
    pub fn optional(self) -> Self {
        self.omit_if(|value| matches!(value, Value::Null))
    }

    /// Omits the key from JSON and YAML if the value is `None`, empty, false or zero.
    pub fn omit_empty(self) -> Self {
        self.omit_if(Value::is_default)
    }

    fn omit_if(mut self, is_omitted: fn(&Value) -> bool) -> Self {
        if self.value.as_ref().is_ok_and(is_omitted) {
            self.key = Key::Hidden;
        }
        self
    }

    /// Flattens the value, which must be a struct or map, into the record's JSON and YAML output.
    pub fn flatten(mut self) -> Self {
        self.key = Key::Flattened;
        self
    }

    /// Shows the value in the table. `-o name` prints the first column.
    pub fn column(mut self, title: &'static str) -> Self {
        self.column = Some(title);
        self
    }

    /// Shows the value in the table with `-o wide`.
    pub fn wide(mut self, title: &'static str) -> Self {
        self.wide = Some(title);
        self
    }

    /// Shows the value in the detail view. `-o name` prints the first line.
    pub fn label(mut self, label: impl Into<Cow<'static, str>>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Shows the value in the detail view, unless its text is empty.
    pub fn optional_label(mut self, label: impl Into<Cow<'static, str>>) -> Self {
        self.is_line_optional = true;
        self.label(label)
    }

    /// Sets the text shown in place of the value in human-readable output.
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.text = Some(text.into());
        self
    }

    /// Sets fallback text for human-readable output, used when the text would otherwise be empty.
    pub fn or(self, text: &str) -> Self {
        if self.to_text("").is_empty() {
            return self.text(text);
        }
        self
    }

    /// Sets the text for the table only.
    pub fn cell(mut self, text: impl Into<String>) -> Self {
        self.cell = Some(text.into());
        self
    }

    /// Marks this as an ID that commands accept by suffix, which allows the IDs in its row to be shortened in terminal
    /// output.
    pub fn short_ids(mut self) -> Self {
        self.has_short_ids = true;
        self
    }

    /// Declares that commands accept this value in place of the item's ID.
    pub fn lookup_name(mut self) -> Self {
        self.is_lookup_name = true;
        self
    }

    /// Declares that the text refers to operators, API keys or agents. See [`Record::with_names`].
    pub fn names(mut self) -> Self {
        self.naming = Some(Naming::Ids);
        self
    }

    /// Declares that the value is the parent ID of an entry.
    pub fn parent_name(mut self) -> Self {
        self.naming = Some(Naming::Parent);
        self
    }

    /// Declares that the text is a list of entry IDs.
    pub fn entry_names(mut self) -> Self {
        self.naming = Some(Naming::Entries);
        self
    }

    fn to_text(&self, separator: &str) -> String {
        match (&self.text, &self.value) {
            (Some(text), _) => text.clone(),
            (None, Ok(value)) => value.to_text(separator),
            (None, Err(_)) => String::new(),
        }
    }

    fn to_cell(&self) -> String {
        match (&self.cell, &self.text, &self.value) {
            (Some(cell), _, _) => cell.clone(),
            (None, None, Ok(Value::Null)) => "-".to_owned(),
            _ => self.to_text(","),
        }
    }
}
