//! Times in the answers of servers and agents, in milliseconds since 1970, as they are printed.

use mintmark_identity::clock::Timestamp;

/// A time that is always there.
pub fn format_unix_millis(millis: i64) -> String {
    Timestamp::from_unix_millis(millis).to_string()
}

/// A time for which 0 says that there is none.
pub fn format_optional_unix_millis(millis: i64) -> Option<String> {
    (millis != 0).then(|| format_unix_millis(millis))
}
