//! The `unix` workload attestor, with SPIRE's selectors
//! `unix:{uid,user,gid,group,supplementary_gid,supplementary_group,path,sha256}`.
//!
//! A selector that the agent may not read (`procfs`) is omitted and reported. After an I/O error, it is unchecked.
//! A hash covers exactly one version of one
//! file, and the path (`executable`) and the hash always refer to the same executable.

use std::{collections::BTreeMap, io, sync::Arc};

use async_trait::async_trait;
use aws_lc_rs::digest;
use mintmark_runtime::disk::Disk;
use parking_lot::Mutex;

use super::{
    account_names::{AccountNames, IdRole},
    attestor::{
        AttestError, AttestationSlot, AttestedProcess, ProcessFingerprint, WorkloadAttestor,
    },
    executable::{Executable, ExecutablePaths, NoExecutablePath},
    lookups::{Lookup, Lookups},
    procfs::{FileId, ProcessInfo},
};

pub const SELECTOR_KIND: &str = "unix";

/// Maximum number of cached hashes, enough for the distinct executables of a busy node.
const HASHES_MAX: usize = 1_024;

/// Options of the `unix` attestor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnixOptions {
    /// Whether to discover the executable's path and hash.
    pub discover_path: bool,
    /// Maximum size of an executable to hash, or `None` for no limit.
    pub hash_size_max: Option<u64>,
}

/// Default size limit for hashing. Without a limit, a user could run a huge sparse file, which is free to create, and
/// keep the agent busy reading it.
pub const HASH_SIZE_MAX: u64 = 1 << 30;

impl Default for UnixOptions {
    fn default() -> Self {
        Self {
            discover_path: true,
            hash_size_max: Some(HASH_SIZE_MAX),
        }
    }
}

/// Attests workloads by user, group and executable.
#[derive(Clone, Debug)]
pub struct UnixAttestor {
    disk: Arc<dyn Disk>,
    names: Arc<AccountNames>,
    inspector: ProcessInspector,
}

#[derive(Clone, Debug)]
struct ProcessInspector {
    process_info: Arc<dyn ProcessInfo>,
    options: UnixOptions,
    hashes: Arc<Mutex<BTreeMap<FileId, String>>>,
    programs: Arc<ExecutablePaths>,
}

impl UnixAttestor {
    /// Creates an attestor that runs the blocking calls of `process_info` on `disk`.
    #[must_use]
    pub fn new(
        disk: Arc<dyn Disk>,
        process_info: Arc<dyn ProcessInfo>,
        options: UnixOptions,
    ) -> Self {
        Self {
            names: Arc::new(AccountNames::new(
                Arc::clone(&disk),
                Arc::clone(&process_info),
            )),
            disk,
            inspector: ProcessInspector {
                process_info,
                options,
                hashes: Arc::default(),
                programs: Arc::default(),
            },
        }
    }

    async fn with_names(&self, found: UnixFindings, quota_key: Option<String>) -> AttestedProcess {
        let mut all = AttestedProcess::default();
        self.names
            .add_to(&mut all, found.uid, &found.ids, quota_key)
            .await;
        all.merge(found.process);
        all
    }
}

#[async_trait]
impl WorkloadAttestor for UnixAttestor {
    fn kind(&self) -> &'static str {
        SELECTOR_KIND
    }

    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        let inspector = self.inspector.clone();
        let unreadable = |error: &io::Error| AttestError::Unreadable {
            pid,
            reason: reason(error),
        };
        let quota_key = attestation_slot.quota_key.clone();
        let skips_names = attestation_slot.unneeded.contains(&Lookup::AccountNames);
        let look = move || {
            // Moves the whole slot into the closure, so that its permits are held until the work ends.
            let slot = attestation_slot;
            inspector.look(pid, &slot.unneeded)
        };
        match self.disk.run(look).await {
            Ok(Ok(mut found)) if skips_names => {
                found.process.skipped.insert(Lookup::AccountNames);
                Ok(found.process)
            }
            Ok(Ok(found)) => Ok(self.with_names(found, quota_key).await),
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(AttestError::ProcessExited)
            }
            Ok(Err(error)) | Err(error) => Err(unreadable(&error)),
        }
    }

    async fn attest_provisionally(&self, pid: u32) -> AttestedProcess {
        let inspector = self.inspector.clone();
        let mut found = match self.disk.run(move || inspector.credentials(pid)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) | Err(error) => return nothing_checked(&error),
        };
        for key in ["user", "group", "supplementary_group"] {
            found.unchecked(key, "the lookup of the process has not finished");
        }
        if self.inspector.options.discover_path {
            for key in ["path", "sha256"] {
                found.unchecked(
                    key,
                    "the executable has not been read yet; check its file system",
                );
            }
        }
        found.process
    }

    async fn describe_user(&self, uid: u32) -> AttestedProcess {
        let (inspector, gid) = (self.inspector.clone(), self.names.primary_group(uid).await);
        match self
            .disk
            .run(move || inspector.id_selectors(uid, gid, &[]))
            .await
        {
            Ok(Ok(found)) => self.with_names(found, None).await,
            Ok(Err(error)) | Err(error) => nothing_checked(&error),
        }
    }
}

