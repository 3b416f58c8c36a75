//! The handle that reports whether the server is sealed, and unseals it.
//!
//! Services and jobs hold this handle instead of the [`Vault`], which would allow them to start their own signer.

use std::sync::Arc;

use mintmark_proto::mintmark::cluster::v1::KekHealth;
use mintmark_runtime::disk::Disk;

use crate::vault::Vault;
use crate::vault::kek::KekError;

#[derive(Debug, Clone)]
pub struct SealStatus(pub(crate) Arc<Vault>);

impl SealStatus {
    /// Returns true if the KEK is missing.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.0.is_sealed()
    }

    /// Returns the state of each wrapped copy of the KEK, and of the last migration.
    #[must_use]
    pub fn kek_health(&self) -> KekHealth {
        self.0.kek_health()
    }

    /// Tries to load the local KEK again, and returns true if the server is now unsealed.
    ///
    /// # Errors
    /// If a KEK is now present but wrong.
    pub fn try_unseal(&self, disk: &dyn Disk) -> Result<bool, KekError> {
        self.0.try_unseal(disk)
    }
}
