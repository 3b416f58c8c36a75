//! Limits on how much data an application accepts from an agent.
//!
//! An update that exceeds a limit is discarded entirely, never applied in part. The client separately limits the size
//! of a message before decoding it.

use crate::error::ClientError;

/// Limits for a single update. The defaults are far higher than any workload needs, but low enough to prevent excessive
/// memory use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of identities.
    pub identities: usize,
    /// Maximum number of trust domains with a bundle.
    pub bundles: usize,
    /// Maximum number of authorities per bundle.
    pub authorities: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            identities: 1_000,
            bundles: 1_000,
            authorities: 1_000,
        }
    }
}

impl Limits {
    pub(crate) fn check_identities(&self, count: usize) -> Result<(), ClientError> {
        within("svids", count, self.identities)
    }

    pub(crate) fn check_bundles(&self, count: usize) -> Result<(), ClientError> {
        within("bundles", count, self.bundles)
    }

    pub(crate) fn check_authorities(&self, count: usize) -> Result<(), ClientError> {
        within("bundle", count, self.authorities)
    }
}

fn within(field: &'static str, count: usize, limit: usize) -> Result<(), ClientError> {
    if count > limit {
        let reason = format!("has {count} entries, more than the limit of {limit}");
        return Err(ClientError::malformed(field, reason));
    }
    Ok(())
}
