//! The Linux implementation of [`super`].

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, getsockopt, socket, sockopt};
use nix::time::ClockId;
use nix::unistd::getpid;
use rustix::fs::inotify;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// The program that opens a URL in the user's browser.
pub const URL_OPENER: &str = "xdg-open";
/// `sun_path` has 108 bytes, including the terminating NUL.
pub(crate) const SOCKET_PATH_LEN_MAX: usize = 107;
pub(crate) const LISTEN_BACKLOG_MAX: Backlog = Backlog::MAXALLOWABLE;
/// Time since boot, excluding suspend.
pub(crate) const AWAKE_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
/// Time since boot, including suspend.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;

/// Returns `None` before Linux 5.8.
pub(crate) fn is_mount_point(path: &Path) -> Option<bool> {
    let file = statx(CWD, path, AtFlags::empty(), StatxFlags::empty()).ok()?;
    let has_flag = |flags: StatxAttributes| flags.contains(StatxAttributes::MOUNT_ROOT);
    has_flag(file.stx_attributes_mask).then(|| has_flag(file.stx_attributes))
}

/// Returns the host name. It is read from a file, so that each simulated host can have its own name.
pub(crate) fn host_name(read: impl FnOnce(&Path) -> io::Result<Vec<u8>>) -> Option<String> {
    String::from_utf8(read(Path::new("/proc/sys/kernel/hostname")).ok()?).ok()
}

/// Returns a non-blocking descriptor that becomes readable when a file is unlinked, or when it or its directory is
/// moved or changes its permissions.
pub(crate) fn watch_file(path: &Path) -> io::Result<OwnedFd> {
    let watcher = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
    // A bound socket keeps its inode alive, so unlinking it only changes the link count.
    let events = inotify::WatchFlags::ATTRIB | inotify::WatchFlags::MOVE_SELF;
    for watched in path.ancestors().take(2) {
        inotify::add_watch(&watcher, watched, events)?;
    }
    Ok(watcher)
}

/// Returns the highest soft limit of open files that can be set under this hard limit.
pub(crate) fn open_files_max(hard: u64) -> u64 {
    hard
}

/// Prevents other processes of the same user from reading this process's memory.
pub(crate) fn deny_debuggers() -> nix::Result<()> {
    nix::sys::prctl::set_dumpable(false)
}

/// Limits this process to `bytes` on top of what it has already mapped.
pub(crate) fn limit_memory(bytes: u64) -> nix::Result<()> {
    // The limit counts all mappings, used or not, including the allocator's reserve and a stack per processor.
    let data_max = mapped_data_bytes().unwrap_or(0).saturating_add(bytes);
    setrlimit(Resource::RLIMIT_DATA, data_max, data_max)
}

/// Returns the value that the kernel checks against `RLIMIT_DATA`.
#[expect(
    clippy::disallowed_methods,
    reason = "the limit applies to the real process, not to a simulated host"
)]
fn mapped_data_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, after) = status.split_once("VmData:")?;
    let kibibytes: u64 = after.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Evicts a file's clean pages from the page cache.
pub(crate) fn evict_cached_pages(file: &File) -> nix::Result<()> {
    posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
}

/// Opens a file without following a symbolic link. Returns the handle, and a short path that resolves to this same file
/// for as long as the handle is open.
pub(crate) fn pin_file(path: &Path, flags: OFlag) -> io::Result<(File, PathBuf)> {
    let flags = flags | OFlag::O_PATH | OFlag::O_NOFOLLOW;
    let mut options = OpenOptions::new();
    let file = options.read(true).custom_flags(flags.bits()).open(path)?;
    let pinned = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    Ok((file, pinned))
}

/// Returns the PID, UID and GID of the process that connected a Unix socket. The PID is 0 if it is unknown.
pub(crate) fn peer_credentials(socket: BorrowedFd<'_>) -> nix::Result<(i32, u32, u32)> {
    let peer = getsockopt(&socket, sockopt::PeerCredentials)?;
    let is_unknown = peer.pid() == getpid().as_raw() && invents_peers()?;
    let pid = if is_unknown { 0 } else { peer.pid() };
    Ok((pid, peer.uid(), peer.gid()))
}

/// Returns true if even an unconnected socket has a peer. Older versions of gVisor report the asking process for every
/// socket, which would give each workload the agent's own selectors.
fn invents_peers() -> nix::Result<bool> {
    let unconnected = socket(
        AddressFamily::Unix,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    Ok(getsockopt(&unconnected, sockopt::PeerCredentials)?.pid() != 0)
}

/// Returns a pidfd for the process that connected a Unix socket.
pub(crate) fn peer_pidfd(socket: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    getsockopt(&socket, sockopt::PeerPidfd)
}

/// Returns true if the peer of a TCP connection has acknowledged every segment.
pub(crate) fn is_all_acknowledged(socket: &OwnedFd) -> io::Result<bool> {
    Ok(getsockopt(socket, tcp::TcpInfo)?.unacknowledged == 0)
}

/// The macro declares a public type, so wrap it in a module to keep it out of the crate's public API.
mod tcp {
    use nix::{getsockopt_impl, libc, sockopt_impl};

    /// The start of `struct tcp_info`. The structure grows with the kernel, and `nix` panics unless the kernel fills
    /// the whole buffer, so request no more than the fields up to the one that we read.
    #[repr(C)]
    #[derive(Clone, Copy, Debug)]
    pub struct TcpInfoPrefix {
        _earlier_fields: [u8; std::mem::offset_of!(libc::tcp_info, tcpi_unacked)],
        pub unacknowledged: u32,
    }

    sockopt_impl!(
        /// The kernel's statistics for a TCP connection.
        TcpInfo,
        GetOnly,
        libc::IPPROTO_TCP,
        libc::TCP_INFO,
        TcpInfoPrefix
    );
}
