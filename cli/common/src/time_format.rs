//! Parses time arguments on the command line.

use std::str::FromStr;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::config::DurationText;

/// 2001-09-09. Smaller values are assumed to be a date, a time of day, or a duration that is missing its unit.
const SECONDS_MIN: i64 = 1_000_000_000;
/// 9999-12-31T23:59:59Z. Larger values are assumed to be in milliseconds.
pub const SECONDS_MAX: i64 = 253_402_300_799;

/// Parses a date or RFC 3339 time (with or without separators), or a plain number, into a Unix timestamp in seconds.
/// The meaning of 0 is up to the caller.
pub fn parse_unix_time(text: &str) -> Result<i64, String> {
    let refuse = |hint: String| {
        format!(
            "{text:?} is not a valid time{hint}: use 2027-01-31, 2027-01-31T18:00:00Z or a Unix timestamp in \
             seconds"
        )
    };
    let spelled = with_separators(text.trim());
    let spelled = spelled.as_deref().unwrap_or(text.trim());
    let parse = |suffix: &str| format!("{spelled}{suffix}").parse::<Timestamp>().ok();
    if let Some(time) = parse("").or_else(|| parse("T00:00:00Z")) {
        return Ok(time.unix_secs());
    }
    // Local time and UTC are both plausible, so neither is assumed.
    if let Some(time) = parse("Z").or_else(|| parse(":00Z")) {
        return Err(refuse(format!(
            " (it has no time zone; did you mean {time}?)"
        )));
    }
    match text.trim().parse::<i64>() {
        Ok(seconds @ (0 | SECONDS_MIN..=SECONDS_MAX)) => Ok(seconds),
        Ok(millis) if (SECONDS_MIN..=SECONDS_MAX).contains(&(millis / 1_000)) => {
            let meant = Timestamp::from_unix_millis(millis);
            Err(refuse(format!(" (it is in milliseconds; did you mean {meant}?)")))
        }
        Ok(1..SECONDS_MIN) => Err(refuse(
            " (a date starts with the year, a time of day needs a colon, and a duration needs a unit)".to_owned(),
        )),
        _ => Err(refuse(String::new())),
    }
}

/// Normalizes `20270131`, `20270131T180000Z` or `2027-01-31 18:00:00Z` to use RFC 3339 separators.
fn with_separators(text: &str) -> Option<String> {
    let Some(date) = text.get(..8).filter(|date| is_digits(date)) else {
        return Some(text.replacen(' ', "T", 1));
    };
    let rest = text.get(8..)?;
    // A ten-digit number is a Unix timestamp, not a date.
    if !date.starts_with("20") && !date.starts_with("21")
        || is_digits(rest) && rest.len() < 4 && !rest.is_empty()
    {
        return None;
    }
    let date = format!("{}-{}-{}", date.get(..4)?, date.get(4..6)?, date.get(6..)?);
    let time = rest.trim_start_matches(['T', 't', ' ']);
    let (clock, zone) =
        time.split_at_checked(time.find(['Z', 'z', '+', '-']).unwrap_or(time.len()))?;
    match clock.len() {
        0 if zone.is_empty() => Some(date),
        4 | 6 if is_digits(clock) => {
            let seconds = clock
                .get(4..)
                .filter(|seconds| !seconds.is_empty())
                .unwrap_or("00");
            Some(format!(
                "{date}T{}:{}:{seconds}{zone}",
                clock.get(..2)?,
                clock.get(2..4)?
            ))
        }
        _ => None,
    }
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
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
    fn digits_are_the_time_that_was_meant() {
        for (text, seconds) in [
            ("20270131", 1_801_353_600),
            ("20270131T000001Z", 1_801_353_601),
            ("20270131T0001Z", 1_801_353_660),
            ("2027-01-31 01:00:00+01:00", 1_801_353_600),
            ("1801353600", 1_801_353_600),
            ("2027013118", 2_027_013_118),
            ("253402300799", SECONDS_MAX),
            ("0", 0),
        ] {
            assert_eq!(parse_unix_time(text), Ok(seconds), "{text}");
        }
    }

    #[test]
    fn digits_with_no_clear_meaning_are_refused_with_a_hint() {
        for (text, hint) in [
            ("0940", "needs a colon"),
            ("3600", "needs a unit"),
            ("31012027", "starts with the year"),
            ("270131", "starts with the year"),
            ("20270231", "starts with the year"),
            ("202701311800", "did you mean 2027-01-31T18:00:00Z?"),
            ("20270131180005", "did you mean 2027-01-31T18:00:05Z?"),
            ("2027-01-31 18:00", "did you mean 2027-01-31T18:00:00Z?"),
            (
                "1801353600000",
                "milliseconds; did you mean 2027-01-31T00:00:00Z?",
            ),
            ("-1", "use 2027-01-31"),
            ("2027013é", "use 2027-01-31"),
        ] {
            let refused = parse_unix_time(text).unwrap_err();
            assert!(refused.contains(hint), "{refused}");
        }
    }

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
