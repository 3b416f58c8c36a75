//! Runs a child command and forwards signals to it.
//!
//! The child receives each signal exactly once, whether it comes from the terminal or a job runner. Its exit code
//! becomes the exit code of this process.

use std::future::poll_fn;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::task::Poll;

use mintmark_client::failure::{Exit, Failure};
use mintmark_client::shell::quote;
use mintmark_runtime::disk::Disk;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// Maximum length of a shebang line that Linux reads.
const SCRIPT_LINE_MAX: u64 = 256;

/// Signals to forward, and whether a terminal already sends each to the whole foreground process group.
const FORWARDED_SIGNALS: [(Signal, SignalKind, bool); 7] = [
    (Signal::SIGINT, SignalKind::interrupt(), true),
    (Signal::SIGQUIT, SignalKind::quit(), true),
    (Signal::SIGWINCH, SignalKind::window_change(), true),
    (Signal::SIGTERM, SignalKind::terminate(), false),
    (Signal::SIGHUP, SignalKind::hangup(), false),
    (Signal::SIGUSR1, SignalKind::user_defined1(), false),
    (Signal::SIGUSR2, SignalKind::user_defined2(), false),
];

/// Runs the command and returns its exit code, or 128 + the signal number if it was killed.
pub(crate) async fn run_child(
    mut command: Command,
    program: &str,
    disk: &dyn Disk,
) -> Result<u8, Failure> {
    // Listen before spawning, so that no signal is lost before the first wait.
    let heard = FORWARDED_SIGNALS.iter();
    let mut heard: Vec<_> = heard
        .filter_map(|(name, kind, is_of_terminal)| {
            Some((*name, signal(*kind).ok()?, *is_of_terminal))
        })
        .collect();
    let mut child = command
        .spawn()
        .map_err(|e| spawn_error(program, &e, disk))?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    let status = loop {
        let next = poll_fn(|context| {
            let mut all = heard.iter_mut();
            let found = all.find_map(|(name, stream, is_of_terminal)| {
                let is_there = stream.poll_recv(context).is_ready();
                is_there.then_some((*name, *is_of_terminal))
            });
            found.map_or(Poll::Pending, Poll::Ready)
        });
        tokio::select! {
            status = child.wait() => break status.map_err(|e| spawn_error(program, &e, disk))?,
            (name, is_of_terminal) = next => {
                let is_told = is_of_terminal && is_in_terminal_foreground(disk);
                if let Some(pid) = pid.filter(|_| !is_told) {
                    // The command may already have exited.
                    let _ = kill(Pid::from_raw(pid), name);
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
        _ => "if it is a script, start it with a line such as #!/bin/sh".to_owned(),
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

/// Returns true if the terminal sends Ctrl-C to this process and its children.
#[cfg(target_os = "linux")]
pub fn is_in_terminal_foreground(disk: &dyn Disk) -> bool {
    let stat = disk.read(Path::new("/proc/self/stat"));
    in_foreground(&String::from_utf8_lossy(&stat.unwrap_or_default()))
}

/// Returns true if the terminal sends Ctrl-C to this process and its children.
#[cfg(not(target_os = "linux"))]
#[expect(
    clippy::disallowed_methods,
    reason = "the terminal is not a file of the host"
)]
pub fn is_in_terminal_foreground(_disk: &dyn Disk) -> bool {
    use nix::unistd::{getpgrp, tcgetpgrp};

    std::fs::File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

/// Returns true if `/proc/self/stat` shows a process in its terminal's foreground group (proc_pid_stat(5)).
#[cfg(target_os = "linux")]
fn in_foreground(stat: &str) -> bool {
    // The command name is in parentheses and may itself contain parentheses.
    let Some((_, fields)) = stat.rsplit_once(')') else {
        return false;
    };
    let mut fields = fields.split_whitespace().skip(2);
    let (group, foreground) = (fields.next(), fields.nth(2));
    group.is_some() && group == foreground
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::OsDisk;

    use super::*;

    #[tokio::test]
    async fn the_exit_code_and_the_end_by_a_signal_are_the_commands() {
        for (line, code) in [("exit 7", 7), ("kill -TERM $$", 143)] {
            let mut command = Command::new("sh");
            command.args(["-c", line]);
            let ended = run_child(command, "sh", &OsDisk).await;
            assert_eq!(ended.unwrap(), code, "{line}");
        }
        let missing = run_child(Command::new("./no-such"), "./no-such", &OsDisk).await;
        assert!(missing.unwrap_err().to_string().contains("MM-3131"));
    }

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

    #[cfg(target_os = "linux")]
    #[test]
    fn a_process_is_in_the_foreground_when_its_group_is_the_terminals() {
        let of = |group: i32, foreground: i32| {
            format!("4711 (a (b) c) S 1 {group} 4700 34816 {foreground} 4194304 99 0")
        };
        assert!(in_foreground(&of(4711, 4711)));
        assert!(!in_foreground(&of(4711, 4700)));
        // Without a terminal.
        assert!(!in_foreground(&of(4711, -1)));
        assert!(!in_foreground(""));
        assert!(!in_foreground("4711 (sh)"));
    }
}
