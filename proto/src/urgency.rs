//! Request metadata that an agent uses to indicate a request's priority to an overloaded server.
//!
//! It is only a hint: servers limit how much urgent work one agent may claim, and older servers ignore it.

use std::time::Duration;

/// Name of the gRPC metadata entry.
pub const URGENCY_HEADER: &str = "mintmark-urgency";

/// The longest time that a server holds an [`Urgency::Background`] request before it starts or refuses it.
pub const BACKGROUND_WAIT_MAX: Duration = Duration::from_secs(120);

/// How soon the caller needs an SVID, least urgent first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// No workload is waiting, and the caller allows the server [`BACKGROUND_WAIT_MAX`] to find spare capacity.
    Background,
    /// A routine renewal of an SVID that stays valid for a long time.
    Deferrable,
    /// An initial SVID, a replacement for a tainted SVID, or a request without the header.
    #[default]
    Normal,
    /// A renewal of an SVID that is about to expire.
    Expiring,
}

impl Urgency {
    /// The header value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Background => "background",
            Self::Deferrable => "deferrable",
            Self::Normal => "normal",
            Self::Expiring => "expiring",
        }
    }

    /// Parses a header value. A missing or unknown value is [`Self::Normal`], so that later releases can add values.
    #[must_use]
    pub fn from_header(value: Option<&[u8]>) -> Self {
        [Self::Background, Self::Deferrable, Self::Expiring]
            .into_iter()
            .find(|urgency| value == Some(urgency.as_str().as_bytes()))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_unknown_value_is_normal() {
        for urgency in [
            Urgency::Background,
            Urgency::Deferrable,
            Urgency::Normal,
            Urgency::Expiring,
        ] {
            let value = urgency.as_str().as_bytes();
            assert_eq!(Urgency::from_header(Some(value)), urgency);
        }
        assert_eq!(Urgency::from_header(None), Urgency::Normal);
        assert_eq!(Urgency::from_header(Some(b"now!")), Urgency::Normal);
    }
}