fn nothing_checked(error: &io::Error) -> AttestedProcess {
    let mut found = AttestedProcess::default();
    found.add_unchecked(SELECTOR_KIND, reason(error));
    found
}

struct UnixFindings {
    process: AttestedProcess,
    uid: u32,
    /// The IDs whose names remain to be looked up.
    ids: Vec<(IdRole, u32)>,
}

impl UnixFindings {
    fn unchecked(&mut self, key: &str, reason: &str) {
        self.process
            .add_unchecked(format!("{SELECTOR_KIND}:{key}"), reason);
    }

    /// Records a failure to inspect the executable.
    fn failed(&mut self, key: &str, error: &io::Error) {
        use io::ErrorKind::{
            FileTooLarge, InvalidFilename, NotFound, PermissionDenied, Unsupported,
        };
        match error.kind() {
            FileTooLarge | InvalidFilename | NotFound | PermissionDenied | Unsupported => {
                self.missing(key, &reason(error))
            }
            _ => self.unchecked(
                key,
                &format!("cannot read the executable: {error}; check its file system"),
            ),
        }
    }

    fn add(&mut self, key: &str, value: &str) {
        self.process.add(SELECTOR_KIND, key, value);
    }

    fn missing(&mut self, key: &str, reason: &str) {
        self.process
            .add_unreadable(format!("{SELECTOR_KIND}:{key}"), reason);
    }
}

impl ProcessInspector {
    fn look(&self, pid: u32, unneeded: &Lookups) -> io::Result<UnixFindings> {
        let mut found = self.credentials(pid)?;
        if self.options.discover_path {
            self.executable(pid, unneeded, &mut found)?;
        }
        let before = found.process.fingerprint.as_ref().map(|one| &one.ids);
        if before != Some(&self.process_info.ids(pid)?) {
            return Err(io::Error::other(
                "it changed its user or groups during attestation",
            ));
        }
        Ok(found)
    }

    /// Reads only the facts that the kernel has in memory.
    fn credentials(&self, pid: u32) -> io::Result<UnixFindings> {
        let ids = self.process_info.ids(pid)?;
        let mut found = self.id_selectors(ids.uid, Some(ids.gid), &ids.groups)?;
        found.process.uid_and_gid = Some((ids.uid, ids.gid));
        let executable = self
            .options
            .discover_path
            .then(|| self.process_info.executable(pid));
        found.process.fingerprint = Some(Arc::new(ProcessFingerprint {
            ids,
            executable: executable
                .and_then(Result::ok)
                .map(|one| one.location.inode),
            control_groups: self.process_info.control_groups(Some(pid)).ok(),
        }));
        Ok(found)
    }

