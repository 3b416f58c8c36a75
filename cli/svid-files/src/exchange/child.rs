//! Runs a child command and forwards signals to it.
//!
//! The child receives each signal exactly once, whether it comes from the terminal or a job runner. Its exit code
//! becomes the exit code of this process.

use std::future::poll_fn;
use std::task::Poll;

use mintmark_runtime::disk::Disk;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::command::dev::exec::{exit_code, spawn_error};
use crate::command::dev::interrupts::is_in_terminal_foreground;
use crate::failure::Failure;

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
pub async fn run_child(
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
}
