//! The [`ProcessInfo`] abstraction and its `/proc` implementation, including the parser for `/proc/<pid>/status`.
//!
//! Unreadable data is an error with a reason, never an empty result. PIDs are those of the agent's own namespace.
//! `unix` derives the selectors, and `workload` guards against PID reuse.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use mintmark_runtime::{
    accounts::{self, UserAccount},
    disk::Disk,
    unix::peer::parse_stat,
};
use nix::{
    fcntl::{OFlag, open, readlink},
    sys::stat::Mode,
};
use rustix::fs::{major, minor};

use super::{
    control_groups::ControlGroups,
    executable::Executable,
    path_lookup::{self, Device, ResolvedPath},
};

/// The effective user and group IDs of a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProcessIds {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// Identifies a version of an executable. Equal values imply equal contents.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FileId {
    pub device: Device,
    pub inode: u64,
    /// Length in bytes.
    pub size: u64,
    /// The last modification of the contents, in seconds and nanoseconds.
    pub mtime: (i64, i64),
    /// The last change of contents or attributes, which only root can backdate.
    pub ctime: (i64, i64),
}

/// The overflow IDs that replace users and groups not mapped in the agent's user namespace. Several accounts may
/// therefore share them. `None` if all IDs are mapped, as on a host without user namespaces.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct OverflowIds {
    /// The user ID of unmapped users.
    pub uid: Option<u32>,
    /// The group ID of unmapped groups.
    pub gid: Option<u32>,
}

/// Information about processes and accounts. The calls block, and are made from `Disk::run_blocking`.
pub trait ProcessInfo: Send + Sync + std::fmt::Debug {
    /// Returns a process's user and group IDs.
    ///
    /// # Errors
    /// Fails if the process does not exist or is not accessible.
    fn ids(&self, pid: u32) -> io::Result<ProcessIds>;
    /// Returns a process's start time, which distinguishes it from earlier ones with the same PID.
    ///
    /// # Errors
    /// As for [`ProcessInfo::ids`].
    fn started_at(&self, pid: u32) -> io::Result<u64>;
    /// Returns the IDs that represent unmapped users and groups.
    ///
    /// # Errors
    /// Fails if the overflow IDs cannot be read.
    fn overflow_ids(&self) -> io::Result<OverflowIds>;
    /// Returns a process's executable, whose path the process may control.
    ///
    /// # Errors
    /// `PermissionDenied` for other users' processes, unless the agent is root.
    fn executable(&self, pid: u32) -> io::Result<Executable>;
    /// Resolves a path in the agent's namespace, as [`path_lookup::resolve_path`] does.
    ///
    /// # Errors
    /// If the agent lacks permission.
    fn resolve_path(&self, path: &Path, device: Device) -> io::Result<ResolvedPath>;
    /// Identifies a process's executable.
    ///
    /// # Errors
    /// As for [`ProcessInfo::executable`].
    fn executable_id(&self, pid: u32) -> io::Result<FileId>;
    /// Opens a process's executable for reading.
    ///
    /// # Errors
    /// As for [`ProcessInfo::executable`].
    fn open_executable(&self, pid: u32) -> io::Result<Box<dyn Read + Send>>;
    /// Looks up a user by ID.
    ///
    /// # Errors
    /// If the account database cannot be queried.
    fn user(&self, uid: u32) -> io::Result<Option<UserAccount>>;
    /// Looks up group names, omitting IDs that have none.
    ///
    /// # Errors
    /// If the account database cannot be queried.
    fn group_names(&self, gids: &[u32]) -> io::Result<BTreeMap<u32, String>>;
    /// Returns the cgroups of a process, or of the agent for `None`.
    ///
    /// # Errors
    /// As for [`ProcessInfo::ids`]. Unsupported on simulated hosts.
    fn control_groups(&self, pid: Option<u32>) -> io::Result<ControlGroups> {
        let _ = pid;
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Reads the host's `/proc` and account database.
#[derive(Clone, Debug)]
pub struct OsProcessInfo {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// Set once the agent's ID maps are known to be complete. The kernel lets them be written only once.
    maps_all_ids: OnceLock<()>,
    /// Set once `/proc` is known to belong to the agent's PID namespace, which a process cannot leave.
    is_own_namespace: OnceLock<()>,
}

impl OsProcessInfo {
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            root: PathBuf::from("/proc"),
            maps_all_ids: OnceLock::new(),
            is_own_namespace: OnceLock::new(),
        }
    }

    fn path(&self, pid: u32, name: &str) -> PathBuf {
        self.root.join(pid.to_string()).join(name)
    }

