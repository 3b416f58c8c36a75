//! `--exec`: runs a command with its environment pointing at the cluster.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use mintmark_runtime::disk::Disk;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use super::endpoints::Endpoints;
use super::interrupts::{Interrupts, is_in_terminal_foreground};
use super::layout::DevDirectory;
use crate::failure::{Exit, Failure};
use crate::shell::quote;

/// How long the command has to exit after a signal.
const END_GRACE: Duration = Duration::from_secs(10);
/// Maximum length of a shebang line that Linux reads.
const SCRIPT_LINE_MAX: u64 = 256;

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

/// Returns a process's exit code, or 128 + the signal number if it was killed.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status
        .code()
        .or_else(|| status.signal().map(|n| n.saturating_add(128)));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Builds the error for a program that failed to start, with advice on how to fix it.
pub fn spawn_error(program: &str, error: &std::io::Error, disk: &dyn Disk) -> Failure {
    Failure::new("MM-3131", Exit::Usage, format!("cannot run `{program}`"))
        .with_cause(error)
        .with_next_step(advice(program, error.kind(), disk))
}

fn advice(program: &str, kind: std::io::ErrorKind, disk: &dyn Disk) -> String {
    use std::io::ErrorKind::{NotFound, PermissionDenied};
    let has_path = program.contains('/');
    if has_path
        && kind != PermissionDenied
        && let Some(fault) = script_fault(program, disk)
    {
        return fault;
    }
    match (kind, has_path) {
        (NotFound, _) if program.contains(' ') => {
            format!("write the command without quotation marks around it: {program}")
        }
        (PermissionDenied, true) => format!("chmod +x {}", quote(program)),
        (NotFound, true) => {
            "check the path. If it is right, the first line of the script names a program that is not there"
                .to_owned()
        }
        (NotFound | PermissionDenied, false) => {
            format!("install it, or write its path, such as ./{program}")
        }
        _ => "if it is a script, let it begin with a line such as #!/bin/sh".to_owned(),
    }
}

/// Diagnoses a shebang line that looks correct in an editor but that Linux rejects.
fn script_fault(program: &str, disk: &dyn Disk) -> Option<String> {
    let start = disk
        .read_from(Path::new(program), 0, SCRIPT_LINE_MAX)
        .ok()?;
    if [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"]
        .iter()
        .any(|mark| start.starts_with(mark))
    {
        let what = "the script begins with a byte order mark: save it as UTF-8 without one (BOM)";
        return Some(what.to_owned());
    }
    let line = start.split(|byte| *byte == b'\n').next()?;
    (line.starts_with(b"#!") && line.ends_with(b"\r")).then(|| {
        let program = quote(program);
        format!("the script has Windows line ends: sed -i 's/\\r$//' {program}")
    })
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

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::OsDisk;

    use super::*;

    #[test]
    fn a_command_that_cannot_be_run_gets_the_advice_that_makes_it_run() {
        use std::io::ErrorKind::{ExecutableFileBusy, NotFound, PermissionDenied};
        for (program, kind, says) in [
            (
                "./run-tests.sh",
                PermissionDenied,
                "chmod +x ./run-tests.sh",
            ),
            ("run-tests.sh", NotFound, "./run-tests.sh"),
            ("./run-tests.sh", NotFound, "check the path"),
            ("./run-tests.sh", ExecutableFileBusy, "#!/bin/sh"),
            ("make test", NotFound, "around it: make test"),
        ] {
            let advice = advice(program, kind, &OsDisk);
            assert!(advice.contains(says), "{advice}");
        }
    }

    #[test]
    fn a_script_as_windows_saves_it_is_told_from_one_without_interpreter() {
        let folder = tempfile::tempdir().unwrap();
        let script = folder.path().join("run.sh");
        for (text, says) in [
            ("#!/bin/sh\r\ntrue\r\n", "Windows line ends: sed -i"),
            ("\u{feff}#!/bin/sh\ntrue\n", "byte order mark"),
            ("#!/no/such\ntrue\n", "check the path"),
        ] {
            OsDisk
                .write_atomic(&script, text.as_bytes(), 0o700)
                .unwrap();
            let kind = std::io::ErrorKind::NotFound;
            let advice = advice(script.to_str().unwrap(), kind, &OsDisk);
            assert!(advice.contains(says), "{advice}");
        }
    }
}
