//! Points in time on the command line.

use std::str::FromStr;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::config::DurationText;

/// Parses a date, an RFC 3339 time or a number, and returns seconds since 1970.
pub fn parse_unix_time(text: &str) -> Result<i64, String> {
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    let time = text.parse::<Timestamp>();
    let time = time.or_else(|_| format!("{text}T00:00:00Z").parse());
    time.map(|time| time.unix_secs()).map_err(|_| {
        format!(
            "{text:?} is not a time: write 2027-01-31, 2027-01-31T18:00:00Z or seconds since 1970"
        )
    })
}

/// A relative or absolute point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateOrAge {
    Ago(Duration),
    At(Timestamp),
}

impl DateOrAge {
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Ago(duration) => now.saturating_sub(duration),
            Self::At(time) => time,
        }
    }
}

impl FromStr for DateOrAge {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(duration) = text.parse::<DurationText>() {
            return Ok(Self::Ago(duration.0));
        }
        let seconds = parse_unix_time(text).map_err(|e| format!("{e}, or 24h"))?;
        Ok(Self::At(Timestamp::from_unix_secs(seconds)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_point_or_how_long_ago() {
        assert_eq!(
            "24h".parse(),
            Ok(DateOrAge::Ago(Duration::from_secs(86_400)))
        );
        let new_year = Timestamp::from_unix_secs(1_798_761_600);
        assert_eq!("2027-01-01".parse(), Ok(DateOrAge::At(new_year)));
        assert!("yesterday".parse::<DateOrAge>().is_err());
    }
}
