//! Signals the process that a PID file names, unless the file is stale or cannot be trusted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::disk::Disk;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};

use super::{COMMAND_TIMEOUT, ReloadHistory};

/// Maximum size of a PID file in bytes. PostgreSQL's PID file is about 100 bytes.
const PID_FILE_MAX: u64 = 4 * 1024;
/// How much older than its process a PID file may appear, because of coarse timestamps and clock corrections.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);
/// The unit of times in `/proc`, on all supported architectures.
const MILLIS_PER_TICK: u64 = 10;

/// The reason why no process can be notified, and a suggested next step.
type ReloadObstacle = (String, &'static str);

const CHECK_RUNNING_HINT: &str = "check that the process is running and writes this file";
const ALTERNATIVES_HINT: &str =
    "use --reload or --on-renew (`reload` or `on_renew` in a file) instead of a signal";
const STALE_HINT: &str = "start the service. If this process is the service, the clock was set forward: `touch` the file";
const NAMESPACE_HINT: &str =
    "share the service's PID namespace: in a pod, set shareProcessNamespace: true";
const SAME_USER_HINT: &str = "run this command as the service's user, or with CAP_KILL";

/// A process, as distinct from a later one with the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    pid: Pid,
    /// Time since boot, or `None` without `/proc`.
    started: Option<Duration>,
}

pub(super) async fn send_signal(
    signal: Signal,
    pid_file: &Path,
    history: &ReloadHistory,
    context: &Context,
) -> Result<(), ReloadObstacle> {
    let shown = pid_file.display();
    let (disk, path) = (Arc::clone(&context.host.disk), pid_file.to_owned());
    // Another user's file may be on a file system that hangs.
    let found = context.host.disk.run(move || process_of(&*disk, &path));
    let (process, written_at) = tokio::time::timeout(COMMAND_TIMEOUT, found)
        .await
        .map_err(|_| (format!("cannot read {shown}"), CHECK_RUNNING_HINT))?
        .map_err(|error| (error.to_string(), CHECK_RUNNING_HINT))??;
    let pid = process.pid;
    if let Some(age) = process.started.and_then(|at| uptime()?.checked_sub(at)) {
        let is_stale = written_at
            .is_some_and(|at| context.now().since(at) > age.saturating_add(CLOCK_TOLERANCE));
        if is_stale && history.verified_process.get() != Some(process) {
            let why = format!("{shown} is stale: process {pid} started after it was written");
            return Err((why, STALE_HINT));
        }
        history.verified_process.set(Some(process));
        // The service has loaded these files at its start, and may not have a signal handler yet.
        if history
            .first_files_at
            .get()
            .is_some_and(|at| at.elapsed() > age)
        {
            return Ok(());
        }
    }
    kill(pid, signal).map_err(|error| match error {
        Errno::EPERM => (format!("{pid}: {error}"), SAME_USER_HINT),
        _ => (format!("{pid}: {error}"), CHECK_RUNNING_HINT),
    })
}

/// Returns the process that a file names, and when the file was written. Since root can signal any process, a PID file
/// is trusted under root only if the users who control it could signal that process themselves.
fn process_of(
    disk: &dyn Disk,
    pid_file: &Path,
) -> Result<(Process, Option<Timestamp>), ReloadObstacle> {
    let shown = pid_file.display();
    let folder = pid_file.parent().unwrap_or(Path::new("/"));
    let is_root = Uid::effective().is_root();
    let is_foreign = |folder: &Path| is_root && disk.find_insecure_folder(folder).is_some();
    let file = disk.read_untrusted_file(pid_file, PID_FILE_MAX, !is_foreign(folder));
    let file =
        file.map_err(|error| (format!("cannot read {shown}: {error}"), CHECK_RUNNING_HINT))?;
    let text = String::from_utf8_lossy(&file.content);
    // PostgreSQL's PID file has additional lines.
    let first = text.trim_start().lines().next().unwrap_or_default();
    // 0 and negative IDs address process groups.
    let pid = first.trim().parse().ok().filter(|pid: &i32| *pid > 0);
    let pid = pid.ok_or_else(|| {
        (
            format!("{shown} does not contain a process ID"),
            CHECK_RUNNING_HINT,
        )
    })?;
    if pid == 1 {
        return Err((
            format!("{shown} names process 1, which is this namespace's init"),
            NAMESPACE_HINT,
        ));
    }
    let process = Process {
        pid: Pid::from_raw(pid),
        started: start_time(disk, pid),
    };
    let written_at = file.modified_unix_secs.map(Timestamp::from_unix_secs);
    if !is_root {
        return Ok((process, written_at));
    }
    if file.owner_uid != 0 {
        if !cfg!(target_os = "linux") {
            let why = format!(
                "{shown} does not belong to root, and the owner of a process can be verified only on Linux"
            );
            return Err((why, ALTERNATIVES_HINT));
        }
        let users = users_of(disk, pid)
            .ok_or_else(|| (format!("there is no process {pid}"), CHECK_RUNNING_HINT))?;
        if !users.contains(&file.owner_uid) {
            let owner = file.owner_uid;
            let why = format!(
                "{shown} belongs to user {owner}, but process {pid} belongs to another user"
            );
            return Err((why, ALTERNATIVES_HINT));
        }
    } else if folder.parent().is_some_and(is_foreign) {
        // Another user could redirect the path to a root-owned file with the same name.
        return Err((
            format!("other users can redirect the path to {shown}"),
            ALTERNATIVES_HINT,
        ));
    }
    Ok((process, written_at))
}

/// Returns the users who may signal a process: its real and saved user IDs.
fn users_of(disk: &dyn Disk, pid: i32) -> Option<[u32; 2]> {
    let status = disk.read(Path::new(&format!("/proc/{pid}/status"))).ok()?;
    let status = String::from_utf8_lossy(&status);
    let users = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    let mut users = users.split_whitespace().map(str::parse);
    let real = users.next()?.ok()?;
    let saved = users.nth(1)?.ok()?;
    Some([real, saved])
}

/// Returns when a process started, as time since boot.
fn start_time(disk: &dyn Disk, pid: i32) -> Option<Duration> {
    let stat = disk.read(Path::new(&format!("/proc/{pid}/stat"))).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The start time is field 22. Field 2 is a name in parentheses, which may contain any character.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    Some(Duration::from_millis(
        ticks.parse::<u64>().ok()?.saturating_mul(MILLIS_PER_TICK),
    ))
}

/// Returns the time since boot. `/proc/uptime` may count from the start of a container instead.
fn uptime() -> Option<Duration> {
    #[cfg(target_os = "linux")]
    let clock = nix::time::ClockId::CLOCK_BOOTTIME;
    #[cfg(not(target_os = "linux"))]
    let clock = nix::time::ClockId::CLOCK_MONOTONIC;
    nix::time::clock_gettime(clock).ok().map(Duration::from)
}
