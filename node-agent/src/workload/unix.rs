//! The `unix` workload attestor, with SPIRE's selectors
//! `unix:{uid,user,gid,group,supplementary_gid,supplementary_group,path,sha256}`.
//!
//! A selector that the agent cannot read (`procfs`) is omitted and reported. A hash covers exactly one version of one
//! file, and the path (`executable`) and the hash always refer to the same executable.

use std::{collections::BTreeMap, io, sync::Arc};

use async_trait::async_trait;
use aws_lc_rs::digest;
use mintmark_runtime::disk::Disk;
use parking_lot::Mutex;

use super::{
    attestor::{
        AttestError, AttestationSlot, AttestedProcess, UnreadableSelector, WorkloadAttestor,
    },
    executable::{Executable, ExecutablePaths, NoExecutablePath},
    procfs::{FileId, OverflowIds, ProcessIds, ProcessInfo},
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
    looker: ProcessInspector,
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
            disk,
            looker: ProcessInspector {
                process_info,
                options,
                hashes: Arc::default(),
                programs: Arc::default(),
            },
        }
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
        let looker = self.looker.clone();
        let unreadable = |error: &io::Error| AttestError::Unreadable {
            pid,
            reason: reason(error),
        };
        let look = move || {
            let _turn = attestation_slot;
            looker.look(pid)
        };
        match self.disk.run(look).await {
            Ok(Ok(attested)) => Ok(attested),
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(AttestError::ProcessExited)
            }
            Ok(Err(error)) | Err(error) => Err(unreadable(&error)),
        }
    }

    async fn describe_user(&self, uid: u32) -> AttestedProcess {
        let looker = self.looker.clone();
        let described = self.disk.run(move || {
            let mut found = UnixFindings::new(looker.process_info.overflow_ids()?);
            let gid = looker.user(uid, &mut found);
            if let Some(gid) = gid {
                looker.groups(gid, &[], &mut found);
            }
            Ok(found.process)
        });
        let described = described.await.and_then(|described| described);
        described.unwrap_or_else(|error| AttestedProcess {
            unreadable: vec![UnreadableSelector {
                selector: SELECTOR_KIND.to_owned(),
                reason: reason(&error),
            }],
            ..AttestedProcess::default()
        })
    }
}

struct UnixFindings {
    process: AttestedProcess,
    overflow_ids: OverflowIds,
}

impl UnixFindings {
    fn new(overflow_ids: OverflowIds) -> Self {
        Self {
            process: AttestedProcess::default(),
            overflow_ids,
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
    fn look(&self, pid: u32) -> io::Result<AttestedProcess> {
        let ids = self.process_info.ids(pid)?;
        let mut found = UnixFindings::new(self.process_info.overflow_ids()?);
        let ProcessIds { uid, gid, groups } = ids.clone();
        found.process.uid_and_gid = Some((uid, gid));
        self.user(uid, &mut found);
        self.groups(gid, &groups, &mut found);
        if self.options.discover_path {
            self.executable(pid, &mut found)?;
        }
        if self.process_info.ids(pid)? != ids {
            return Err(io::Error::other(
                "it changed its user or groups during attestation",
            ));
        }
        Ok(found.process)
    }

    /// Adds the `uid` and `user` selectors, and returns the account's primary group.
    fn user(&self, uid: u32, unix_findings: &mut UnixFindings) -> Option<u32> {
        if unix_findings.overflow_ids.uid == Some(uid) {
            unix_findings.missing("uid", &shared("user", uid));
            return None;
        }
        unix_findings.add("uid", &uid.to_string());
        match self.process_info.user(uid) {
            Ok(Some(account)) => {
                unix_findings.add("user", &account.name);
                return Some(account.gid);
            }
            Ok(None) => unix_findings.missing("user", &format!("uid {uid} has no account")),
            Err(error) => unix_findings.missing("user", &reason(&error)),
        }
        None
    }

    /// Adds the selectors for the primary and supplementary groups.
    fn groups(&self, own: u32, supplementary: &[u32], unix_findings: &mut UnixFindings) {
        const OWN: (&str, &str) = ("gid", "group");
        const SUPPLEMENTARY: (&str, &str) = ("supplementary_gid", "supplementary_group");
        let gids: Vec<u32> = std::iter::once(own)
            .chain(supplementary.iter().copied())
            .collect();
        let names = self.process_info.group_names(&gids);
        let keys = std::iter::once(OWN).chain(std::iter::repeat(SUPPLEMENTARY));
        for (gid, (id_key, name_key)) in gids.into_iter().zip(keys) {
            if unix_findings.overflow_ids.gid == Some(gid) {
                unix_findings.missing(id_key, &shared("group", gid));
                continue;
            }
            unix_findings.add(id_key, &gid.to_string());
            match names.as_ref().map(|names| names.get(&gid)) {
                Ok(Some(name)) => unix_findings.add(name_key, name),
                Ok(None) => unix_findings.missing(name_key, &format!("gid {gid} has no name")),
                Err(error) => unix_findings.missing(name_key, &reason(error)),
            }
        }
    }

    fn executable(&self, pid: u32, unix_findings: &mut UnixFindings) -> io::Result<()> {
        let program = match self.process_info.executable(pid) {
            Ok(program) => program,
            Err(error) => {
                unix_findings.missing("path", &reason(&error));
                unix_findings.missing("sha256", &reason(&error));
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
            Err(NoExecutablePath::Unreadable(error)) => {
                unix_findings.missing("path", &reason(&error))
            }
            Err(error) => unix_findings.missing("path", &error.to_string()),
        }
        match self.hash(pid, &program) {
            Ok(hash) => unix_findings.add("sha256", &hash),
            Err(error) => unix_findings.missing("sha256", &reason(&error)),
        }
        let now = self.process_info.executable(pid)?.location;
        let is_same =
            (now.inode, now.mount_id) == (program.location.inode, program.location.mount_id);
        is_same.then_some(()).ok_or_else(runs_another)
    }

    fn hash(&self, pid: u32, program: &Executable) -> io::Result<String> {
        let id = self.process_info.executable_id(pid)?;
        let inode = program.location.inode;
        if (id.device, id.inode) != (inode.device, inode.number) {
            return Err(runs_another());
        }
        if let Some(limit) = self.options.hash_size_max.filter(|limit| id.size > *limit) {
            let (size, text) = (id.size, "bytes, more than workload.hash_size_max");
            return Err(io::Error::other(format!("it has {size} {text} ({limit})")));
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

fn runs_another() -> io::Error {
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
