//! The `listen.status_page` setting.

use std::str::FromStr;

use thiserror::Error;

/// Who may view the status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StatusPageAudience {
    /// The status page is disabled.
    Off,
    /// Callers on this machine.
    #[default]
    Loopback,
    /// Any caller that can reach the listener.
    Everyone,
}

/// An invalid value for `listen.status_page`.
#[derive(Debug, Error)]
#[error("is {0:?}, but is one of off, loopback, everyone")]
pub struct UnknownStatusPageAudience(String);

impl FromStr for StatusPageAudience {
    type Err = UnknownStatusPageAudience;

    fn from_str(text: &str) -> Result<Self, UnknownStatusPageAudience> {
        match text {
            "off" => Ok(Self::Off),
            "loopback" => Ok(Self::Loopback),
            "everyone" => Ok(Self::Everyone),
            _ => Err(UnknownStatusPageAudience(text.to_owned())),
        }
    }
}
