//! Loads TOML and YAML configuration files, with errors that name the file, line and key.
//!
//! An unknown key is an error (the struct must use `#[serde(deny_unknown_fields)]`), and is reported with the closest
//! valid key. Each daemon validates the values in its own `config/checked.rs`.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;
use std::io;
use std::iter;
use std::ops::Range;
use std::path::{Path, PathBuf};

use mintmark_identity::text;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::DeTable;

use crate::disk::Disk;

mod suggest;
mod unknown_keys;

pub use mintmark_identity::duration::DurationText;

pub use self::suggest::closest_word;

/// The directory in which systemd provides service credentials.
pub const SYSTEMD_CREDENTIALS_DIRECTORY: &str = "/run/credentials";

/// Maximum size of a configuration file, far above anything written by hand.
const FILE_LEN_MAX: usize = 1024 * 1024;

/// The format of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigFormat {
    /// TOML, which the documentation uses.
    Toml,
    /// YAML, for generated files.
    Yaml,
}

impl ConfigFormat {
    /// Detects the format from the extension: `.yaml` and `.yml` are YAML, and everything else is TOML.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        let is = |wanted| {
            let extension = path.extension();
            extension.is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
        };
        if is("yaml") || is("yml") {
            Self::Yaml
        } else {
            Self::Toml
        }
    }
}

/// The location of an error in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigLocation {
    /// The configuration file that has the error.
    pub path: PathBuf,
    /// The line number starting at 1, if known.
    pub line: Option<u64>,
}

impl fmt::Display for ConfigLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        match self.line {
            Some(line) => write!(f, ":{line}"),
            None => Ok(()),
        }
    }
}

/// An error loading a configuration file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {}", path.display())]
    Read {
        /// The file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is not text, or is too large.
    #[error("invalid configuration file {}: {reason}", path.display())]
    NotText {
        /// The rejected file.
        path: PathBuf,
        /// The reason why it was rejected.
        reason: String,
    },
    /// Unknown keys, ordered by line.
    #[error("{}", UnknownKeyLines(.0))]
    UnknownKeys(Vec<UnknownKey>),
    /// An invalid value, a missing key or a syntax error.
    #[error("{location}: {}{message}", KeyPrefix(key.as_deref()))]
    Invalid {
        /// The location of the error.
        location: ConfigLocation,
        /// The full path of the key, if known.
        key: Option<String>,
        /// A description of the error.
        message: String,
    },
}

/// An unknown key in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownKey {
    /// The location of the key.
    pub location: ConfigLocation,
    /// The full path of the key, such as `server.listen`.
    pub key: String,
    /// The closest valid key, if one is similar.
    pub suggestion: Option<String>,
    /// The keys that are valid in this position.
    pub valid_keys: Vec<String>,
}

impl fmt::Display for UnknownKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hint = KeySuggestion(self.suggestion.as_deref(), &self.valid_keys);
        write!(f, "{}: unknown key {:?}{hint}", self.location, self.key)
    }
}

struct UnknownKeyLines<'a>(&'a [UnknownKey]);

impl fmt::Display for UnknownKeyLines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().enumerate().try_for_each(|(index, key)| {
            let separator = if index > 0 { "\n" } else { "" };
            write!(f, "{separator}{key}")
        })
    }
}

struct KeySuggestion<'a>(Option<&'a str>, &'a [String]);

impl fmt::Display for KeySuggestion<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self(Some(suggestion), _) => write!(f, ", did you mean {suggestion:?}?"),
            Self(None, []) => Ok(()),
            Self(None, valid_keys) => write!(f, ", expected one of {}", valid_keys.join(", ")),
        }
    }
}

struct KeyPrefix<'a>(Option<&'a str>);

impl fmt::Display for KeyPrefix<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(key) => write!(f, "{key}: "),
            None => Ok(()),
        }
    }
}

