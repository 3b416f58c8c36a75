//! Expiry times, written as a duration from now (`8h`, `90d`) or a date.

use std::str::FromStr;

use mintmark_identity::clock::Timestamp;
use serde::{Deserialize, Deserializer};

use crate::command::entry::field_formats::{ExpiryArg, ExpiryTime};

/// An expiry from user input. Unlike an entry's expiry, it cannot be "never".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndTime(ExpiryArg);

impl EndTime {
    pub fn is_relative(self) -> bool {
        matches!(self.0, ExpiryArg::After(_))
    }

    pub fn resolve(self, now: Timestamp) -> Timestamp {
        Timestamp::from_unix_secs(self.0.resolve(now).0)
    }
}

impl FromStr for EndTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(ExpiryArg::At(ExpiryTime(..=0))) => Err(format!(
                "{text:?} is not a valid expiry: use 8h, 90d, 2027-01-31 or 2027-01-31T18:00:00Z"
            )),
            end => end.map(Self),
        }
    }
}

/// The new value of an expiry. Only the word `never` removes it, because 0 could be meant as "now".
#[derive(Debug, Clone, Copy)]
pub struct OptionalEndTime(pub Option<EndTime>);

impl FromStr for OptionalEndTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let end = (text != "never").then(|| text.parse());
        end.transpose().map(Self)
    }
}

impl<'de> Deserialize<'de> for EndTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_end_is_a_duration_or_a_date() {
        let now = Timestamp::from_unix_secs(1_000);
        let end = |text: &str| {
            text.parse::<EndTime>()
                .map(|end| end.resolve(now).unix_secs())
        };
        assert_eq!(end("8h"), Ok(1_000 + 8 * 3_600));
        assert_eq!(end("90d"), Ok(1_000 + 90 * 86_400));
        assert_eq!(end("2027-01-31"), Ok(1_801_353_600));
        assert_eq!(end("2027-01-31T00:00:01Z"), Ok(1_801_353_601));
        for wrong in ["", "0", "3600", "soon", "8 hours ago"] {
            assert!(end(wrong).is_err(), "{wrong}");
            assert!(wrong.parse::<OptionalEndTime>().is_err(), "{wrong}");
        }
        assert!(end("never").is_err());
        assert_eq!("never".parse::<OptionalEndTime>().unwrap().0, None);
    }
}
