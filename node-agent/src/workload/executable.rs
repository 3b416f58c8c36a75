//! Decides whether the path that the kernel reports for a process's executable refers to the same file for the agent.
//! `procfs` and `path_lookup` do the lookups.
//!
//! A path is reported only in three cases: the agent finds the process's executable at that path, the agent found it
//! there earlier while the same process was running it, or the file was opened at that path through one of the agent's
//! own mounts. See `docs/design/agent.md` for the rationale.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::{
    path_lookup::{FileLocation, Inode},
    procfs::ProcessInfo,
};

/// The suffix that the kernel appends to the path of an unlinked executable, proc_pid_exe(5).
const DELETED_SUFFIX: &str = " (deleted)";

/// Minimum number of cached processes before exited ones are removed.
const SWEEP_THRESHOLD_MIN: usize = 1_024;

/// The executable of a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Executable {
    /// The path as the kernel reports it, in the namespace of the mount through which the file was opened.
    pub path: PathBuf,
    pub location: FileLocation,
}

/// The reason why an executable has no path that is meaningful to the agent.
#[derive(Debug, thiserror::Error)]
pub enum NoExecutablePath {
    /// In the agent's view, the path refers to a different file or does not exist.
    #[error(
        "the agent sees a different file or no file at {}: the process has different mounts, as in a container; \
         select it by unix:sha256 and its user",
        path.display()
    )]
    DifferentFileAtPath {
        /// The path that the process sees.
        path: PathBuf,
    },
    /// The file is no longer at the path, and may never have been.
    #[error(
        "the executable was deleted or replaced before the agent saw it at {}: restart the process",
        path.display()
    )]
    Replaced {
        /// The path that the process sees.
        path: PathBuf,
    },
    /// The lookup failed.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

/// A cache of the processes whose executable was confirmed at its path.
#[derive(Debug, Default)]
pub struct ExecutablePaths(Mutex<SeenProcess>);

#[derive(Debug, Default)]
struct SeenProcess {
    processes: BTreeMap<u32, ExecutableOrigin>,
    /// The cache size that triggers the next sweep of exited processes. It is twice the size after the last sweep,
    /// which bounds the cache to twice the number of processes.
    sweep_at: usize,
}

/// The executable that a process was observed running, and its path.
#[derive(PartialEq, Eq, Debug)]
struct ExecutableOrigin {
    started_at: u64,
    inode: Inode,
    path: PathBuf,
}

impl ExecutablePaths {
    /// Returns the path of a process's executable in the agent's namespace.
    ///
    /// # Errors
    /// If the path cannot be confirmed.
    pub fn path(
        &self,
        process_info: &dyn ProcessInfo,
        pid: u32,
        executable: &Executable,
    ) -> Result<PathBuf, NoExecutablePath> {
        let Executable {
            path,
            location: place,
        } = executable;
        let origin = |path: &Path| -> io::Result<ExecutableOrigin> {
            Ok(ExecutableOrigin {
                started_at: process_info.started_at(pid)?,
                inode: place.inode,
                path: path.to_owned(),
            })
        };
        let way = process_info.resolve_path(path, place.inode.device)?;
        if way
            .final_file
            .is_some_and(|found| found.inode == place.inode)
        {
            // Inode numbers are reused, so cache the result only if a birth time can distinguish a later file.
            if place.inode.birth_time.is_some() {
                self.remember(process_info, pid, origin(path)?);
            }
            return Ok(path.clone());
        }
        let before = before_deletion(path);
        let path = before.unwrap_or(path);
        if self.remembers(pid, &origin(path)?) {
            return Ok(path.to_owned());
        }
        let path = path.to_owned();
        if before.is_none() {
            return Err(NoExecutablePath::DifferentFileAtPath { path });
        }
        // If the file was opened through one of the agent's mounts on this path, the kernel reports the path as the
        // agent sees it, and only a user with write access could have placed the file there. The suffix can be
        // attributed to the kernel only if the file has no remaining links.
        let is_own = |mount_id: u64| way.mount_ids.contains(&mount_id);
        if place.hard_link_count == 0 && place.mount_id.is_some_and(is_own) {
            return Ok(path);
        }
        Err(NoExecutablePath::Replaced { path })
    }

