//! Process hardening and resource limits for daemons that hold keys.
//!
//! Keeps memory out of core dumps and inaccessible to other processes of the same user, and raises the open-file limit.
//! A failure here never stops a daemon. Encrypting or disabling swap is left to the operator.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::platform;

/// Disables core dumps and ptrace by the same user, because the process has private keys in memory. Call this once, as
/// soon as logging is initialized so that failures can be reported.
pub fn disable_dumps_and_ptrace() {
    let done = setrlimit(Resource::RLIMIT_CORE, 0, 0).and_then(|()| platform::deny_debuggers());
    if let Err(error) = done {
        tracing::warn!(%error, "failed to disable memory dumps for this process");
    }
}

/// Limits this process to `memory_bytes` on top of what it has already mapped, and to `cpu_seconds` of CPU time. A
/// child process calls this before it runs untrusted work. On macOS, only CPU time is limited.
///
/// # Errors
/// Fails if a limit cannot be set.
pub fn limit_memory_and_cpu(memory_bytes: u64, cpu_seconds: u64) -> std::io::Result<()> {
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    platform::limit_memory(memory_bytes)?;
    setrlimit(Resource::RLIMIT_CPU, cpu_seconds, cpu_seconds)?;
    Ok(())
}

/// File descriptors reserved for files, connections to other daemons, and probes.
const RESERVED_DESCRIPTORS: u64 = 256;
const RESERVED_DESCRIPTORS_MAX: u64 = 2048;
/// File descriptors per local connection: its socket and a handle on the peer process.
const DESCRIPTORS_PER_CONNECTION: u64 = 2;

/// Raises the open-file limit to the hard limit. Service managers default to 1,024 for the sake of legacy programs.
pub fn raise_open_files_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        let soft = platform::open_files_max(hard).max(soft);
        setrlimit(Resource::RLIMIT_NOFILE, soft, hard)
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the open-file limit");
    }
}

/// Returns the open-file limit, or 0 if it is unavailable.
#[must_use]
pub fn open_files_max() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(limit, _)| limit)
}

/// Returns the maximum number of TCP connections to a server's API under this open-file limit. An eighth of the limit,
/// clamped to a fixed range, is reserved for files and other listeners.
#[must_use]
pub fn tcp_connections_within(open_files: u64) -> usize {
    let reserve = (open_files / 8).clamp(RESERVED_DESCRIPTORS, RESERVED_DESCRIPTORS_MAX);
    let room = usize::try_from(open_files.saturating_sub(reserve));
    room.unwrap_or(usize::MAX).max(1)
}

/// Caps the number of Unix connections to fit the open-file limit, and logs a warning if the number had to be reduced.
#[must_use]
pub fn cap_connections_to_fd_limit(max_connections: usize) -> usize {
    let Ok((limit, _)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return max_connections;
    };
    let room = limit.saturating_sub(RESERVED_DESCRIPTORS) / DESCRIPTORS_PER_CONNECTION;
    let room = usize::try_from(room).unwrap_or(usize::MAX).max(1);
    if room < max_connections {
        tracing::warn!(
            limit,
            wanted = max_connections,
            connections = room,
            "the open-file limit allows fewer connections than configured: raise it (LimitNOFILE= in systemd)"
        );
    }
    max_connections.min(room)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use nix::sys::prctl::get_dumpable;

    use super::*;

    #[test]
    fn nothing_dumps_a_process_that_holds_keys() {
        disable_dumps_and_ptrace();
        assert_eq!(getrlimit(Resource::RLIMIT_CORE).unwrap(), (0, 0));
        assert!(!get_dumpable().unwrap());
    }

    #[test]
    fn a_tcp_listener_may_use_all_descriptors_but_a_reserve() {
        let room = [100, 1_024, 8_000, 20_000].map(tcp_connections_within);
        assert_eq!(room, [1, 768, 7_000, 17_952]);
    }

    #[test]
    fn connections_leave_room_for_files() {
        raise_open_files_limit();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!(soft, hard);
        assert_eq!(open_files_max(), soft);
        assert_eq!(cap_connections_to_fd_limit(1), 1);
        let most = cap_connections_to_fd_limit(usize::MAX);
        assert!((most as u64) < soft, "{most} of {soft}");
    }
}