/// Loads a configuration file.
///
/// # Errors
/// [`ConfigError`], with the file, line and key where they are known.
pub fn load<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Result<T, ConfigError> {
    let content = disk.read(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    parse_file_content(&content, path)
}

/// Parses the contents of a configuration file. `path` determines the format and appears in errors.
///
/// # Errors
/// As for [`load`].
pub fn parse_file_content<T: DeserializeOwned>(
    content: &[u8],
    path: &Path,
) -> Result<T, ConfigError> {
    let not_text = |reason: String| ConfigError::NotText {
        path: path.to_owned(),
        reason,
    };
    if content.len() > FILE_LEN_MAX {
        return Err(not_text("it is larger than 1 MiB".to_owned()));
    }
    let text = text::decode_text(content).map_err(|error| not_text(error.to_string()))?;
    parse(&text, ConfigFormat::from_path(path), path)
}

/// Parses a configuration from text. `path` is only used in errors.
///
/// # Errors
/// As for [`load`].
pub fn parse<T: DeserializeOwned>(
    text: &str,
    format: ConfigFormat,
    path: &Path,
) -> Result<T, ConfigError> {
    // Accept classic Mac OS line endings, which some editors still write.
    let is_old = format == ConfigFormat::Toml && text.contains('\r') && !text.contains('\n');
    let text = &*if is_old {
        Cow::Owned(text.replace('\r', "\n"))
    } else {
        Cow::Borrowed(text)
    };
    let result = match format {
        ConfigFormat::Toml => parse_toml(text),
        ConfigFormat::Yaml => parse_yaml(text),
    };
    let mut fault = match result {
        Ok(value) => return Ok(value),
        Err(fault) => fault,
    };
    if let Some(first) = fault.unknown_key(path) {
        let further = unknown_keys::find_other_unknown_keys::<T>(text, format, &fault);
        let further = further.iter().filter_map(|fault| fault.unknown_key(path));
        let mut keys: Vec<UnknownKey> = iter::once(first).chain(further).collect();
        // The keys are not found in file order.
        keys.sort_by_key(|key| key.location.line);
        return Err(ConfigError::UnknownKeys(keys));
    }
    let line = fault.line.and_then(|line| usize::try_from(line).ok());
    let line = line.and_then(|line| text.lines().nth(line.saturating_sub(1)));
    if let Some(what) = line.and_then(text::find_lookalike_character) {
        fault
            .message
            .push_str(&format!("; the line contains {what}"));
    }
    Err(ConfigError::Invalid {
        location: fault.location(path),
        key: fault.key(),
        message: fault.message,
    })
}

/// A TOML or YAML parse error.
struct ConfigParseError {
    line: Option<u64>,
    /// The byte range of the error; TOML only.
    span: Option<Range<usize>>,
    /// Path to the key or value.
    path: Option<serde_path_to_error::Path>,
    message: String,
    /// An unknown key and the valid ones.
    unknown: Option<Box<(String, Vec<String>)>>,
}

impl ConfigParseError {
    fn location(&self, path: &Path) -> ConfigLocation {
        ConfigLocation {
            path: path.to_owned(),
            line: self.line,
        }
    }

    /// Returns the full path of the key.
    fn key(&self) -> Option<String> {
        let key = self.path.as_ref().map(ToString::to_string);
        // An empty path is displayed as a dot.
        key.filter(|key| key != "." && key != "?")
    }

    /// Returns the valid key that is closest to the unknown one.
    fn meant(&self) -> Option<&str> {
        let (field, valid_keys) = self.unknown.as_deref()?;
        closest_word(field, valid_keys)
    }

    fn unknown_key(&self, path: &Path) -> Option<UnknownKey> {
        let (field, valid_keys) = self.unknown.as_deref()?;
        let key = match self.key() {
            // For an internally tagged table, the error path ends at the table itself.
            Some(table) if !table.ends_with(field.as_str()) => format!("{table}.{field}"),
            key => key.unwrap_or_else(|| field.clone()),
        };
        Some(UnknownKey {
            location: self.location(path),
            key,
            suggestion: self.meant().map(str::to_owned),
            valid_keys: valid_keys.clone(),
        })
    }
}

fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigParseError> {
    let table = DeTable::parse(text).map_err(|error| ConfigParseError {
        line: line_of(&error, text),
        span: error.span(),
        path: None,
        message: error.message().to_owned(),
        unknown: None,
    })?;
    read_table(table, text)
}

/// Deserializes a table that was parsed from `text`.
fn read_table<T: DeserializeOwned>(
    table: Spanned<DeTable<'_>>,
    text: &str,
) -> Result<T, ConfigParseError> {
    serde_path_to_error::deserialize(toml::Deserializer::from(table)).map_err(|error| {
        let inner = error.inner();
        ConfigParseError {
            line: line_of(inner, text),
            span: inner.span(),
            message: inner.message().to_owned(),
            unknown: parse_unknown_field_error(inner.message()).map(Box::new),
            path: Some(error.path().clone()),
        }
    })
}

fn line_of(error: &toml::de::Error, text: &str) -> Option<u64> {
    let before = text.get(..error.span()?.start)?;
    let line = before.bytes().filter(|byte| *byte == b'\n').count();
    u64::try_from(line).ok()?.checked_add(1)
}

fn parse_yaml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigParseError> {
    let path = RefCell::new(None);
    let result = serde_saphyr::with_deserializer_from_str(text, |deserializer| {
        serde_path_to_error::deserialize(deserializer).map_err(|error| {
            *path.borrow_mut() = Some(error.path().clone());
            error.into_inner()
        })
    });
    result.map_err(|error| {
        let unknown = match error.without_snippet() {
            serde_saphyr::Error::SerdeUnknownField {
                field, expected, ..
            } => {
                let valid_keys = expected.iter().map(ToString::to_string).collect();
                Some((field.clone(), valid_keys))
            }
            _ => None,
        };
        ConfigParseError {
            line: error.location().map(|location| location.line()),
            span: None,
            path: path.into_inner(),
            message: error.without_snippet().to_string(),
            unknown: unknown.map(Box::new),
        }
    })
}

/// Parses serde's unknown field message, since the TOML and JSON parsers preserve only the message text: ``unknown
/// field `a`, expected one of `b`, `c` ``.
#[must_use]
pub fn parse_unknown_field_error(message: &str) -> Option<(String, Vec<String>)> {
    let rest = message.strip_prefix("unknown field ")?;
    let mut quoted = rest.split('`').skip(1).step_by(2).map(str::to_owned);
    let field = quoted.next()?;
    Some((field, quoted.collect()))
}

#[cfg(test)]
mod tests;
