//! Reads YAML files of any length and with several documents, for callers that word their own errors.

use serde::de::DeserializeOwned;

use super::deserializer::ParseError;
use super::tree::{Node, Value, parse_yaml_documents};

/// A parsed YAML document. Reading a type from it does not compile another copy of the parser.
pub struct YamlDocument(Node);

/// A syntax error or an invalid value.
#[derive(Debug)]
pub struct YamlError {
    /// The line number starting at 1, or 0 if unknown.
    pub line: u64,
    /// A description of the error, without its position.
    pub message: String,
    /// An unknown key and the valid ones.
    pub unknown: Option<(String, &'static [&'static str])>,
}

impl YamlError {
    fn new(ParseError(fault): ParseError) -> Self {
        let (line, mut message) = (fault.line.unwrap_or(0), fault.message);
        if let Some(position) = message.rfind(&format!(" at line {line}, column ")) {
            message.truncate(position);
        }
        Self {
            line,
            message,
            unknown: fault.unknown,
        }
    }
}

impl YamlDocument {
    /// Parses the documents of a file, and omits the empty ones.
    ///
    /// # Errors
    /// If the text is not valid YAML.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, YamlError> {
        let roots = parse_yaml_documents(text).map_err(YamlError::new)?;
        Ok(roots.into_iter().map(Self).collect())
    }

    /// Deserializes the document.
    ///
    /// # Errors
    /// If it does not have the form of `T`.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, YamlError> {
        T::deserialize(&self.0).map_err(|error| YamlError::new(error.at(&self.0)))
    }

    /// Returns true if the document is a table in which no key has a value.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        let is_null = |(_, value): &(Node, Node)| matches!(value.value, Value::Null);
        matches!(&self.0.value, Value::Table(entries) if entries.iter().all(is_null))
    }

    /// Returns the line and name of the first of `keys`, at any depth, that has no value.
    #[must_use]
    pub fn find_null(&self, keys: &[&str]) -> Option<(u64, &str)> {
        find_null(&self.0, keys)
    }
}

fn find_null<'a>(node: &'a Node, keys: &[&str]) -> Option<(u64, &'a str)> {
    match &node.value {
        Value::List(items) => items.iter().find_map(|item| find_null(item, keys)),
        Value::Table(entries) => entries.iter().find_map(|(key, value)| match value.value {
            Value::Null => Some((key.line, key.as_text().filter(|key| keys.contains(key))?)),
            _ => find_null(value, keys),
        }),
        _ => None,
    }
}
