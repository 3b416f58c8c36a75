//! Identifies the process at the other end of a Unix socket.
//!
//! The UID, GID and PID are recorded by the kernel when the peer connects. PIDs can be reused, so a PID is never
//! trusted on its own. [`UnixPeer::is_alive`] always refers to the original process, including for peers created with
//! [`UnixPeer::from_pid`]. When reading selectors from `/proc`, call [`UnixPeer::is_alive`] both before and after the
//! read.

use std::fmt;
use std::io;
use std::io::Read as _;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;

use crate::platform;

/// Checks whether a specific process is still running.
pub trait ProcessLiveness: Send + Sync + fmt::Debug {
    /// Returns false once the process has exited, whether or not it has been reaped. Also returns false if its state
    /// cannot be determined.
    fn is_alive(&self) -> bool;
}

/// A local process that is connected to a Unix socket.
#[derive(Clone)]
pub struct UnixPeer {
    /// The PID in this process's PID namespace, or `None` if the peer is not visible from it.
    pub pid: Option<u32>,
    /// The effective user ID at connect time.
    pub uid: u32,
    /// The effective group ID at connect time.
    pub gid: u32,
    /// For a per-pod socket, the UID of the pod. Set by the per-pod socket listener.
    pub socket_pod_uid: Option<Arc<str>>,
    /// The UID of the pod whose quotas apply instead of the user's. It grants no identity.
    pub quota_pod_uid: Option<Arc<str>>,
    liveness: Arc<dyn ProcessLiveness>,
}

impl UnixPeer {
    /// Creates a peer with the given credentials. Simulators and tests supply their own [`ProcessLiveness`].
    #[must_use]
    pub fn new(pid: Option<u32>, uid: u32, gid: u32, liveness: Arc<dyn ProcessLiveness>) -> Self {
        Self {
            pid,
            uid,
            gid,
            socket_pod_uid: None,
            quota_pod_uid: None,
            liveness,
        }
    }

    /// Names the pod or user whose limits apply. Unrelated pods often share a user ID, and one pod can use many.
    #[must_use]
    pub fn quota_key(&self) -> String {
        match &self.quota_pod_uid {
            Some(pod) => format!("pod {pod}"),
            None => format!("uid {}", self.uid),
        }
    }

    /// Pins a process that is referenced by PID, as if it had just connected.
    ///
    /// # Errors
    /// `NotFound` if no running process has this PID.
    pub fn from_pid(pid: u32) -> io::Result<Self> {
        let not_found = || io::Error::from(io::ErrorKind::NotFound);
        let entry = ProcEntry::open(pid)?;
        let status = entry.status().ok_or_else(not_found)?;
        // Threads have `/proc` directories too, and can exit before their process.
        let is_process = status.number("Tgid", 0) == Some(pid);
        let ids = status.number("Uid", 1).zip(status.number("Gid", 1));
        let (uid, gid) = ids
            .filter(|_| is_process && entry.is_alive())
            .ok_or_else(not_found)?;
        Ok(Self::new(Some(pid), uid, gid, Arc::new(entry)))
    }

    /// Returns true if the peer is in the same PID namespace as this process's `/proc`, rather than a nested one, so
    /// that both see the same PIDs. Returns false if this cannot be determined.
    #[must_use]
    pub fn shares_pid_namespace(&self) -> bool {
        let entry = self.pid.and_then(|pid| ProcEntry::open(pid).ok());
        let status = entry.and_then(|entry| entry.status());
        // `NSpid` lists the PID in each namespace, starting with the current namespace. The line is absent if
        // namespaces are not supported.
        status.is_some_and(|status| status.number("NSpid", 1).is_none()) && self.is_alive()
    }

    /// Returns true while the original process is running. Check this before *and after* using [`UnixPeer::pid`] for a
    /// lookup, because the kernel also returns a pidfd for a dead peer.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.liveness.is_alive()
    }
}

