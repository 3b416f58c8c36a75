//! Formats the Unix millisecond timestamps in server and agent responses.

use mintmark_identity::clock::Timestamp;

pub fn format_unix_millis(millis: i64) -> String {
    Timestamp::from_unix_millis(millis).to_string()
}

/// Formats a timestamp, treating 0 as absent.
pub fn format_optional_unix_millis(millis: i64) -> Option<String> {
    (millis != 0).then(|| format_unix_millis(millis))
}
