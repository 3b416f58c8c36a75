//! Startup and runtime failures of a server.
//!
//! Each error has a stable error code and a sysexits exit code. None of them modifies the data.

use std::error::Error as StdError;
use std::io;
use std::path::PathBuf;

use mintmark_consensus::store::StoreError;
use mintmark_consensus::{OpenError, RaftFault, StateMachineError};
use mintmark_key_services::ErrorKind;
use mintmark_proto::code;
use mintmark_proto::code::Code;
use mintmark_runtime::disk::is_disk_full;
use mintmark_runtime::grpc::ReflectionError;
use mintmark_runtime::telemetry::LoggingError;
use mintmark_signer::OpenVaultError;
use mintmark_signer::kek::KekError;
use thiserror::Error;

use crate::cluster::join::JoinError;
use crate::config::LoadError;

/// A failure to start the server.
#[derive(Debug, Error)]
pub enum StartError {
    #[error("{}: invalid configuration", code::CONFIG_INVALID)]
    Config(#[from] LoadError),
    /// The logging configuration is invalid.
    #[error("{code}: {0}", code = code::CONFIG_INVALID)]
    Logging(LoggingError),
    #[error("{code}: cannot use directory {}", path.display(), code = directory_code(source))]
    Directory { path: PathBuf, source: io::Error },
    #[error(
        "{}: data directory {} is in use by another server", code::DATA_DIR_LOCKED, path.display()
    )]
    DataDirLocked { path: PathBuf },
    /// The data directory belongs to another trust domain or cluster.
    #[error(
        "{}: data directory {} belongs to {found}, but the configuration specifies {expected}; nothing was \
         changed", code::DATA_DIR_FOREIGN, path.display()
    )]
    TrustDomainMismatch {
        path: PathBuf,
        /// Trust domain and cluster that the directory belongs to.
        found: String,
        expected: String,
    },
    #[error(
        "{}: the keys in {} belong to another server: data directory {} belongs to {owner}; nothing was changed", code::DATA_DIR_FOREIGN, keys_dir.display(), data_dir.display()
    )]
    KeysOfAnotherServer {
        keys_dir: PathBuf,
        data_dir: PathBuf,
        /// The server that the data directory belongs to.
        owner: String,
    },
    /// One of this server's own files cannot be read or written.
    #[error("{}: cannot use {}: {problem}", code::VAULT_UNUSABLE, path.display())]
    File { path: PathBuf, problem: String },
    #[error("{}: cannot listen on {address}", code::CANNOT_LISTEN)]
    Listen {
        /// The address or path.
        address: String,
        source: io::Error,
    },
    #[error("{code}: cannot open the vault", code = vault_code(.0))]
    Vault(#[from] OpenVaultError),
    #[error("{code}: cannot open the replicated log", code = open_code(.0))]
    Consensus(#[from] OpenError),
    /// A store other than the log cannot be opened.
    #[error("{code}: cannot open a store", code = store_code(.0))]
    Store(#[from] StoreError),
    #[error("{code}: cannot create the cluster: {0}", code = code::INIT_FAILED)]
    Init(String),
    #[error(
        "{}: refusing to create a second CA: {} has no cluster data, but the cluster already exists according to \
         {evidence}", code::ALREADY_FOUNDED, directory.display()
    )]
    AlreadyFounded {
        directory: PathBuf,
        evidence: String,
    },
    #[error(
        "{}: this pod has no data, and cannot reach the cluster that is recorded in the servers' ConfigMap; it \
         will not create a second CA",
        code::JOIN_FAILED
    )]
    RecordedClusterUnreachable(#[source] Box<JoinError>),
    #[error("{}: cannot join the cluster", code::JOIN_FAILED)]
    Join(#[from] JoinError),
    #[error("{code}: the cluster returned an invalid response: {0}", code = code::JOIN_FAILED)]
    InvalidJoinResponse(String),
    /// The server's cluster cannot be determined from Kubernetes.
    #[error("{code}: {0}", code = code::JOIN_FAILED)]
    UnknownCluster(String),
    /// TLS or reflection could not be set up.
    #[error("{code}: {0}", code = code::TASK_FAILED)]
    Internal(String),
}

impl From<ReflectionError> for StartError {
    fn from(error: ReflectionError) -> Self {
        Self::Internal(error.to_string())
    }
}

impl From<mintmark_identity::tls::TlsConfigError> for StartError {
    fn from(error: mintmark_identity::tls::TlsConfigError) -> Self {
        Self::Internal(error.to_string())
    }
}

/// Returns `code`, unless the disk is full. In that case the data is intact, and must not be reported as corrupt or as
/// belonging to another server.
fn code_unless_full(code: Code, error: &(dyn StdError + 'static)) -> Code {
    if is_disk_full(error) {
        code::STORE_FAILED
    } else {
        code
    }
}

fn directory_code(error: &io::Error) -> Code {
    code_unless_full(code::DIRECTORY, error)
}

fn store_code(error: &StoreError) -> Code {
    code_unless_full(code::STORE, error)
}

fn vault_code(error: &OpenVaultError) -> Code {
    match error {
        OpenVaultError::Kek(KekError::WrongKey { .. }) => code::WRONG_KEK,
        _ => code_unless_full(code::VAULT_UNUSABLE, error),
    }
}

fn open_code(error: &OpenError) -> Code {
    match error {
        OpenError::Locked { .. } => code::DATA_DIR_LOCKED,
        OpenError::ClusterIdMismatch { .. } | OpenError::NodeIdMismatch { .. } => {
            code::DATA_DIR_FOREIGN
        }
        OpenError::FolderUnusable { .. } => code_unless_full(code::DIRECTORY, error),
        _ => code_unless_full(code::STORE, error),
    }
}

fn fault_code(fault: &RaftFault) -> Code {
    match fault {
        RaftFault::Diverged(_) => code::DIVERGED,
        RaftFault::Removed => code::REMOVED,
        RaftFault::Store(error) if is_refused_by_disk(error) => code::STORE_FAILED,
        RaftFault::StateMachine(error) => match &**error {
            StateMachineError::Store(error) if is_refused_by_disk(error) => code::STORE_FAILED,
            _ => code::STORE,
        },
        _ => code::STORE,
    }
}

/// Returns true for an I/O failure, as opposed to damaged data.
fn is_refused_by_disk(error: &StoreError) -> bool {
    matches!(error, StoreError::Io { .. } | StoreError::Closed { .. })
}

impl StartError {
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Config(_) | Self::Logging(_) => code::CONFIG_INVALID,
            Self::Directory { source, .. } => directory_code(source),
            Self::DataDirLocked { .. } => code::DATA_DIR_LOCKED,
            Self::TrustDomainMismatch { .. } | Self::KeysOfAnotherServer { .. } => {
                code::DATA_DIR_FOREIGN
            }
            Self::File { .. } => code::VAULT_UNUSABLE,
            Self::Listen { .. } => code::CANNOT_LISTEN,
            Self::Vault(error) => vault_code(error),
            Self::Consensus(error) => open_code(error),
            Self::Store(error) => store_code(error),
            Self::Init(_) => code::INIT_FAILED,
            Self::AlreadyFounded { .. } => code::ALREADY_FOUNDED,
            Self::Join(_)
            | Self::RecordedClusterUnreachable(_)
            | Self::InvalidJoinResponse(_)
            | Self::UnknownCluster(_) => code::JOIN_FAILED,
            Self::Internal(_) => code::TASK_FAILED,
        }
    }

    /// Returns the process exit code, as documented in `docs/errors.md`.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        // A full disk has its own error code, but scripts expect the exit code of the step that failed.
        let step = match (self, self.code()) {
            (Self::Directory { .. } | Self::Consensus(OpenError::FolderUnusable { .. }), _) => {
                code::DIRECTORY
            }
            // Service managers restart the server after this exit code, but not after the exit code for an unusable
            // vault.
            (Self::Vault(OpenVaultError::Kek(KekError::Service { source, .. })), _)
                if source.kind == ErrorKind::Unavailable =>
            {
                code::JOIN_FAILED
            }
            (Self::Vault(_), code::STORE_FAILED) => code::VAULT_UNUSABLE,
            (_, code) => code,
        };
        step.exit_status()
    }
}

