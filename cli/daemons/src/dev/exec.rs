//! `--exec`: runs a command with its environment pointing at the cluster.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use mintmark_client::dev_endpoints::Endpoints;
use mintmark_client::failure::{Exit, Failure};
use mintmark_runtime::disk::Disk;
use mintmark_svid_files::child::{exit_code, is_in_terminal_foreground, spawn_error};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use super::interrupts::Interrupts;
use crate::dev_cluster::layout::DevDirectory;

/// How long the command has to exit after a signal.
const END_GRACE: Duration = Duration::from_secs(10);

/// Runs the command and returns its exit code, or 128 + the signal number if it was killed.
///
/// Ctrl-C is left to the command, which also receives it from the terminal, so that a shell or debugger keeps running.
pub async fn run_command(
    command: &[String],
    layout: &DevDirectory,
    endpoints: &Endpoints,
    interrupts: &mut Interrupts,
    disk: &dyn Disk,
) -> Result<u8, Failure> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(Failure::new("MM-3130", Exit::Usage, "no command to run")
            .with_next_step("write it after --exec --"));
    };
    let mut child = Command::new(program);
    child
        .args(arguments)
        .env("SPIFFE_ENDPOINT_SOCKET", &endpoints.workload_socket)
        .env("MINTMARK_DIR", layout.root())
        // These would take precedence and point at a different cluster.
        .env_remove("MINTMARK_SERVER_SOCKET")
        .env_remove("MINTMARK_AGENT_SOCKET")
        .env("PATH", path_with_this_binary())
        .kill_on_drop(true);
    let mut child = child.spawn().map_err(|e| spawn_error(program, &e, disk))?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status.map_err(|e| spawn_error(program, &e, disk))?,
            signal = interrupts.wait_for_signal() => {
                if signal != Signal::SIGINT || !is_in_terminal_foreground(disk) {
                    return Ok(end(&mut child, signal).await);
                }
            }
        }
    };
    Ok(exit_code(status))
}

/// Returns the exit code that shells report for a process killed by this signal.
pub fn exit_code_of_signal(signal: Signal) -> u8 {
    u8::try_from(signal as i32).unwrap_or(1).saturating_add(128)
}

/// Forwards a signal to the command, and gives it time to exit before the cluster stops.
async fn end(child: &mut Child, signal: Signal) -> u8 {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    if let Some(pid) = pid {
        // The command may already have exited.
        let _ = kill(Pid::from_raw(pid), signal);
    }
    if tokio::time::timeout(END_GRACE, child.wait()).await.is_err() {
        // The child is killed on drop.
        tracing::warn!("the command did not end in time");
    }
    exit_code_of_signal(signal)
}

/// Returns the directory of this binary, unless `mintmark` on `PATH` already resolves to it.
pub fn binary_dir_missing_from_path() -> Option<String> {
    let own = std::env::current_exe().ok()?;
    #[expect(
        clippy::disallowed_methods,
        reason = "the shell's environment is this one"
    )]
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut found = std::env::split_paths(&path).map(|folder| folder.join("mintmark"));
    let first = found.find(|program| program.is_file());
    let is_this = first.and_then(|program| program.canonicalize().ok()) == own.canonicalize().ok();
    let directory = own.parent().filter(|_| !is_this)?;
    Some(directory.display().to_string())
}

/// Returns `PATH` with this binary's directory prepended, so that `mintmark` in scripts resolves to this binary.
fn path_with_this_binary() -> OsString {
    #[expect(
        clippy::disallowed_methods,
        reason = "the command's environment is ours, with additions"
    )]
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = std::env::current_exe()
        .ok()
        .and_then(|exe| exe.parent().map(PathBuf::from));
    let parts = own.into_iter().chain(std::env::split_paths(&path));
    std::env::join_paths(parts).unwrap_or(path)
}
