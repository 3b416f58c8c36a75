//! Restores a cluster from a backup, or from the data of its last remaining server.
//!
//! The new server is the only member of its cluster, in a new epoch, and starts only if everything was written. Access that
//! was removed in the lost period, according to a copy of the audit log, is removed again before it starts. `state::epoch`
//! defines what an epoch changes, and `backup` creates backups.

pub mod denials;
pub mod log_copy;
mod new_epoch;
pub mod replay;
mod salvage;
pub mod source_cluster;

use std::collections::{BTreeMap, VecDeque};
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use mintmark_consensus::OpenError;
use mintmark_consensus::store::leaves::LeafStore;
use mintmark_consensus::store::{StoreError, StorePaths};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_vault::VaultError;
use thiserror::Error;

use self::denials::LostDenial;
use self::log_copy::KnownLeaf;
use self::new_epoch::NewEpoch;
use crate::app::error::StartError;
use crate::app::identity_files::IdentityFiles;
use crate::backup::content::{self, BackupContentError, VerifiedBackup};
use crate::config::Config;
use crate::state::State;

/// Why a cluster cannot be restored from a copy.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The backup cannot be used.
    #[error("the backup cannot be used")]
    Backup(#[from] BackupContentError),
    /// It is of another trust domain.
    #[error("the backup is of trust domain {found}, and the configuration names {expected}")]
    TrustDomainMismatch {
        /// Whose it is.
        found: String,
        /// Whose it should be.
        expected: String,
    },
    /// There is a server already.
    #[error("{} is the data directory of a server that has a cluster", .0.display())]
    DataDirHasCluster(PathBuf),
    /// There is none.
    #[error("{} is not the data directory of a server that has a cluster", .0.display())]
    DataDirHasNoCluster(PathBuf),
    /// The place cannot be used.
    #[error(transparent)]
    DataDirectory(#[from] StartError),
    /// The data of the server that is left cannot be used.
    #[error("the server's data cannot be used")]
    OpenData(#[from] OpenError),
    /// The new data cannot be written.
    #[error("the new data cannot be written")]
    Store(#[from] StoreError),
    /// The keys cannot be opened.
    #[error("the cluster's keys cannot be opened")]
    Vault(#[from] VaultError),
    /// A step was refused, or a key could not be made.
    #[error("the new epoch cannot begin: {0}")]
    BeginEpoch(String),
}

/// The data of the server that is left of a cluster.
#[derive(Debug)]
pub struct SurvivingServer {
    pub node_id: u64,
    /// The state after everything in its log.
    pub state: State,
    pub pin: TrustDomainKeyPin,
}

/// Looks at the data of a server that does not run, and changes nothing that counts.
///
/// # Errors
/// When there is none, or its data cannot be used.
pub async fn inspect_survivor(
    host: &Host,
    config: &Config,
) -> Result<SurvivingServer, RestoreError> {
    let place = own_place(host, config)?;
    let salvaged = salvage::read_survivor(host, &place).await?;
    Ok(SurvivingServer {
        node_id: salvaged.node_id,
        pin: new_epoch::trust_domain_pin_of(&salvaged.state)?,
        state: salvaged.state,
    })
}

fn own_place(host: &Host, config: &Config) -> Result<IdentityFiles, RestoreError> {
    let place = IdentityFiles::open(Arc::clone(&host.disk), config, &*host.entropy)?;
    if place.membership().is_none() {
        return Err(RestoreError::DataDirHasNoCluster(config.data_dir.clone()));
    }
    place.check_keys()?;
    Ok(place)
}

/// The result of a restore.
#[derive(Debug, Clone)]
pub struct RestoreReport {
    pub epoch: u64,
    /// Id of this server.
    pub node_id: u64,
    /// Nothing before this time is missing.
    pub known_until: Timestamp,
    pub entries: usize,
    pub agents: usize,
    /// Denials that were repeated.
    pub replayed_denial_count: usize,
    /// Denials that a person has to repeat.
    pub manual_denials: Vec<LostDenial>,
    /// Pin of the trust-domain key, which stays.
    pub pin: TrustDomainKeyPin,
}

/// A backup that can be used.
#[derive(Debug)]
pub struct ExaminedBackup {
    /// Contents of the backup.
    pub verified: VerifiedBackup,
    /// The last leaves of its audit log, by their index: a copy of the log that has others is of another cluster.
    pub last_leaves: BTreeMap<u64, KnownLeaf>,
}

/// Leaves that are compared with a copy of the log.
const COMPARED_LEAVES: usize = 1_000;

/// Reads a backup to its end without using it.
///
/// # Errors
/// What is wrong with it.
pub async fn examine_backup(
    input: &mut impl Read,
    expected_pin: Option<&TrustDomainKeyPin>,
) -> Result<ExaminedBackup, BackupContentError> {
    let mut last = VecDeque::new();
    let take = async |_, leaves: Vec<Vec<u8>>| {
        last.extend(leaves);
        last.drain(..last.len().saturating_sub(COMPARED_LEAVES));
        Ok::<_, BackupContentError>(())
    };
    let verified = content::read_backup(input, expected_pin, take).await?;
    let last = last.iter().filter_map(|leaf| KnownLeaf::decode(leaf));
    Ok(ExaminedBackup {
        verified,
        last_leaves: last.collect(),
    })
}

/// Makes this machine the first server of the cluster that a backup holds. `open_backup` gives the decrypted content,
/// again each time; `lost_denials` is what was denied after it was made.
///
/// # Errors
/// Why not; then no server starts from what was written.
pub async fn restore_from_backup<R: Read>(
    host: &Host,
    config: &Config,
    mut open_backup: impl FnMut() -> Result<R, BackupContentError>,
    backup: RestorableBackup,
    lost_denials: &[LostDenial],
    taken_epoch: u64,
) -> Result<RestoreReport, RestoreError> {
    let RestorableBackup(verified) = backup;
    let place = IdentityFiles::open(Arc::clone(&host.disk), config, &*host.entropy)?;
    if place.membership().is_some() {
        return Err(RestoreError::DataDirHasCluster(config.data_dir.clone()));
    }
    let head = &verified.head;
    let reborn = NewEpoch::begin(host, config, &place, verified.state, lost_denials)?
        .later_than(taken_epoch)
        .with_backup_data_keys(
            head.data_keys
                .iter()
                .map(|key| (key.version, key.key.as_slice())),
        )?;
    let paths = fresh(host, &place, reborn.node_id())?;
    let leaves = LeafStore::open(Arc::clone(&host.disk), &paths.leaves_file())?;
    // A new epoch starts in the newest format.
    leaves.enable_compact_layout();
    // The second reading of the same file; the first one has verified all of it.
    let mut input = open_backup()?;
    let take = async |first, part| Ok::<_, RestoreError>(leaves.append(first, part).await?);
    content::read_backup(&mut input, Some(&verified.pin), take).await?;
    reborn
        .write_to_disk(host, place, &paths, &leaves, verified.pin)
        .await
}

/// Makes a server that is left the only one of its cluster. `lost_denials` is what was denied after its last command.
///
/// # Errors
/// Why not. The server is then unchanged.
pub async fn restore_from_survivor(
    host: &Host,
    config: &Config,
    lost_denials: &[LostDenial],
) -> Result<RestoreReport, RestoreError> {
    let place = own_place(host, config)?;
    let salvaged = salvage::read_survivor(host, &place).await?;
    let pin = new_epoch::trust_domain_pin_of(&salvaged.state)?;
    let old = salvaged.node_id;
    let wrapped: Vec<_> = salvaged.state.wrapped_data_keys(old).cloned().collect();
    let reborn = NewEpoch::begin(host, config, &place, salvaged.state, lost_denials)?;
    let reborn = reborn.with_vault_data_keys(&wrapped)?;
    let paths = fresh(host, &place, reborn.node_id())?;
    let leaves = LeafStore::open(Arc::clone(&host.disk), &paths.leaves_file())?;
    leaves.enable_compact_layout();
    salvage::copy_leaves(&salvaged.leaves, &leaves).await?;
    reborn
        .write_to_disk(host, place, &paths, &leaves, pin)
        .await
}

/// A backup of the trust domain that the configuration names. Only [`check_trust_domain`] makes one.
#[derive(Debug)]
pub struct RestorableBackup(VerifiedBackup);

impl RestorableBackup {
    /// Contents of the backup.
    #[must_use]
    pub const fn contents(&self) -> &VerifiedBackup {
        &self.0
    }
}

/// Refuses a backup of another trust domain than the one in the configuration.
///
/// # Errors
/// [`RestoreError::TrustDomainMismatch`], which names both.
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

/// The folder of the new server's log. What an interrupted attempt left there goes.
fn fresh(
    host: &Host,
    identity_files: &IdentityFiles,
    node_id: u64,
) -> Result<StorePaths, RestoreError> {
    let paths = StorePaths::new(identity_files.raft_folder_of(node_id));
    let disk: &dyn Disk = &*host.disk;
    let folder = paths.folder().to_owned();
    let failed = |source| StartError::Directory {
        path: folder.clone(),
        source,
    };
    disk.create_dir_all(paths.folder(), mintmark_runtime::disk::MODE_DIRECTORY)
        .map_err(failed)?;
    for file in [
        paths.owner_file(),
        paths.log_file(),
        paths.state_file(),
        paths.leaves_file(),
    ] {
        if disk.exists(&file).map_err(failed)? {
            disk.remove_file(&file).map_err(failed)?;
        }
    }
    Ok(paths)
}
