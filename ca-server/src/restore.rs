//! Restores a server's data directory from a backup, or from the data of the cluster's last remaining server.
//!
//! The restored server is the only member of its cluster and starts a new epoch. The membership file is written last,
//! so the server can start only if everything else was written. The individual steps are in `mintmark_backup::restore`.

pub mod dry_run;
mod scratch_disk;
pub mod source_cluster;

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use mintmark_backup::content::{self, BackupContentError, VerifiedBackup};
use mintmark_backup::restore::denials::LostDenial;
use mintmark_backup::restore::new_epoch::{FirstServer, NewEpoch, trust_domain_pin_of};
use mintmark_backup::restore::{NewEpochError, RestoreReport, salvage};
use mintmark_consensus::store::leaves::LeafStore;
use mintmark_consensus::store::{StoreError, StorePaths};
use mintmark_consensus::{ClusterId, OpenError, RaftConfig, SalvagedMember, salvage_member};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_proto::mintmark::backup::v1::DataKey;
use mintmark_proto::mintmark::state::v1::Server;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY};
use mintmark_runtime::host::Host;
use mintmark_signer::{RestoredKeys, Vault};
use mintmark_state::State;
use thiserror::Error;

use crate::app::error::StartError;
use crate::app::identity_files::{ClusterMembership, IdentityFiles};
use crate::config::Config;

/// An error restoring a cluster.
#[derive(Debug, Error)]
pub enum RestoreError {
    #[error("cannot use the backup")]
    Backup(#[from] BackupContentError),
    #[error("the backup is for trust domain {found}, but the configuration specifies {expected}")]
    TrustDomainMismatch { found: String, expected: String },
    #[error("{} is the data directory of a cluster member", .0.display())]
    DataDirHasCluster(PathBuf),
    #[error("{} is not the data directory of a cluster member", .0.display())]
    DataDirHasNoCluster(PathBuf),
    #[error("the restored data needs about {needed} bytes, but {} has room for {available}: free space or enlarge the disk", path.display())]
    NoSpace {
        path: PathBuf,
        needed: u64,
        available: u64,
    },
    #[error(transparent)]
    DataDirectory(#[from] StartError),
    #[error("cannot use the server's data")]
    OpenData(#[from] OpenError),
    #[error(transparent)]
    NewEpoch(#[from] NewEpochError),
}

impl From<StoreError> for RestoreError {
    fn from(error: StoreError) -> Self {
        Self::NewEpoch(error.into())
    }
}

/// The data of a cluster's last remaining server.
#[derive(Debug)]
pub struct SurvivingServer {
    pub node_id: u64,
    /// The state after applying the server's entire Raft log.
    pub state: State,
    pub pin: TrustDomainKeyPin,
}

/// Reads the data of a stopped server, without changing its state or membership.
///
/// # Errors
/// Fails if the directory does not contain a cluster, or if its data is unusable.
pub fn inspect_survivor<'a>(
    host: &'a Host,
    config: &'a Config,
) -> LocalBoxFuture<'a, Result<SurvivingServer, RestoreError>> {
    Box::pin(async move {
        let (_, survivor) = read_survivor(host, config).await?;
        Ok(SurvivingServer {
            node_id: survivor.node_id,
            pin: trust_domain_pin_of(&survivor.state)?,
            state: survivor.state,
        })
    })
}

/// Reads this server's state and its entire Raft log, including uncommitted entries. Writes that were acknowledged but
/// never reached this server are lost.
async fn read_survivor(
    host: &Host,
    config: &Config,
) -> Result<(IdentityFiles, SalvagedMember), RestoreError> {
    let files = IdentityFiles::open(Arc::clone(&host.disk), config, &*host.entropy)?;
    let Some(member) = files.membership() else {
        return Err(RestoreError::DataDirHasNoCluster(config.data_dir.clone()));
    };
    files.check_keys()?;
    let cluster_id = member.cluster_id().ok_or_else(|| StartError::File {
        path: files.data_dir().join("server.json"),
        problem: "cluster_id is invalid".to_owned(),
    })?;
    let raft = RaftConfig::new(
        member.node_id,
        ClusterId(cluster_id),
        String::new(),
        files.raft_folder(),
    );
    let survivor = salvage_member(host, &raft).await?;
    Ok((files, survivor))
}

/// Restores a backup, making this machine the cluster's first server. `open_backup` returns the decrypted content from
/// the beginning, and `lost_denials` lists the access revoked since the backup.
///
/// # Errors
/// Fails if any step fails. A server cannot start from the partially written data.
pub async fn restore_from_backup<R: Read>(
    host: &Host,
    config: &Config,
    mut open_backup: impl FnMut() -> Result<R, BackupContentError>,
    backup: RestorableBackup,
    lost_denials: &[LostDenial],
    taken_epoch: u64,
) -> Result<RestoreReport, RestoreError> {
    let (pin, disk) = (backup.contents().pin, Arc::clone(&host.disk));
    let (files, epoch) =
        prepare_from_backup(host, disk, config, backup, lost_denials, taken_epoch).await?;
    let (paths, leaves) = create_stores(host, &files, &epoch)?;
    // This is the second pass over the file. The first pass verified its entire contents.
    let mut input = open_backup()?;
    let append = async |first, part| Ok::<_, RestoreError>(leaves.append(first, part).await?);
    content::read_backup(&mut input, Some(&pin), append).await?;
    finish(host, files, epoch, &paths, &leaves).await
}

/// Creates the new server's identity and keys on `disk`, and starts the epoch in memory.
fn prepare_from_backup<'a>(
    host: &'a Host,
    disk: Arc<dyn Disk>,
    config: &'a Config,
    backup: RestorableBackup,
    lost_denials: &'a [LostDenial],
    taken_epoch: u64,
) -> LocalBoxFuture<'a, Result<(IdentityFiles, NewEpoch), RestoreError>> {
    Box::pin(async move {
        let RestorableBackup(VerifiedBackup { head, state, .. }) = backup;
        let files = IdentityFiles::open(disk, config, &*host.entropy)?;
        if files.membership().is_some() {
            return Err(RestoreError::DataDirHasCluster(config.data_dir.clone()));
        }
        let keys = DataKeys::InBackup(&head.data_keys);
        let epoch =
            begin_epoch(host, config, &files, state, keys, lost_denials, taken_epoch).await?;
        Ok((files, epoch))
    })
}