impl fmt::Debug for UnixPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer")
            .field("pid", &self.pid)
            .field("uid", &self.uid)
            .field("gid", &self.gid)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for UnixPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            Some(pid) => write!(f, "pid {pid} uid {}", self.uid),
            None => write!(f, "uid {}", self.uid),
        }
    }
}

/// Returns the credentials and liveness handle of the process that connected `socket`.
pub(crate) fn peer_of_socket(socket: &impl AsFd) -> io::Result<UnixPeer> {
    let (pid, uid, gid) = platform::peer_credentials(socket.as_fd())?;
    let pid = u32::try_from(pid).ok().filter(|pid| *pid != 0);
    let liveness: Arc<dyn ProcessLiveness> = match platform::peer_pidfd(socket.as_fd()) {
        Ok(pidfd) => Arc::new(Pidfd(pidfd)),
        // Some kernels do not return a pidfd for a peer that has already been reaped.
        Err(Errno::ESRCH | Errno::EINVAL | Errno::ENODATA) => Arc::new(ExitedProcess),
        // Kernels older than Linux 6.5.
        Err(Errno::ENOPROTOOPT | Errno::EOPNOTSUPP) => match pid.map(ProcEntry::open) {
            Some(Ok(entry)) => Arc::new(entry),
            // With `hidepid`, the user ID still authenticates an operator, but the process cannot be attested.
            Some(Err(error))
                if !matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
                ) =>
            {
                return Err(error);
            }
            _ => Arc::new(ExitedProcess),
        },
        Err(error) => return Err(error.into()),
    };
    Ok(UnixPeer::new(pid, uid, gid, liveness))
}

/// A pidfd for the peer (Linux 6.5 and later).
#[derive(Debug)]
struct Pidfd(OwnedFd);

impl ProcessLiveness for Pidfd {
    fn is_alive(&self) -> bool {
        // A pidfd becomes readable when its process exits, before it is reaped.
        let mut interest = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        matches!(poll(&mut interest, PollTimeout::ZERO), Ok(0))
    }
}

/// A peer that exited before it could be pinned.
#[derive(Debug)]
struct ExitedProcess;

impl ProcessLiveness for ExitedProcess {
    fn is_alive(&self) -> bool {
        false
    }
}

/// An open `/proc/<pid>` directory. Like a pidfd, it stays bound to its process, and returns `ESRCH` once the process
/// is reaped, even if the PID is reused. The start time is also stored, so that later checks can detect a different
/// process.
#[derive(Debug)]
struct ProcEntry {
    folder: OwnedFd,
    start_time: u64,
}

impl ProcEntry {
    fn open(pid: u32) -> io::Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let folder = open(format!("/proc/{pid}").as_str(), flags, Mode::empty())?;
        let (_, start_time) = state_and_start_time(&folder)
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        Ok(Self { folder, start_time })
    }

    fn status(&self) -> Option<ProcessStatus> {
        read_file(&self.folder, "status", STATUS_LEN_MAX).map(ProcessStatus)
    }
}

/// The text of `/proc/<pid>/status`, proc_pid_status(5).
struct ProcessStatus(String);

impl ProcessStatus {
    /// Parses a number from one line. The process controls its own name, but the kernel escapes any newlines in it.
    fn number(&self, key: &str, column: usize) -> Option<u32> {
        let mut lines = self.0.lines();
        let line = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
        line.split_ascii_whitespace().nth(column)?.parse().ok()
    }
}

impl ProcessLiveness for ProcEntry {
    fn is_alive(&self) -> bool {
        state_and_start_time(&self.folder)
            .is_some_and(|(state, start)| !matches!(state, 'Z' | 'X') && start == self.start_time)
    }
}

fn state_and_start_time(folder: &OwnedFd) -> Option<(char, u64)> {
    parse_stat(&read_file(folder, "stat", STAT_LEN_MAX)?)
}

