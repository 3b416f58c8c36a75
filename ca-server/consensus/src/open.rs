//! Opens a member's stores after verifying ownership of the data directory.
//!
//! Only one process can use a directory at a time. Files belonging to another cluster or member are never modified, and
//! a missing log is never replaced with an empty one.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mintmark_identity::entropy::draw_bytes;
use mintmark_runtime::Host;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_DIRECTORY, MODE_SECRET};
use thiserror::Error;

use super::config::{ClusterId, RaftConfig};
use super::log_store::{LogOwner, LogStore, LogWriter};
use super::state_machine::StateMachineError;
use super::type_config::NodeId;
use crate::store::checkpoint::CheckpointStore;
use crate::store::database;
use crate::store::leaves::LeafStore;
use crate::store::record::{self, RecordDamage};
use crate::store::{StoreError, StorePaths};

/// Record name used in the owner file's checksum.
const OWNER: &str = "owner";

/// A failure to start a member.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("the data directory {} is in use by another process", folder.display())]
    Locked { folder: PathBuf },
    /// The directory belongs to another cluster and was left unchanged.
    #[error("the data directory {} belongs to cluster {found}, not to {expected}", folder.display())]
    ClusterIdMismatch {
        folder: PathBuf,
        found: String,
        expected: ClusterId,
    },
    /// The directory belongs to another member and was left unchanged.
    #[error("the data directory {} belongs to member {found}, not to {expected}", folder.display())]
    NodeIdMismatch {
        folder: PathBuf,
        found: NodeId,
        expected: NodeId,
    },
    /// The member has run before, but its log was lost or deleted.
    #[error(
        "{} is missing although this member has run before; remove the member and admit it under a new id", path.display()
    )]
    LogMissing { path: PathBuf },
    /// The directory's owner file is unreadable.
    #[error("{} is damaged: {damage}", path.display())]
    OwnerDamaged {
        path: PathBuf,
        /// The kind of damage.
        damage: RecordDamage,
    },
    #[error("cannot use the data directory {}", folder.display())]
    FolderUnusable {
        folder: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    #[error("cannot open the stores")]
    Store(#[from] StoreError),
    #[error("cannot restore the state")]
    StateMachine(#[from] StateMachineError),
    #[error("cannot apply the log")]
    Replay(#[source] Arc<StateMachineError>),
    #[error("inconsistent heartbeat and election timeouts: {0}")]
    InvalidTiming(String),
    #[error("consensus did not start: {0}")]
    Consensus(String),
}

/// The open files of a member.
pub struct MemberStores {
    pub lock: Box<dyn DiskLock>,
    pub log: LogStore,
    pub writer: LogWriter,
    pub checkpoints: CheckpointStore,
    pub leaves: LeafStore,
}

pub async fn open_stores(host: &Host, config: &RaftConfig) -> Result<MemberStores, OpenError> {
    let (its_host, its_config) = (host.clone(), config.clone());
    let opened = host.disk.run(move || open(&its_host, &its_config)).await;
    opened.map_err(|source| OpenError::FolderUnusable {
        folder: config.folder.clone(),
        source,
    })?
}

fn open(host: &Host, config: &RaftConfig) -> Result<MemberStores, OpenError> {
    let paths = config.paths();
    let lock = lock(host, &paths)?;
    let noted = read_owner(&*host.disk, &paths)?;
    if let Some(owner) = &noted {
        check_owner(owner, config)?;
        let log = paths.log_file();
        let unmade = database::is_partially_created(&*host.disk, &log);
        let unmade = unmade.map_err(|source| folder_error(&paths, source))?;
        // With a new, empty log this member could vote a second time in the same term.
        if unmade || !exists(&*host.disk, &paths, log)? {
            return Err(OpenError::LogMissing {
                path: paths.log_file(),
            });
        }
    }
    let owner = LogOwner {
        cluster_id: config.cluster_id.as_bytes().to_vec(),
        node_id: config.node_id,
        incarnation: draw_bytes(&*host.entropy),
    };
    let (log, writer) = LogStore::open(Arc::clone(&host.disk), &paths.log_file(), &owner)?;
    check_owner(log.owner(), config)?;
    if noted.is_none() {
        let sealed = record::encode(OWNER, &[], &log.owner().encode());
        let written = host
            .disk
            .write_atomic(&paths.owner_file(), &sealed, MODE_SECRET);
        written.map_err(|source| folder_error(&paths, source))?;
    }
    Ok(MemberStores {
        lock,
        log,
        writer,
        checkpoints: CheckpointStore::open(Arc::clone(&host.disk), &paths.state_file())?,
        leaves: LeafStore::open(Arc::clone(&host.disk), &paths.leaves_file())?,
    })
}

fn lock(host: &Host, paths: &StorePaths) -> Result<Box<dyn DiskLock>, OpenError> {
    let made = host.disk.create_dir_all(paths.folder(), MODE_DIRECTORY);
    made.map_err(|source| folder_error(paths, source))?;
    host.disk
        .lock_exclusive(&paths.lock_file())
        .map_err(|source| {
            if source.kind() == io::ErrorKind::WouldBlock {
                OpenError::Locked {
                    folder: paths.folder().to_owned(),
                }
            } else {
                folder_error(paths, source)
            }
        })
}

fn read_owner(disk: &dyn Disk, paths: &StorePaths) -> Result<Option<LogOwner>, OpenError> {
    let path = paths.owner_file();
    let sealed = match disk.read(&path) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(folder_error(paths, source)),
    };
    let owner = record::decode(OWNER, &[], &sealed).and_then(LogOwner::decode);
    owner
        .map(Some)
        .map_err(|damage| OpenError::OwnerDamaged { path, damage })
}

fn check_owner(owner: &LogOwner, config: &RaftConfig) -> Result<(), OpenError> {
    if owner.cluster_id != config.cluster_id.as_bytes() {
        return Err(OpenError::ClusterIdMismatch {
            folder: config.folder.clone(),
            found: hex::encode(&owner.cluster_id),
            expected: config.cluster_id,
        });
    }
    if owner.node_id != config.node_id {
        return Err(OpenError::NodeIdMismatch {
            folder: config.folder.clone(),
            found: owner.node_id,
            expected: config.node_id,
        });
    }
    Ok(())
}

fn exists(disk: &dyn Disk, paths: &StorePaths, path: PathBuf) -> Result<bool, OpenError> {
    disk.exists(&path)
        .map_err(|source| folder_error(paths, source))
}

fn folder_error(paths: &StorePaths, source: io::Error) -> OpenError {
    OpenError::FolderUnusable {
        folder: paths.folder().to_owned(),
        source,
    }
}
