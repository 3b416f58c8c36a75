//! Formats human-readable times, such as `in 3 h 20 min`.
//!
//! At most two units are shown. The second unit is omitted if it is zero.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;

/// The units and their lengths in seconds.
const UNITS: [(&str, u64); 5] = [
    ("y", 31_536_000),
    ("d", 86_400),
    ("h", 3_600),
    ("min", 60),
    ("s", 1),
];

/// Formats a duration.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let largest = UNITS.iter().position(|(_, unit)| seconds >= *unit);
    let mut parts = Vec::new();
    let mut rest = seconds;
    for (name, unit) in UNITS
        .iter()
        .skip(largest.unwrap_or(UNITS.len() - 1))
        .take(2)
    {
        let count = rest.checked_div(*unit).unwrap_or_default();
        rest = rest.checked_rem(*unit).unwrap_or_default();
        if count > 0 || parts.is_empty() {
            parts.push(format!("{count} {name}"));
        }
    }
    parts.join(" ")
}

/// Formats a time relative to `now`.
#[must_use]
pub fn format_relative_time(at: Timestamp, now: Timestamp) -> String {
    if at > now {
        format!("in {}", format_duration(at.since(now)))
    } else {
        format!("{} ago", format_duration(now.since(at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_shows_its_two_largest_units() {
        for (seconds, expected) in [
            (0, "0 s"),
            (59, "59 s"),
            (60, "1 min"),
            (3_599, "59 min 59 s"),
            (3_605, "1 h"),
            (86_400 * 3 + 3_600 * 4 + 59, "3 d 4 h"),
            (86_400 * 800, "2 y 70 d"),
        ] {
            assert_eq!(format_duration(Duration::from_secs(seconds)), expected);
        }
        let at = |seconds| Timestamp::from_unix_secs(seconds);
        assert_eq!(format_relative_time(at(100), at(40)), "in 1 min");
        assert_eq!(format_relative_time(at(40), at(41)), "1 s ago");
    }
}