/// Makes a surviving server the sole member of its cluster. `lost_denials` lists the access that was revoked after the
/// server's last command.
///
/// # Errors
/// If a step fails. The server is then unchanged.
pub fn restore_from_survivor<'a>(
    host: &'a Host,
    config: &'a Config,
    lost_denials: &'a [LostDenial],
) -> LocalBoxFuture<'a, Result<RestoreReport, RestoreError>> {
    Box::pin(async move {
        let (files, epoch, old_leaves) = prepare_from_survivor(host, config, lost_denials).await?;
        let (paths, leaves) = create_stores(host, &files, &epoch)?;
        salvage::copy_leaves(&old_leaves, &leaves).await?;
        finish(host, files, epoch, &paths, &leaves).await
    })
}

/// Starts the epoch in memory, and also returns the server's existing audit log.
fn prepare_from_survivor<'a>(
    host: &'a Host,
    config: &'a Config,
    lost_denials: &'a [LostDenial],
) -> LocalBoxFuture<'a, Result<(IdentityFiles, NewEpoch, LeafStore), RestoreError>> {
    Box::pin(async move {
        let (files, survivor) = read_survivor(host, config).await?;
        let keys = DataKeys::WrappedFor(survivor.node_id);
        let epoch =
            begin_epoch(host, config, &files, survivor.state, keys, lost_denials, 0).await?;
        Ok((files, epoch, survivor.leaves))
    })
}

/// A backup that belongs to the configured trust domain. It can only be constructed by [`check_trust_domain`].
#[derive(Debug)]
pub struct RestorableBackup(VerifiedBackup);

impl RestorableBackup {
    #[must_use]
    pub const fn contents(&self) -> &VerifiedBackup {
        &self.0
    }
}

/// Checks that a backup belongs to the configured trust domain.
///
/// # Errors
/// Returns [`RestoreError::TrustDomainMismatch`] with both trust domain names.
pub fn check_trust_domain(
    verified: VerifiedBackup,
    config: &Config,
) -> Result<RestorableBackup, RestoreError> {
    if verified.head.trust_domain == config.trust_domain.as_str() {
        return Ok(RestorableBackup(verified));
    }
    Err(RestoreError::TrustDomainMismatch {
        found: verified.head.trust_domain,
        expected: config.trust_domain.to_string(),
    })
}

/// The source of the cluster's data keys.
enum DataKeys<'a> {
    InBackup(&'a [DataKey]),
    /// Stored in the state, wrapped for the vault of the server with this node ID.
    WrappedFor(u64),
}