    fn remember(&self, process_info: &dyn ProcessInfo, pid: u32, origin: ExecutableOrigin) {
        let mut known = self.0.lock();
        known.processes.insert(pid, origin);
        if known.processes.len() >= known.sweep_at.max(SWEEP_THRESHOLD_MIN) {
            known.processes.retain(|pid, origin| {
                process_info
                    .started_at(*pid)
                    .is_ok_and(|started_at| started_at == origin.started_at)
            });
            known.sweep_at = known.processes.len().saturating_mul(2);
        }
    }

    fn remembers(&self, pid: u32, origin: &ExecutableOrigin) -> bool {
        let known = self.0.lock();
        known.processes.get(&pid) == Some(origin)
    }
}

fn before_deletion(path: &Path) -> Option<&Path> {
    let path = path.as_os_str().as_bytes();
    let before = path.strip_suffix(DELETED_SUFFIX.as_bytes())?;
    Some(Path::new(OsStr::from_bytes(before)))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use mintmark_runtime::accounts::UserAccount;

    use super::*;
    use crate::workload::{
        path_lookup::{Device, ResolvedPath},
        procfs::{FileId, OverflowIds, ProcessIds},
    };

    const OWN: Option<u64> = Some(1);
    const OTHER: Option<u64> = Some(2);

    /// A host as seen by the agent.
    #[derive(Debug, Default)]
    struct Machine {
        /// The mounts on every path.
        mount_ids: Vec<u64>,
        files: BTreeMap<&'static str, FileLocation>,
        started_at: BTreeMap<u32, u64>,
    }

    fn file(number: u64, mount_id: Option<u64>) -> FileLocation {
        FileLocation {
            inode: Inode {
                device: (8, 1),
                number,
                birth_time: Some((1, 0)),
            },
            hard_link_count: 1,
            mount_id,
        }
    }

    fn deleted(number: u64, mount_id: Option<u64>) -> FileLocation {
        FileLocation {
            hard_link_count: 0,
            ..file(number, mount_id)
        }
    }

    fn executable(path: &str, location: FileLocation) -> Executable {
        let path = path.into();
        Executable { path, location }
    }

    impl Machine {
        /// Creates a host with `/usr/bin/app` and a process with PID 7.
        fn new() -> Self {
            Self {
                mount_ids: OWN.into_iter().collect(),
                files: [(APP, file(10, OWN))].into(),
                started_at: [(7, 70)].into(),
            }
        }

        fn path(&self, programs: &ExecutablePaths, executable: &Executable) -> Option<String> {
            let path = programs.path(self, 7, executable).ok()?;
            Some(path.to_str().unwrap().to_owned())
        }
    }

    impl ProcessInfo for Machine {
        fn started_at(&self, pid: u32) -> io::Result<u64> {
            let found = self.started_at.get(&pid).copied();
            found.ok_or_else(|| io::ErrorKind::NotFound.into())
        }
        fn resolve_path(&self, path: &Path, _device: Device) -> io::Result<ResolvedPath> {
            Ok(ResolvedPath {
                mount_ids: self.mount_ids.clone(),
                final_file: self.files.get(path.to_str().unwrap()).copied(),
            })
        }
        fn ids(&self, _pid: u32) -> io::Result<ProcessIds> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn overflow_ids(&self) -> io::Result<OverflowIds> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn executable(&self, _pid: u32) -> io::Result<Executable> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn executable_id(&self, _pid: u32) -> io::Result<FileId> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn open_executable(&self, _pid: u32) -> io::Result<Box<dyn Read + Send>> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn user(&self, _uid: u32) -> io::Result<Option<UserAccount>> {
            Err(io::ErrorKind::Unsupported.into())
        }
        fn group_names(&self, _gids: &[u32]) -> io::Result<BTreeMap<u32, String>> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    const APP: &str = "/usr/bin/app";
    const APP_DELETED: &str = "/usr/bin/app (deleted)";

    #[test]
    fn a_path_counts_where_the_agent_finds_the_same_file_through_whatever_mount() {
        let (machine, programs) = (Machine::new(), ExecutablePaths::default());
        for mount_id in [OWN, OTHER, None] {
            let same = executable(APP, file(10, mount_id));
            assert_eq!(machine.path(&programs, &same).as_deref(), Some(APP));
        }
    }

    #[test]
    fn another_file_that_a_process_sees_at_a_path_has_no_path_and_neither_has_one_that_it_deleted()
    {
        let machine = Machine::new();
        let later = Inode {
            birth_time: Some((2, 0)),
            ..file(10, OTHER).inode
        };
        let reused = FileLocation {
            inode: later,
            ..file(10, OTHER)
        };
        for (path, place) in [
            (APP, file(66, OTHER)),
            (APP, reused),
            ("/opt/app", file(66, OTHER)),
            (APP_DELETED, deleted(66, OTHER)),
            (APP_DELETED, deleted(66, None)),
            // A file can have this literal name.
            (APP_DELETED, file(66, OWN)),
        ] {
            let stranger = executable(path, place);
            let answer = ExecutablePaths::default().path(&machine, 7, &stranger);
            let reason = answer.unwrap_err().to_string();
            assert!(reason.contains("app"), "{path} {place:?}: {reason}");
        }
    }

    #[test]
    fn a_replaced_program_keeps_its_path_if_it_was_started_through_a_mount_of_the_agent() {
        let mut machine = Machine::new();
        let upgraded = executable(APP_DELETED, deleted(9, OWN));
        let path = machine.path(&ExecutablePaths::default(), &upgraded);
        assert_eq!(path.as_deref(), Some(APP));
        // An agent chrooted into a directory of that mount has other paths, none of which crosses the mount's root.
        machine.mount_ids.clear();
        assert_eq!(machine.path(&ExecutablePaths::default(), &upgraded), None);
    }

    #[test]
    fn a_replaced_program_keeps_its_path_for_the_process_that_was_seen_to_run_it_there() {
        let (mut machine, programs) = (Machine::new(), ExecutablePaths::default());
        let before = executable(APP, file(10, OTHER));
        assert!(machine.path(&programs, &before).is_some());
        machine.files.insert(APP, file(11, OWN));
        // A package manager briefly keeps another link to the file.
        for place in [file(10, OTHER), deleted(10, OTHER)] {
            let upgraded = executable(APP_DELETED, place);
            let path = machine.path(&programs, &upgraded);
            assert_eq!(path.as_deref(), Some(APP), "{place:?}");
        }
        let another = executable(APP_DELETED, deleted(12, OTHER));
        assert_eq!(machine.path(&programs, &another), None);
        let elsewhere = executable("/opt/app (deleted)", deleted(10, OTHER));
        assert_eq!(machine.path(&programs, &elsewhere), None);
        // The PID was reused.
        machine.started_at.insert(7, 71);
        let upgraded = executable(APP_DELETED, deleted(10, OTHER));
        assert_eq!(machine.path(&programs, &upgraded), None);
    }

    #[test]
    fn processes_that_are_gone_are_forgotten_and_the_others_are_not() {
        let (mut machine, programs) = (Machine::new(), ExecutablePaths::default());
        let app = executable(APP, file(10, OTHER));
        for pid in (8..).take(3 * SWEEP_THRESHOLD_MIN) {
            machine.started_at.insert(pid, 1);
            programs.path(&machine, pid, &app).unwrap();
            machine.started_at.remove(&pid);
        }
        programs.path(&machine, 7, &app).unwrap();
        assert!(programs.0.lock().processes.len() <= SWEEP_THRESHOLD_MIN);
        machine
            .started_at
            .extend((8..).take(3 * SWEEP_THRESHOLD_MIN).map(|pid| (pid, 1)));
        for pid in (8..).take(3 * SWEEP_THRESHOLD_MIN) {
            programs.path(&machine, pid, &app).unwrap();
        }
        let known = programs.0.lock();
        assert_eq!(known.processes.len(), 3 * SWEEP_THRESHOLD_MIN + 1);
    }
}
