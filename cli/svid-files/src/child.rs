//! Runs the child command for `run`, `exchange` and `dev --exec` as if it had been started directly.
//!
//! The command stays in this process's group, so that pipelines, terminals and group signals work as usual. This
//! process forwards signals that did not also reach the command, stops when the command stops, and exits with the
//! command's status.

mod inherited;
mod signals;
mod start_failure;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::hardening::disable_dumps_and_ptrace;
use nix::libc::{self, c_int};
use nix::unistd::{Pid, dup2_stdin, dup2_stdout, getpgrp, tcgetpgrp, tcsetpgrp};

pub use self::inherited::was_ignored;
use self::signals::{CaughtSignals, raise_default};

/// The outcome of a wrapped command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Outcome {
    Exited(u8),
    Killed(c_int),
}

impl Outcome {
    /// Returns the exit code, or terminates this process with the signal that killed the command. Must be called after
    /// all cleanup.
    ///
    /// Exiting with 128 + n is not equivalent: a shell breaks out of a loop only if Ctrl-C killed the job, and systemd
    /// treats termination by `SIGTERM` as a clean stop. That exit code is used only as a fallback for PID 1, which
    /// cannot kill itself.
    pub fn finish(self) -> u8 {
        match self {
            Self::Exited(code) => code,
            Self::Killed(signal) => {
                // A core dump would contain secrets, and could overwrite the command's own core dump.
                disable_dumps_and_ptrace();
                raise_default(signal);
                u8::try_from(signal.saturating_add(128)).unwrap_or(u8::MAX)
            }
        }
    }
}

/// Builds a command from a program and its arguments.
pub fn command(words: &[OsString]) -> Result<Command, Failure> {
    let Some((program, arguments)) = words.split_first() else {
        // Clap already rejects a missing command.
        return Err(Failure::new(code::NO_COMMAND, "no command to run"));
    };
    let mut command = Command::new(program);
    command.args(arguments);
    inherited::pass_on(&mut command);
    Ok(command)
}

/// Replaces this process with the command. Returns only if the command cannot be started.
pub fn exec(mut command: Command, disk: &dyn Disk) -> Outcome {
    let error = command.exec();
    Outcome::Exited(start_failure::report(command.get_program(), &error, disk))
}

/// Runs this command line again as a child, and acts as its init process.
///
/// The kernel does not deliver signals to PID 1 unless it handles them, and makes it the parent of all orphans. Reaping
/// those in the working process would steal the exit statuses of its own children.
pub async fn supervise_self(disk: &dyn Disk) -> Result<u8, Failure> {
    let mut supervisor = Supervisor::new()?;
    let mut words: Vec<_> = std::env::args_os().collect();
    if let (Some(program), Ok(path)) = (words.first_mut(), std::env::current_exe()) {
        *program = path.into();
    }
    let outcome = supervisor.run(command(&words)?, disk).await?;
    Ok(outcome.finish())
}

/// Supervises a child command. While this value exists, no catchable signal terminates the process. Create it before
/// writing the command's files, and drop it after removing them. Signals received before the command starts are
/// forwarded later.
pub struct Supervisor(CaughtSignals);

impl Supervisor {
    pub fn new() -> Result<Self, Failure> {
        CaughtSignals::start().map(Self).map_err(cannot_supervise)
    }

    /// Runs the command until it exits.
    pub async fn run(&mut self, mut command: Command, disk: &dyn Disk) -> Result<Outcome, Failure> {
        #[cfg(target_os = "linux")]
        inherited::kill_with_parent(&mut command);
        let child = match command.spawn() {
            Ok(child) => Pid::from_raw(child.id().cast_signed()),
            Err(error) => {
                let code = start_failure::report(command.get_program(), &error, disk);
                return Ok(Outcome::Exited(code));
            }
        };
        self.0.command_started();
        release_input_and_output();
        // `top` handles Ctrl-Z by raising `SIGSTOP`. The two events can be observed in either order.
        let (mut is_suspending, mut is_paused) = (false, false);
        loop {
            let received = self.0.next().await.map_err(cannot_supervise)?;
            if received.signal != libc::SIGCHLD {
                received.forward_to(child);
            }
            match received.signal {
                libc::SIGTSTP => is_suspending = true,
                libc::SIGCONT => (is_suspending, is_paused) = (false, false),
                _ => {}
            }
            // Check on every iteration, because `SIGCHLD` is lost if a flood of signals fills the queue.
            while let Some(status) = next_status(child).map_err(cannot_supervise)? {
                if let Some(code) = status.code() {
                    return Ok(Outcome::Exited(u8::try_from(code).unwrap_or(u8::MAX)));
                } else if let Some(signal) = status.signal() {
                    return Ok(Outcome::Killed(signal));
                } else if let Some(signal) = status.stopped_signal() {
                    is_paused = !suspend_with_child(signal, child, false);
                }
            }
            if is_suspending && is_paused {
                (is_suspending, is_paused) = (false, false);
                suspend_with_child(libc::SIGSTOP, child, true);
            }
        }
    }
}

fn cannot_supervise(error: io::Error) -> Failure {
    Failure::new(code::SETUP_FAILED, "cannot supervise the command").with_cause(&error)
}

/// Returns the command's status if it has exited or stopped. When running as PID 1, also reaps orphaned processes.
#[expect(
    unsafe_code,
    reason = "nix's `waitpid` loses the status of a process that a real-time signal killed"
)]
fn next_status(child: Pid) -> io::Result<Option<ExitStatus>> {
    let awaited = match std::process::id() {
        1 => -1,
        _ => child.as_raw(),
    };
    loop {
        let mut status = 0;
        // SAFETY: the pointer is valid for the duration of the call.
        match unsafe { libc::waitpid(awaited, &raw mut status, libc::WNOHANG | libc::WUNTRACED) } {
            -1 => return Err(io::Error::last_os_error()),
            0 => return Ok(None),
            pid if pid == child.as_raw() => return Ok(Some(ExitStatus::from_raw(status))),
            _orphan => {}
        }
    }
}

/// Stops this process so that the shell sees a stopped job. Returns true if the process was stopped.
///
/// `SIGSTOP` is propagated only if it follows Ctrl-Z or comes from an interactive shell. In other cases the sender is a
/// tool such as a profiler, which would resume only the command. This process would stay stopped and could not remove
/// revoked secret files.
#[expect(
    clippy::disallowed_methods,
    reason = "the terminal is not a file of the host"
)]
fn suspend_with_child(signal: c_int, child: Pid, is_suspending: bool) -> bool {
    let Ok(terminal) = std::fs::File::open("/dev/tty") else {
        if signal != libc::SIGSTOP {
            raise_default(signal);
        }
        return signal != libc::SIGSTOP;
    };
    // An interactive shell runs in its own process group and takes over the terminal, but `fg` assigns the terminal to
    // this process's group.
    let had_terminal = tcgetpgrp(&terminal) == Ok(child);
    if signal == libc::SIGSTOP && !had_terminal && !is_suspending {
        return false;
    }
    raise_default(signal);
    if had_terminal && tcgetpgrp(&terminal) == Ok(getpgrp()) {
        let _ = tcsetpgrp(&terminal, child);
    }
    true
}

/// Releases standard input and output, so that the other end of a pipe can detect when the command closes them.
/// Standard error stays open for warnings.
fn release_input_and_output() {
    let mut options = std::fs::File::options();
    if let Ok(null) = options.read(true).write(true).open("/dev/null") {
        let _ = dup2_stdin(&null);
        let _ = dup2_stdout(&null);
    }
}