/// Starts the new epoch in memory, and generates this server's keys if it has none.
fn begin_epoch<'a>(
    host: &'a Host,
    config: &'a Config,
    files: &'a IdentityFiles,
    state: State,
    data_keys: DataKeys<'a>,
    lost_denials: &'a [LostDenial],
    taken_epoch: u64,
) -> LocalBoxFuture<'a, Result<NewEpoch, RestoreError>> {
    Box::pin(async move {
        let vault = open_vault(host, config, files).await?;
        let peer_key = files.peer_key()?;
        let listen = &config.listen;
        let record = Server {
            name: config.name.clone(),
            incarnation: files.incarnation().to_vec(),
            peer_address: listen
                .advertise_peer
                .as_ref()
                .unwrap_or(&listen.peer)
                .to_string(),
            api_address: listen
                .advertise_api
                .as_ref()
                .unwrap_or(&listen.api)
                .to_string(),
            peer_spki_sha256: peer_key.verified_csr().spki_sha256().to_vec(),
            vault_public_key: vault.public_key().as_bytes().to_vec(),
            issuing: true,
            ..Server::default()
        };
        let keys = match data_keys {
            DataKeys::InBackup(keys) => RestoredKeys::from_backup(vault, keys),
            DataKeys::WrappedFor(node_id) => {
                let wrapped: Vec<_> = state.wrapped_data_keys(node_id).cloned().collect();
                RestoredKeys::from_survivor(
                    vault,
                    &state.cluster_id().unwrap_or_default(),
                    &wrapped,
                )
            }
        };
        let first = FirstServer {
            record,
            peer_key: peer_key.verified_csr(),
            keys: keys.map_err(NewEpochError::from)?,
            is_survivor: files.membership().is_some(),
        };
        Ok(NewEpoch::begin(
            host,
            state,
            lost_denials,
            first,
            taken_epoch,
        )?)
    })
}

/// Opens or creates the vault on the disk of `files`. Key services always use the host's disk, because a dry run must
/// not forget that an HSM has rejected a PIN.
async fn open_vault(
    host: &Host,
    config: &Config,
    files: &IdentityFiles,
) -> Result<Vault, StartError> {
    let settings = config.kek_settings(host)?;
    let host = Host {
        disk: files.disk(),
        ..host.clone()
    };
    let vault = Vault::open(&host, &files.vault_file(), settings).await?;
    vault.unseal_with_services().await?;
    Ok(vault)
}

/// Creates the new server's Raft directory and leaf store, removing the files of an interrupted attempt.
fn create_stores(
    host: &Host,
    files: &IdentityFiles,
    epoch: &NewEpoch,
) -> Result<(StorePaths, LeafStore), RestoreError> {
    let paths = StorePaths::new(files.raft_folder_of(epoch.server().node_id));
    let (disk, directory) = (&host.disk, paths.folder());
    let failed = |source| StartError::Directory {
        path: directory.to_owned(),
        source,
    };
    disk.create_dir_all(directory, MODE_DIRECTORY)
        .map_err(failed)?;
    for file in [
        paths.owner_file(),
        paths.log_file(),
        paths.journal_file(),
        paths.state_file(),
        paths.leaves_file(),
    ] {
        if disk.exists(&file).map_err(failed)? {
            disk.remove_file(&file).map_err(failed)?;
        }
    }
    let leaves = LeafStore::open(Arc::clone(disk), &paths.leaves_file())?;
    // A new epoch starts in the newest format.
    leaves.enable_compact_layout();
    leaves.release(epoch.state().audit_storage().released);
    Ok((paths, leaves))
}

/// Writes the new epoch, and finally this server's membership.
fn finish<'a>(
    host: &'a Host,
    mut files: IdentityFiles,
    epoch: NewEpoch,
    paths: &'a StorePaths,
    leaves: &'a LeafStore,
) -> LocalBoxFuture<'a, Result<RestoreReport, RestoreError>> {
    Box::pin(async move {
        let (state, server) = (epoch.state(), epoch.server());
        let key = state.trust_domain_key().map(|key| key.certificate.clone());
        let membership = ClusterMembership::new(
            server.node_id,
            state.cluster_id().unwrap_or_default(),
            &key.unwrap_or_default(),
            &server.peer_certificate,
            false,
        );
        let report = Box::pin(epoch.write_to_disk(host, paths, leaves)).await?;
        files.save_membership(membership)?;
        Ok(report)
    })
}
