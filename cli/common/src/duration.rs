//! Durations on the command line.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mintmark_runtime::config::DurationText;
use serde::{Deserialize, Serialize};

/// A duration in whole seconds, written `90s`, `10m`, `1h30m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seconds(pub u32);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}s", self.0)
    }
}

impl Seconds {
    pub fn duration(self) -> Duration {
        Duration::from_secs(u64::from(self.0))
    }
}

impl FromStr for Seconds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let duration: DurationText = text.parse().map_err(|e| format!("{e}"))?;
        let seconds = duration.0.as_secs();
        match u32::try_from(seconds) {
            Ok(0) | Err(_) => Err("use a duration of at least one second, such as 10m".to_owned()),
            Ok(seconds) => Ok(Self(seconds)),
        }
    }
}

/// Formats a duration in the unit that users type: `90d` instead of `2160h`. A single day stays `24h`.
pub fn format_duration(duration: Duration) -> String {
    const DAY_SECONDS: u64 = 86_400;
    let days = duration.as_secs() / DAY_SECONDS;
    match days > 1 && duration == Duration::from_secs(days * DAY_SECONDS) {
        true => format!("{days}d"),
        false => DurationText(duration).to_string(),
    }
}

/// Applies [`format_duration`] to text from the replicated state, which has to write days as hours.
pub fn with_days(text: &str) -> String {
    let parts = text.split_inclusive([' ', ',', ')']).map(|part| {
        let word = part.trim_end_matches([' ', ',', ')']);
        match word.parse::<DurationText>() {
            Ok(hours) if word.ends_with('h') => part.replacen(word, &format_duration(hours.0), 1),
            _ => part.to_owned(),
        }
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_printed_as_they_are_typed() {
        for typed in ["90d", "2d", "24h", "36h", "49h", "1h30m", "48h1s", "10m"] {
            let parsed: Seconds = typed.parse().unwrap();
            assert_eq!(format_duration(parsed.duration()), typed);
        }
        assert_eq!(with_days("2160h (was 72h)"), "90d (was 3d)");
        assert_eq!(with_days("a delay of 48h, or 1d"), "a delay of 2d, or 1d");
    }
}