    /// Reads a file of a process. An empty buffer would grow in small steps, each of which costs a system call.
    fn read(&self, pid: u32, name: &str) -> io::Result<Vec<u8>> {
        let mut content = Vec::with_capacity(4_096);
        self.disk
            .open_read(&self.path(pid, name))?
            .read_to_end(&mut content)?;
        Ok(content)
    }

    /// Checks that `/proc` belongs to the agent's PID namespace, which is the namespace that socket peer PIDs refer to.
    fn check_namespace(&self) -> io::Result<()> {
        if self.is_own_namespace.get().is_none()
            && let Ok(own) = readlink(&self.root.join("self"))
        {
            if own != *std::process::id().to_string() {
                let text = "the agent's /proc belongs to a different PID namespace than the agent";
                return Err(io::Error::other(text));
            }
            let _ = self.is_own_namespace.set(());
        }
        Ok(())
    }

    /// Returns the overflow ID if this ID map is incomplete, user_namespaces(7).
    fn shared_id(&self, map: &str, shared: &str) -> io::Result<Option<u32>> {
        let map = match self.disk.read(&self.root.join(map)) {
            // The kernel does not support user namespaces.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            map => map?,
        };
        if maps_all(&map) {
            return Ok(None);
        }
        let id = self.disk.read(&self.root.join(shared))?;
        let id = String::from_utf8_lossy(&id).trim().parse();
        id.map(Some).map_err(|_| malformed(shared))
    }
}

fn malformed(name: &str) -> io::Error {
    io::Error::other(format!("/proc {name} is malformed"))
}

impl ProcessInfo for OsProcessInfo {
    fn ids(&self, pid: u32) -> io::Result<ProcessIds> {
        self.check_namespace()?;
        let text = self.read(pid, "status")?;
        parse_status(&text).ok_or_else(|| malformed("status"))
    }

    fn started_at(&self, pid: u32) -> io::Result<u64> {
        let text = self.read(pid, "stat")?;
        let (_, started_at) =
            parse_stat(&String::from_utf8_lossy(&text)).ok_or_else(|| malformed("stat"))?;
        Ok(started_at)
    }

    fn overflow_ids(&self) -> io::Result<OverflowIds> {
        if self.maps_all_ids.get().is_some() {
            return Ok(OverflowIds::default());
        }
        let ids = OverflowIds {
            uid: self.shared_id("self/uid_map", "sys/kernel/overflowuid")?,
            gid: self.shared_id("self/gid_map", "sys/kernel/overflowgid")?,
        };
        if ids == OverflowIds::default() {
            let _ = self.maps_all_ids.set(());
        }
        Ok(ids)
    }

    fn executable(&self, pid: u32) -> io::Result<Executable> {
        // Take the path and the location from one handle, so that they match even if the process calls exec.
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let file = open(&self.path(pid, "exe"), flags, Mode::empty())?;
        let link = self.root.join("self/fd").join(file.as_raw_fd().to_string());
        Ok(Executable {
            path: PathBuf::from(readlink(&link)?),
            location: path_lookup::locate_file(&file)?,
        })
    }

    fn resolve_path(&self, path: &Path, device: Device) -> io::Result<ResolvedPath> {
        path_lookup::resolve_path(path, device)
    }

    fn executable_id(&self, pid: u32) -> io::Result<FileId> {
        file_id(&self.path(pid, "exe"))
    }

    fn open_executable(&self, pid: u32) -> io::Result<Box<dyn Read + Send>> {
        self.disk.open_read(&self.path(pid, "exe"))
    }

    fn user(&self, uid: u32) -> io::Result<Option<UserAccount>> {
        accounts::user_by_id(uid)
    }

    fn group_names(&self, gids: &[u32]) -> io::Result<BTreeMap<u32, String>> {
        accounts::group_names(gids)
    }

    fn control_groups(&self, pid: Option<u32>) -> io::Result<ControlGroups> {
        self.check_namespace()?;
        let pid = pid.unwrap_or_else(std::process::id);
        let text = self.read(pid, "cgroup")?;
        Ok(ControlGroups::parse(&text))
    }
}

fn file_id(path: &Path) -> io::Result<FileId> {
    let stat = nix::sys::stat::stat(path)?;
    Ok(FileId {
        device: (major(stat.st_dev), minor(stat.st_dev)),
        inode: stat.st_ino,
        size: u64::try_from(stat.st_size).unwrap_or(0),
        mtime: (stat.st_mtime, stat.st_mtime_nsec),
        ctime: (stat.st_ctime, stat.st_ctime_nsec),
    })
}

/// Returns true if an ID map covers all IDs. The third column is the length of each range.
fn maps_all(map: &[u8]) -> bool {
    let map = String::from_utf8_lossy(map);
    let length = |line: &str| line.split_ascii_whitespace().nth(2)?.parse::<u64>().ok();
    map.lines().filter_map(length).sum::<u64>() >= u64::from(u32::MAX)
}

