//! Loads TOML and YAML configuration files, with errors that name the file, line and key.
//!
//! An unknown key is an error (the struct must use `#[serde(deny_unknown_fields)]`), and is reported with the closest
//! valid key. Each daemon validates the values in its own `config/checked.rs`.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use mintmark_identity::text;
use serde::de::DeserializeOwned;

use self::deserializer::ParseError;
use self::tree::Node;
use crate::disk::Disk;

mod deserializer;
mod documents;
mod suggest;
mod tree;
mod unknown_keys;

pub use mintmark_identity::duration::DurationText;

pub use self::documents::{YamlDocument, YamlError};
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
    let text = normalize_line_endings(text, format);
    let tree = Node::parse(&text, format).map_err(|error| invalid(error, &text, path))?;
    let error = match T::deserialize(&tree) {
        Ok(value) => return Ok(value),
        Err(error) => error.at(&tree),
    };
    let keys = unknown_keys::find(tree, path, &|tree| T::deserialize(tree).map(drop));
    if keys.is_empty() {
        return Err(invalid(error, &text, path));
    }
    Err(ConfigError::UnknownKeys(keys))
}

/// Deserializes a configuration type, and discards the value.
type ReadTree<'a> = &'a dyn Fn(&Node) -> Result<(), ParseError>;

/// Accepts classic Mac OS line endings, which some editors still write.
fn normalize_line_endings(text: &str, format: ConfigFormat) -> Cow<'_, str> {
    if format == ConfigFormat::Toml && text.contains('\r') && !text.contains('\n') {
        Cow::Owned(text.replace('\r', "\n"))
    } else {
        Cow::Borrowed(text)
    }
}

fn invalid(ParseError(mut fault): ParseError, text: &str, path: &Path) -> ConfigError {
    let line = fault.line.and_then(|line| usize::try_from(line).ok());
    let line = line.and_then(|line| text.lines().nth(line.saturating_sub(1)));
    if let Some(what) = line.and_then(text::find_lookalike_character) {
        fault.message += &format!("; the line contains {what}");
    }
    ConfigError::Invalid {
        location: ConfigLocation {
            path: path.to_owned(),
            line: fault.line,
        },
        key: fault.key(),
        message: fault.message,
    }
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