    fn id_selectors(
        &self,
        uid: u32,
        gid: Option<u32>,
        supplementary: &[u32],
    ) -> io::Result<UnixFindings> {
        let overflow_ids = self.process_info.overflow_ids()?;
        let mut found = UnixFindings {
            process: AttestedProcess::default(),
            uid,
            ids: Vec::new(),
        };
        let ids = std::iter::once((IdRole::User, uid))
            .chain(gid.map(|gid| (IdRole::Group, gid)))
            .chain(
                supplementary
                    .iter()
                    .map(|gid| (IdRole::SupplementaryGroup, *gid)),
            );
        for (role, id) in ids {
            let (key, _) = role.selector_names();
            let (what, overflow_id) = match role {
                IdRole::User => ("user", overflow_ids.uid),
                _ => ("group", overflow_ids.gid),
            };
            if overflow_id == Some(id) {
                found.missing(key, &shared(what, id));
            } else {
                found.add(key, &id.to_string());
                found.ids.push((role, id));
            }
        }
        Ok(found)
    }

    fn executable(
        &self,
        pid: u32,
        unneeded: &Lookups,
        unix_findings: &mut UnixFindings,
    ) -> io::Result<()> {
        let program = match self.process_info.executable(pid) {
            Ok(program) => program,
            Err(error) => {
                unix_findings.failed("path", &error);
                unix_findings.failed("sha256", &error);
                return Ok(());
            }
        };
        match self
            .programs
            .path(self.process_info.as_ref(), pid, &program)
        {
            Ok(path) => match path.to_str() {
                Some(path) => unix_findings.add("path", path),
                None => unix_findings.missing("path", "the path is not UTF-8"),
            },
            Err(NoExecutablePath::Unreadable(error)) => unix_findings.failed("path", &error),
            Err(error) => unix_findings.missing("path", &error.to_string()),
        }
        if unneeded.contains(&Lookup::ExecutableHash) {
            unix_findings.process.skipped.insert(Lookup::ExecutableHash);
        } else {
            match self.hash(pid, &program) {
                Ok(hash) => unix_findings.add("sha256", &hash),
                Err(error) => unix_findings.failed("sha256", &error),
            }
        }
        let now = self.process_info.executable(pid)?.location;
        let is_same =
            (now.inode, now.mount_id) == (program.location.inode, program.location.mount_id);
        is_same
            .then_some(())
            .ok_or_else(exec_during_attestation_error)
    }

    fn hash(&self, pid: u32, program: &Executable) -> io::Result<String> {
        let id = self.process_info.executable_id(pid)?;
        let inode = program.location.inode;
        if (id.device, id.inode) != (inode.device, inode.number) {
            return Err(exec_during_attestation_error());
        }
        if let Some(limit) = self.options.hash_size_max.filter(|limit| id.size > *limit) {
            let (size, text) = (id.size, "bytes, more than workload.hash_size_max");
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("it has {size} {text} ({limit})"),
            ));
        }
        if let Some(hash) = self.remembered(id) {
            return Ok(hash);
        }
        let hash = sha256(self.process_info.open_executable(pid)?, id.size)?;
        if self.process_info.executable_id(pid)? != id {
            return Err(io::Error::other(
                "the executable changed while it was being read",
            ));
        }
        let mut hashes = self.hashes.lock();
        if hashes.len() >= HASHES_MAX {
            hashes.pop_first();
        }
        hashes.insert(id, hash.clone());
        Ok(hash)
    }

    fn remembered(&self, id: FileId) -> Option<String> {
        self.hashes.lock().get(&id).cloned()
    }
}

/// Hashes exactly `size` bytes, so that a file that keeps growing cannot stall the agent.
fn sha256(mut content: impl io::Read, size: u64) -> io::Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0_u8; 64 << 10];
    let mut read = 0_u64;
    loop {
        let count = match content.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        context.update(buffer.get(..count).unwrap_or_default());
        read = read.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
        if read > size {
            break;
        }
    }
    if read == size {
        Ok(hex::encode(context.finish()))
    } else {
        Err(io::Error::other(
            "the executable changed while it was being read",
        ))
    }
}

fn exec_during_attestation_error() -> io::Error {
    io::Error::other("it executed another program during attestation")
}

fn shared(what: &str, id: u32) -> String {
    format!(
        "{id} is the overflow ID, shared by every {what} that is not mapped in the agent's user namespace"
    )
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "permission denied: run the agent as root, or with CAP_SYS_PTRACE and CAP_DAC_READ_SEARCH, to \
             inspect other users' processes"
                .to_owned()
        }
        io::ErrorKind::NotFound => "the process is gone".to_owned(),
        _ => error.to_string(),
    }
}