/// Parses the effective IDs (the second column) and the groups, proc_pid_status(5). The process controls the name in
/// the first line, but cannot inject a key: keys must start a line, and the kernel escapes newlines in the name.
#[must_use]
pub fn parse_status(text: &[u8]) -> Option<ProcessIds> {
    let text = String::from_utf8_lossy(text);
    let line = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))
    };
    let effective = |key: &str| line(key)?.split_ascii_whitespace().nth(1)?.parse().ok();
    let groups = line("Groups")?
        .split_ascii_whitespace()
        .map(str::parse)
        .collect::<Result<Vec<u32>, _>>()
        .ok()?;
    Some(ProcessIds {
        uid: effective("Uid")?,
        gid: effective("Gid")?,
        groups,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use super::*;
    use proptest::prelude::*;

    const STATUS: &str = "Name:\tUid: 0 0\nUmask:\t0022\nState:\tS (sleeping)\nPid:\t7\n\
        Uid:\t1000\t1001\t1002\t1003\nGid:\t100\t101\t102\t103\nFDSize:\t64\nGroups:\t4 24 100 \n";

    #[test]
    fn effective_ids_and_groups_are_read_and_a_hostile_name_is_not() {
        let ids = parse_status(STATUS.as_bytes());
        assert_eq!(
            ids,
            Some(ProcessIds {
                uid: 1001,
                gid: 101,
                groups: vec![4, 24, 100]
            })
        );
    }

    #[test]
    fn a_process_without_groups_has_none() {
        let text = STATUS.replace("Groups:\t4 24 100 \n", "Groups:\t \n");
        assert_eq!(
            parse_status(text.as_bytes()).map(|ids| ids.groups),
            Some(Vec::new())
        );
    }

    #[test]
    fn an_incomplete_or_malformed_process_status_is_rejected() {
        for (from, to) in [
            ("Uid:\t1000\t1001", "Uid:\t1000"),
            ("Uid:\t1000\t1001", "Uid:\tx\ty"),
            ("Groups:\t4", "Groups:\t-4"),
            ("Groups", "Group"),
            ("Gid:", "Xid:"),
        ] {
            let text = STATUS.replacen(from, to, 1);
            let text = if from.starts_with("Uid") && to == "Uid:\t1000" {
                text.replace("\t1002\t1003", "")
            } else {
                text
            };
            assert_eq!(parse_status(text.as_bytes()), None, "{to}");
        }
    }

    /// Builds a fake `/proc` in which the agent has this PID.
    fn proc(own_pid: u32, files: &[(&str, &str)]) -> (tempfile::TempDir, OsProcessInfo) {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(own_pid.to_string(), root.path().join("self")).unwrap();
        for (name, content) in files {
            let file = root.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, content).unwrap();
        }
        let disk = mintmark_runtime::Host::os().disk;
        let proc = OsProcessInfo {
            root: root.path().to_owned(),
            ..OsProcessInfo::new(disk)
        };
        (root, proc)
    }

    #[test]
    fn a_proc_of_another_pid_namespace_tells_nothing() {
        let me = std::process::id();
        let (_root, own) = proc(me, &[("7/status", STATUS)]);
        assert_eq!(own.ids(7).unwrap().uid, 1001);
        let files = [("7/status", STATUS), ("7/cgroup", "0::/")];
        let (_root, foreign) = proc(me + 1, &files);
        for error in [
            foreign.ids(7).unwrap_err(),
            foreign.control_groups(Some(7)).unwrap_err(),
        ] {
            assert!(error.to_string().contains("PID namespace"), "{error}");
        }
    }

    #[test]
    fn an_id_is_shared_where_the_user_namespace_lacks_some() {
        let me = std::process::id();
        let (uid_map, gid_map) = (format!("{me}/uid_map"), format!("{me}/gid_map"));
        let files = [
            (
                uid_map.as_str(),
                "         0       1000          1\n         1     100000      65536\n",
            ),
            (&gid_map, "         0          0 4294967295\n"),
            ("sys/kernel/overflowuid", "65534\n"),
        ];
        let (_root, rootless) = proc(me, &files);
        let shared = OverflowIds {
            uid: Some(65_534),
            gid: None,
        };
        assert_eq!(rootless.overflow_ids().unwrap(), shared);
        let (_root, without_namespaces) = proc(me, &[]);
        assert_eq!(
            without_namespaces.overflow_ids().unwrap(),
            OverflowIds::default()
        );
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in prop::collection::vec(any::<u8>(), 0..400)) {
            let _ = parse_status(&text);
        }
    }
}
