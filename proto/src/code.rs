//! Stable error codes, which are all defined in one table.

mod table;

use std::fmt;

pub use self::table::*;

const PREFIX: &str = "MM-";
const DIGITS: usize = 4;

/// A stable error code, displayed as `MM-1203`. A code from a newer daemon may have no [`Definition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Code(u16);

impl Code {
    /// Parses a code in its displayed form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(PREFIX)?;
        let is_valid = digits.len() == DIGITS && digits.bytes().all(|b| b.is_ascii_digit());
        digits.parse().ok().filter(|_| is_valid).map(Self)
    }

    /// Returns the codes in a message, outermost first. Batch items, logs and health reports have no field for them.
    pub fn find_all(message: &str) -> impl Iterator<Item = Self> {
        let starts = message.match_indices(PREFIX);
        starts.filter_map(|(at, _)| Self::parse(message.get(at..)?.get(..PREFIX.len() + DIGITS)?))
    }

    /// Returns the first code in a message.
    #[must_use]
    pub fn find(message: &str) -> Option<Self> {
        Self::find_all(message).next()
    }

    /// Returns the code's row of the table.
    #[must_use]
    pub fn definition(self) -> Option<&'static Definition> {
        definitions().find(|row| row.code == self)
    }

    /// Returns the default next step.
    #[must_use]
    pub fn advice(self) -> Option<&'static str> {
        Some(self.definition()?.advice)
    }

    /// Returns the exit status of a process that fails with this code, which is 1 unless the table has another.
    #[must_use]
    pub fn exit_status(self) -> u8 {
        let listed = self.definition().and_then(|row| row.exit_statuses.first());
        listed.copied().unwrap_or(1)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:0DIGITS$}", self.0)
    }
}

/// A row of the table.
#[derive(Debug)]
pub struct Definition {
    /// The code that the row defines.
    pub code: Code,
    /// The default comes first. Empty if the error does not end the process that raises it.
    pub exit_statuses: &'static [u8],
    meaning: &'static str,
    /// The next step, unless the error has a more specific one.
    pub advice: &'static str,
}

impl Definition {
    /// Returns the meaning, with the exit status at the end of its first sentence.
    #[must_use]
    pub fn describe(&self) -> String {
        match (self.exit_statuses, self.meaning.split_once(". ")) {
            ([status], Some((first, rest))) => format!("{first} ({status}). {rest}"),
            ([status], None) => format!("{} ({status}).", self.meaning.trim_end_matches('.')),
            _ => self.meaning.to_owned(),
        }
    }
}

/// Returns all rows of the table, in ascending order.
pub fn definitions() -> impl Iterator<Item = &'static Definition> {
    SERVER_CODES.iter().chain(AGENT_CODES).chain(CLI_CODES)
}
