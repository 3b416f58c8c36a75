//! Parsers for the entry field formats used by people and by other tools.
//!
//! TTLs may be numbers or durations such as `10m`; times may be Unix timestamps, RFC 3339 or dates; SPIFFE IDs may be
//! text or SPIRE's object form; and fields may be present but empty. Ambiguous input is rejected with a list of the
//! accepted formats.

use std::str::FromStr;
use std::time::Duration;

use crate::time_format::{SECONDS_MAX, parse_unix_time};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::KeyType;
use mintmark_runtime::config::DurationText;
use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};

/// Treats a null field as absent.
pub fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Parses a key type. Returns an empty string for the default.
pub fn deserialize_key_type<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<String, D::Error> {
    let text: String = null_as_default(deserializer)?;
    let key_type = KeyType::from_field(&text).map_err(D::Error::custom)?;
    Ok(key_type.as_field().to_owned())
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected a number of seconds, or a duration such as 10m"
)]
enum TtlField {
    Seconds(u32),
    /// Some tools write every number as a float.
    Decimal(f64),
    Text(String),
}

/// Parses a TTL in seconds from `600`, `"600"` or `10m`. Returns 0 for null.
pub fn deserialize_ttl<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match Option::deserialize(deserializer)? {
        None => Ok(0),
        Some(TtlField::Seconds(seconds)) => Ok(seconds),
        Some(TtlField::Decimal(seconds)) => whole_seconds(seconds).map_err(D::Error::custom),
        Some(TtlField::Text(text)) => {
            if let Ok(seconds) = text.parse() {
                return Ok(seconds);
            }
            let duration = DurationText::parse(&text).map_err(D::Error::custom)?.0;
            if duration.subsec_nanos() > 0 {
                return Err(D::Error::custom(FRACTIONAL_TTL_ERROR));
            }
            u32::try_from(duration.as_secs()).map_err(D::Error::custom)
        }
    }
}

const FRACTIONAL_TTL_ERROR: &str = "a TTL must be a whole number of seconds";

/// Converts a number such as `600.0` to whole seconds.
fn whole_seconds(seconds: f64) -> Result<u32, String> {
    let duration = Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?;
    if duration.subsec_nanos() > 0 {
        return Err(FRACTIONAL_TTL_ERROR.to_owned());
    }
    u32::try_from(duration.as_secs()).map_err(|error| error.to_string())
}

/// A Unix timestamp in seconds, where 0 means never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct ExpiryTime(pub i64);

impl FromStr for ExpiryTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_unix_time(text).map(Self)
    }
}

impl<'de> Deserialize<'de> for ExpiryTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a time, such as 2027-01-31T18:00:00Z")]
        enum Form {
            Seconds(i64),
            Text(String),
        }
        match Option::deserialize(deserializer)? {
            None => Ok(Self(0)),
            // Accept out-of-range values here, so that an export that contains one can still be applied.
            // `describe_problem` rejects the value if the entry is being created or changed.
            Some(Form::Seconds(seconds)) if seconds > SECONDS_MAX => Ok(Self(seconds)),
            Some(Form::Seconds(number)) => number.to_string().parse().map_err(D::Error::custom),
            Some(Form::Text(text)) => text.parse().or_else(|error| {
                if let Some(seconds) = text.parse::<i64>().ok().filter(|one| *one > SECONDS_MAX) {
                    return Ok(Self(seconds));
                }
                if text.parse::<DurationText>().is_ok() {
                    let what = "a file requires an absolute time, such as 2027-01-31: a duration would restart on each run";
                    return Err(D::Error::custom(what));
                }
                Err(D::Error::custom(error))
            }),
        }
    }
}

impl ExpiryTime {
    /// Returns an explanation if this expiry is invalid for an entry.
    pub fn describe_problem(self, now: Timestamp) -> Option<String> {
        let Self(seconds) = self;
        if seconds == 0 {
            return None;
        }
        if seconds > SECONDS_MAX {
            let meant = Timestamp::from_unix_millis(seconds);
            return Some(format!("{seconds} is in milliseconds; use {meant}"));
        }
        let end = Timestamp::from_unix_secs(seconds);
        self.has_passed(now)
            .then(|| format!("{end} is in the past"))
    }

    /// Returns true if an expiry is set and has passed.
    pub fn has_passed(self, now: Timestamp) -> bool {
        self.0 != 0 && Timestamp::from_unix_secs(self.0) <= now
    }
}

/// An entry's expiry, as given in a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryArg {
    /// Relative to now.
    After(Duration),
    /// At an absolute time, or never.
    At(ExpiryTime),
}

impl ExpiryArg {
    pub fn resolve(self, now: Timestamp) -> ExpiryTime {
        match self {
            Self::After(duration) => ExpiryTime(now.saturating_add(duration).unix_secs()),
            Self::At(time) => time,
        }
    }
}

impl FromStr for ExpiryArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let time = text.parse().map(Self::At);
        time.or_else(|error: String| match text.parse::<DurationText>() {
            Ok(duration) => Ok(Self::After(duration.0)),
            Err(_) => Err(format!("{error}, or 8h")),
        })
    }
}

/// Parses a SPIFFE ID from text or from SPIRE's `{trust_domain, path}` form.
pub fn deserialize_spiffe_id<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "expected a SPIFFE ID, such as spiffe://example.org/web"
    )]
    enum Form {
        Text(String),
        Parts { trust_domain: String, path: String },
    }
    Ok(match Form::deserialize(deserializer)? {
        Form::Text(text) => text,
        Form::Parts { trust_domain, path } => format!("spiffe://{trust_domain}{path}"),
    })
}

/// Parses a number, which some tools write as a string.
pub fn deserialize_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a number")]
    enum Form {
        Number(i64),
        Text(String),
    }
    match Option::deserialize(deserializer)? {
        None => Ok(0),
        Some(Form::Number(number)) => Ok(number),
        Some(Form::Text(text)) => text.parse().map_err(D::Error::custom),
    }
}
