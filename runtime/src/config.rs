//! Configuration files.
//!
//! Responsible for reading a TOML file (or YAML, by its extension) into a struct and for saying
//! exactly what is wrong with it: file, line, key. Always holds: an unknown key is an error (the
//! struct says `#[serde(deny_unknown_fields)]`) with the key that was probably meant. Not here:
//! checking that values make sense together; a daemon's `config/checked.rs` does that.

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

pub use self::suggest::closest_word;
pub use mintmark_identity::duration::DurationText;

/// Longest configuration file; far beyond any that a person writes.
const FILE_LEN_MAX: usize = 1024 * 1024;

/// The language of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigFormat {
    /// TOML, as in the documentation.
    Toml,
    /// YAML, for files that other tools write.
    Yaml,
}

impl ConfigFormat {
    /// By extension: `.yaml` and `.yml` are YAML, everything else is TOML.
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

/// Where in a file something is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigLocation {
    /// The configuration file that has the error.
    pub path: PathBuf,
    /// The line, counted from 1, where it is known.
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

/// What is wrong with a configuration file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {}", path.display())]
    Read {
        /// The file that cannot be read.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The file is not text, or too long to be a configuration.
    #[error("{} is not a configuration file: {reason}", path.display())]
    NotText {
        /// The file whose content is refused.
        path: PathBuf,
        /// What makes it unusable.
        reason: String,
    },
    /// Keys that do not exist, in the order of their lines.
    #[error("{}", UnknownKeyLines(.0))]
    UnknownKeys(Vec<UnknownKey>),
    /// A value that does not fit, a key that is missing, or a syntax error.
    #[error("{location}: {}{message}", KeyPrefix(key.as_deref()))]
    Invalid {
        /// Where it is.
        location: ConfigLocation,
        /// The key with the path to it, where it is known.
        key: Option<String>,
        /// What is wrong.
        message: String,
    },
}

/// A key that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownKey {
    /// Where it is.
    pub location: ConfigLocation,
    /// The key with the path to it: `server.listen`.
    pub key: String,
    /// The existing key that is spelt most alike, if any is.
    pub suggestion: Option<String>,
    /// The keys that exist there.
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
            Self(None, valid_keys) => write!(f, ", the keys here are {}", valid_keys.join(", ")),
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

/// Reads a configuration file.
///
/// # Errors
/// [`ConfigError`] names file, line and key where it can.
pub fn load<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Result<T, ConfigError> {
    let content = disk.read(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    parse_file_content(&content, path)
}

/// Reads the content of a configuration file. `path` tells its language, and is named in errors.
///
/// # Errors
/// As [`load`].
pub fn parse_file_content<T: DeserializeOwned>(
    content: &[u8],
    path: &Path,
) -> Result<T, ConfigError> {
    let not_text = |reason: String| ConfigError::NotText {
        path: path.to_owned(),
        reason,
    };
    if content.len() > FILE_LEN_MAX {
        return Err(not_text("it is longer than 1 MiB".to_owned()));
    }
    let text = text::decode_text(content).map_err(|error| not_text(error.to_string()))?;
    parse(&text, ConfigFormat::from_path(path), path)
}

/// Reads a configuration from text; `path` is only named in errors.
///
/// # Errors
/// As [`load`].
pub fn parse<T: DeserializeOwned>(
    text: &str,
    format: ConfigFormat,
    path: &Path,
) -> Result<T, ConfigError> {
    // The line ends of an old Macintosh, which some editors still write.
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
        // They are found in another order.
        keys.sort_by_key(|key| key.location.line);
        return Err(ConfigError::UnknownKeys(keys));
    }
    let line = fault.line.and_then(|line| usize::try_from(line).ok());
    let line = line.and_then(|line| text.lines().nth(line.saturating_sub(1)));
    if let Some(what) = line.and_then(text::find_lookalike_character) {
        fault.message.push_str(&format!("; the line has {what}"));
    }
    Err(ConfigError::Invalid {
        location: fault.location(path),
        key: fault.key(),
        message: fault.message,
    })
}

/// An error of either language.
struct ConfigParseError {
    line: Option<u64>,
    /// Which bytes are wrong, in TOML only.
    span: Option<Range<usize>>,
    /// Path to the key or value.
    path: Option<serde_path_to_error::Path>,
    message: String,
    /// A key that does not exist, and those that do.
    unknown: Option<Box<(String, Vec<String>)>>,
}

impl ConfigParseError {
    fn location(&self, path: &Path) -> ConfigLocation {
        ConfigLocation {
            path: path.to_owned(),
            line: self.line,
        }
    }

    /// The key with the path to it.
    fn key(&self) -> Option<String> {
        let key = self.path.as_ref().map(ToString::to_string);
        // A path of no segments is written as a dot.
        key.filter(|key| key != "." && key != "?")
    }

    /// The existing key that was probably meant by one that does not exist.
    fn meant(&self) -> Option<&str> {
        let (field, valid_keys) = self.unknown.as_deref()?;
        closest_word(field, valid_keys)
    }

    fn unknown_key(&self, path: &Path) -> Option<UnknownKey> {
        let (field, valid_keys) = self.unknown.as_deref()?;
        Some(UnknownKey {
            location: self.location(path),
            key: self.key().unwrap_or_else(|| field.clone()),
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

/// Reads what was parsed already from `text`.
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

/// Takes serde's own message for an unknown field apart, which is all that parsers of TOML and JSON keep of it:
/// ``unknown field `a`, expected one of `b`, `c` ``.
#[must_use]
pub fn parse_unknown_field_error(message: &str) -> Option<(String, Vec<String>)> {
    let rest = message.strip_prefix("unknown field ")?;
    let mut quoted = rest.split('`').skip(1).step_by(2).map(str::to_owned);
    let field = quoted.next()?;
    Some((field, quoted.collect()))
}

#[cfg(test)]
mod tests;
