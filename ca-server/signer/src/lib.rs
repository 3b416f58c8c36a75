//! The signing core. This is the only code that can decrypt a CA key or any other vault record.
//!
//! [`Signer`] provides a separate handle for each feature, limited to that feature's operations and records. No public
//! item returns a CA key, the audit log's key or a data key. `SECURITY.md` lists the files to audit and the limits of
//! these guarantees.
//!
//! Callers request SVIDs from the issuer, which commits an intent before it signs:
//!
//! ```
//! use mintmark_signer::issuance::{SvidIssuer, batch::LeafPosition, release::SignedX509};
//! fn is_sealed(vault: &mintmark_signer::Vault) -> bool {
//!     vault.is_sealed()
//! }
//! ```
//!
//! Callers cannot refer to the type that proves a commit, or call the function that consumes it:
//!
//! ```compile_fail,E0603
//! use mintmark_signer::issuance::batch::Committed;
//! ```
//!
//! ```compile_fail,E0603
//! use mintmark_signer::issuance::release::sign_x509;
//! ```
//!
//! Callers cannot access the keyring through a handle, or a data key through the vault:
//!
//! ```compile_fail,E0616
//! fn keyring(signer: &mintmark_signer::Signer) {
//!     let _ = &signer.issuer.keyring;
//! }
//! ```
//!
//! ```compile_fail,E0624
//! fn data_key(vault: &mintmark_signer::Vault) {
//!     let _ = vault.data_key(&[], &Default::default());
//! }
//! ```
//!
//! Callers cannot have their own key certified by an upstream authority:
//!
//! ```compile_fail,E0624
//! let _ = mintmark_signer::authority::upstream::SigningRequest::new;
//! ```

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]
// The types that hold keys, and `Committed`, are `pub(crate)`. This keeps them out of every public signature.
#![forbid(private_interfaces, private_bounds, unsafe_code)]

mod admission;
mod audit_log_key;
pub mod authority;
pub mod backup;
mod credentials;
pub mod issuance;
mod new_cluster;
mod records;
mod restore;
mod seal_status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod vault;

use std::sync::Arc;

use mintmark_consensus::Consensus;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;

use self::authority::rotation::AuthorityRotation;
use self::authority::upstream::UpstreamSetting;
use self::issuance::SvidIssuer;
use self::issuance::batch::{IntentBatcher, LoadShedder};
use self::vault::keyring::Keyring;

pub use self::admission::{AdmissionKeys, ServerCredentials};
pub use self::audit_log_key::AuditLogKey;
pub use self::authority::statement::StatementSigner;
pub use self::backup::BackupKeys;
pub use self::new_cluster::{ClusterKeys, generate_cluster_keys};
pub use self::records::{OperatorNames, SealedSecret, SecretVault};
pub use self::restore::RestoredKeys;
pub use self::seal_status::SealStatus;
pub use self::vault::kek_keeper::KekKeeper;
pub use self::vault::keyring::KeyringError;
pub use self::vault::wrap::VaultPublicKey;
pub use self::vault::{OpenVaultError, Vault, VaultError, kek};

/// The handles to a server's keys. Each feature should receive only the handle that it needs.
#[derive(Debug, Clone)]
pub struct Signer {
    pub issuer: Arc<SvidIssuer>,
    pub rotation: AuthorityRotation,
    pub statements: StatementSigner,
    pub secrets: SecretVault,
    pub operator_names: OperatorNames,
    pub log_key: AuditLogKey,
    pub admission: AdmissionKeys,
    pub backup: BackupKeys,
    pub seal: SealStatus,
    pub kek: KekKeeper,
}

impl Signer {
    /// Starts the jobs that commit intents and rotate keys. Takes ownership of the vault, so that no other code retains
    /// access to it.
    #[must_use]
    pub fn start(
        host: &Host,
        consensus: &Consensus,
        vault: Vault,
        upstream: UpstreamSetting,
        shedder: Arc<dyn LoadShedder>,
        tasks: &Tasks,
    ) -> Self {
        let vault = Arc::new(vault);
        let seal = SealStatus(Arc::clone(&vault));
        let keyring = Arc::new(Keyring::new(host.clone(), consensus.clone(), vault));
        let batcher = IntentBatcher::start(consensus.clone(), shedder, host, tasks);
        Self {
            issuer: Arc::new(SvidIssuer::new(Arc::clone(&keyring), batcher)),
            rotation: AuthorityRotation::start(Arc::clone(&keyring), upstream, tasks),
            statements: StatementSigner::new(Arc::clone(&keyring)),
            secrets: SecretVault(Arc::clone(&keyring)),
            operator_names: OperatorNames(Arc::clone(&keyring)),
            log_key: AuditLogKey(Arc::clone(&keyring)),
            admission: AdmissionKeys(Arc::clone(&keyring)),
            kek: KekKeeper(Arc::clone(&keyring)),
            backup: BackupKeys(keyring),
            seal,
        }
    }
}
