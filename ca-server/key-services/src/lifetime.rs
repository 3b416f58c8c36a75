//! How long credentials last.

use std::time::Duration;

pub use mintmark_runtime::expiry::Expiry;

/// The result of keeping credentials alive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CredentialLifetime {
    /// When to renew them again. `None` if they need no renewal.
    pub renew_in: Option<Duration>,
    /// The most urgent expiry that renewals cannot prevent.
    pub expiry: Option<Expiry>,
}

impl CredentialLifetime {
    /// Combines the lifetimes of credentials that are both needed.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            renew_in: self.renew_in.into_iter().chain(other.renew_in).min(),
            ..self.limited_by(other.expiry)
        }
    }

    /// Adds an expiry.
    #[must_use]
    pub fn limited_by(mut self, expiry: Option<Expiry>) -> Self {
        self.expiry = self.expiry.into_iter().chain(expiry).min();
        self
    }
}