/// A failure that stopped the server.
#[derive(Debug, Error)]
pub enum RunError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("{}: this server can no longer participate in the cluster", fault_code(.0))]
    Consensus(#[source] RaftFault),
    /// An incorrect KEK was provided after startup.
    #[error("{}: cannot open the vault", code::WRONG_KEK)]
    Kek(#[source] KekError),
    #[error("{}: task {name} failed: {message}", code::TASK_FAILED)]
    Task {
        /// Name of the task.
        name: &'static str,
        message: String,
    },
}

impl RunError {
    /// Returns the process exit code.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Start(error) => error.exit_code(),
            Self::Consensus(fault) => fault_code(fault).exit_status(),
            Self::Kek(_) => code::WRONG_KEK.exit_status(),
            Self::Task { .. } => code::TASK_FAILED.exit_status(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mintmark_consensus::store::database::{ChecksummedDatabase, CommitMode, PageVerification};
    use mintmark_consensus::{Divergence, StateDigest};
    use mintmark_runtime::disk::Disk as _;
    use mintmark_runtime::testing::disk::SimDisk;

    use super::*;

    #[test]
    fn a_server_whose_state_differs_ends_with_a_code_of_its_own() {
        let state = StateDigest {
            log_index: 1,
            audit_size: 1,
            audit_root: [0; 32],
            state_sha256: None,
        };
        let divergence = Divergence {
            node: 2,
            own: state,
            theirs: state,
        };
        let error = RunError::Consensus(RaftFault::Diverged(divergence));
        assert!(error.to_string().starts_with("MM-1012: "), "{error}");
        assert_eq!(error.exit_code(), 65);
    }

    #[test]
    fn a_disk_without_room_is_told_from_a_damaged_store() {
        let path = Path::new("/log.redb");
        let why_not_opened = |disk: &SimDisk| {
            let (mode, check) = (CommitMode::OnePhase, PageVerification::AllAtOpen);
            let opened = ChecksummedDatabase::open(disk, path, "log.redb", mode, check);
            StartError::from(OpenError::from(opened.unwrap_err()))
        };
        let full = SimDisk::new(1);
        full.set_capacity(Some(0));
        let damaged = SimDisk::new(1);
        damaged.append(path, &[0xa5; 8192]).unwrap();
        for (disk, code) in [(full, "MM-1013"), (damaged, "MM-1008")] {
            let error = why_not_opened(&disk);
            assert!(error.to_string().starts_with(code), "{error:?}");
            assert_eq!(error.code().to_string(), code);
        }
        // The first write of a server, before it opens its log.
        let directory = |kind: io::ErrorKind| StartError::Directory {
            path: PathBuf::from("/data"),
            source: kind.into(),
        };
        let full = directory(io::ErrorKind::StorageFull);
        assert!(full.to_string().starts_with("MM-1013: "), "{full}");
        assert_eq!(full.exit_code(), 73);
        let other = directory(io::ErrorKind::PermissionDenied);
        assert!(other.to_string().starts_with("MM-1002: "), "{other}");
    }
}
