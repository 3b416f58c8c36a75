//! The macOS implementation of [`super`]. Each item is documented in `linux.rs`.

use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::socket::{Backlog, getsockopt, sockopt};
use nix::time::ClockId;

/// The program that opens a URL in the user's browser.
pub const URL_OPENER: &str = "/usr/bin/open";
/// `sun_path` has 104 bytes, including the terminating NUL.
pub(crate) const SOCKET_PATH_LEN_MAX: usize = 103;
pub(crate) const LISTEN_BACKLOG_MAX: Backlog = Backlog::MAXCONN;
/// The clock behind `Instant`.
pub(crate) const AWAKE_CLOCK: ClockId = ClockId::from_raw(libc::CLOCK_UPTIME_RAW);
/// Unlike on Linux, the monotonic clocks continue during sleep.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::from_raw(libc::CLOCK_MONOTONIC_RAW);

pub(crate) fn host_name(_read: impl FnOnce(&Path) -> io::Result<Vec<u8>>) -> Option<String> {
    nix::unistd::gethostname().ok()?.into_string().ok()
}

pub(crate) fn watch_file(_path: &Path) -> io::Result<OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The hard limit is usually infinite, but setrlimit(2) may refuse a soft limit above `OPEN_MAX`.
pub(crate) fn open_files_max(hard: u64) -> u64 {
    hard.min(10_240)
}

/// macOS already requires an administrator's authorization to attach a debugger.
pub(crate) fn deny_debuggers() -> nix::Result<()> {
    Ok(())
}

/// Does nothing on macOS. Choosing a usable `RLIMIT_DATA` requires the size of the existing mappings, which is not
/// available through any safe API.
pub(crate) fn limit_memory(_bytes: u64) -> nix::Result<()> {
    Ok(())
}

pub(crate) fn evict_cached_pages(_file: &File) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

/// Unsupported, because macOS has no `O_PATH` and cannot resolve paths through a descriptor in `/dev/fd`.
pub(crate) fn pin_file(_path: &Path, _flags: OFlag) -> io::Result<(File, PathBuf)> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn peer_credentials(socket: BorrowedFd<'_>) -> nix::Result<(i32, u32, u32)> {
    let (uid, gid) = nix::unistd::getpeereid(socket)?;
    let pid = getsockopt(&socket, sockopt::LocalPeerPid)?;
    Ok((pid, uid.as_raw(), gid.as_raw()))
}

/// macOS has neither pidfds nor `/proc`, so peers are never considered alive.
pub(crate) fn peer_pidfd(_socket: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    Err(Errno::ENOPROTOOPT)
}

pub(crate) fn is_all_acknowledged(_socket: &OwnedFd) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) const fn is_mount_point(_path: &Path) -> Option<bool> {
    None
}