fn read_file(folder: &OwnedFd, name: &str, len_max: u64) -> Option<String> {
    let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    let file = openat(folder, name, flags, Mode::empty()).ok()?;
    let mut content = Vec::new();
    std::fs::File::from(file)
        .take(len_max)
        .read_to_end(&mut content)
        .ok()?;
    // A command name may contain arbitrary bytes.
    Some(String::from_utf8_lossy(&content).into_owned())
}

/// Read limit for `stat`, which is one line of about 50 numbers and a 15-byte name.
const STAT_LEN_MAX: u64 = 4096;
/// Read limit for `status`. A process may be in 65,536 groups, each with up to 10 digits.
const STATUS_LEN_MAX: u64 = 1024 * 1024;

/// Parses the state and start time, fields 3 and 22 of `/proc/<pid>/stat` (proc(5)). The command in field 2 may itself
/// contain spaces and parentheses, so parsing starts after the last `)`.
#[must_use]
pub fn parse_stat(text: &str) -> Option<(char, u64)> {
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let start_time = fields.nth(18)?.parse().ok()?;
    Some((state, start_time))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]
    use super::*;

    #[test]
    fn stat_is_read_past_a_hostile_command_name() {
        let text = "7 (a) Z 1 (b) S 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 98765 1 2";
        assert_eq!(parse_stat(text), Some(('S', 98765)));
        for bad in [
            "",
            "7 (a",
            "7 (a) S 1 2",
            "7 (a) S 1 7 7 0 -1 4 1 0 0 0 0 0 0 0 20 0 1 0 x",
        ] {
            assert_eq!(parse_stat(bad), None, "{bad}");
        }
    }

    /// Checks a liveness handle while the child is running, killed but not reaped, and reaped.
    fn dies(liveness: &dyn ProcessLiveness, child: &mut std::process::Child) {
        assert!(liveness.is_alive());
        child.kill().unwrap();
        nix::sys::wait::waitid(
            nix::sys::wait::Id::Pid(nix::unistd::Pid::from_raw(child.id().cast_signed())),
            nix::sys::wait::WaitPidFlag::WEXITED | nix::sys::wait::WaitPidFlag::WNOWAIT,
        )
        .unwrap();
        assert!(!liveness.is_alive(), "a zombie is not alive");
        child.wait().unwrap();
        assert!(!liveness.is_alive());
    }

    fn child() -> std::process::Child {
        std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap()
    }

    #[test]
    fn a_proc_entry_notices_death_before_and_after_reaping() {
        let mut child = child();
        let entry = ProcEntry::open(child.id()).unwrap();
        dies(&entry, &mut child);
        assert_eq!(
            ProcEntry::open(child.id()).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn a_process_that_is_named_is_held_until_it_ends() {
        let mut child = child();
        let held = UnixPeer::from_pid(child.id()).unwrap();
        assert_eq!(held.pid, Some(child.id()));
        assert_eq!(held.uid, nix::unistd::geteuid().as_raw());
        assert_eq!(held.gid, nix::unistd::getegid().as_raw());
        assert!(held.shares_pid_namespace());
        dies(&*held.liveness, &mut child);
        assert!(!held.is_alive() && !held.shares_pid_namespace());
        let error = UnixPeer::from_pid(child.id()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_thread_is_no_process() {
        let (tell, told) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            tell.send(nix::unistd::gettid()).unwrap();
            let _ = ended.recv();
        });
        let thread_id = told.recv().unwrap().as_raw().cast_unsigned();
        let error = UnixPeer::from_pid(thread_id).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        drop(end);
        thread.join().unwrap();
    }

    #[test]
    fn the_peer_of_a_socket_pair_is_this_process() {
        let (a, _b) = std::os::unix::net::UnixStream::pair().unwrap();
        let peer = peer_of_socket(&a).unwrap();
        assert_eq!(peer.pid, Some(std::process::id()));
        assert_eq!(peer.uid, nix::unistd::getuid().as_raw());
        assert_eq!(peer.gid, nix::unistd::getgid().as_raw());
        assert!(peer.is_alive());
    }
}
