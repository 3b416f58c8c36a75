//! Notifies a service that its certificate was replaced.
//!
//! The service is notified only after all files are in place. If the reload command hangs, it is killed; if it fails,
//! its exit code is reported. Identity data is never interpolated into a command line.

mod pid_file;

use std::cell::Cell;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::Instant;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Environment variable that passes the export directory to the command.
const EXPORT_DIR_VARIABLE: &str = "MINTMARK_EXPORT_DIR";

/// Which process to notify, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReloadAction {
    /// Runs a shell command.
    Command(String),
    /// Sends a signal to the process identified by a PID file.
    Signal {
        signal: Signal,
        /// Path of the PID file.
        pid_file: PathBuf,
    },
    /// Reloads a systemd unit if it is running.
    SystemdUnit(String),
}

/// The state that one export keeps between notifications.
#[derive(Debug, Default)]
pub(crate) struct ReloadHistory {
    /// When the current files were written, if the directory had no different ones before.
    pub(crate) first_files_at: Cell<Option<Instant>>,
    /// The last process that matched its PID file. A later step of the clock must not make that file look stale.
    verified_process: Cell<Option<pid_file::Process>>,
}

impl ReloadAction {
    /// Notifies the service.
    ///
    /// # Errors
    ///
    /// Fails if no process could be notified.
    pub(crate) async fn run(
        &self,
        directory: &Path,
        history: &ReloadHistory,
        context: &Context,
    ) -> Result<(), Failure> {
        match self {
            Self::Command(line) => {
                let mut command = Command::new("sh");
                command.args(["-c", line]);
                run(command, line, directory, COMMAND_TIMEOUT).await
            }
            Self::SystemdUnit(unit) => {
                let mut command = Command::new("systemctl");
                // This restarts a unit that cannot reload, and ignores one that is not running.
                command.args(["try-reload-or-restart", "--", unit]);
                let line = format!("systemctl try-reload-or-restart {unit}");
                run(command, &line, directory, COMMAND_TIMEOUT).await
            }
            Self::Signal { signal, pid_file } => {
                let sent = pid_file::send_signal(*signal, pid_file, history, context).await;
                sent.map_err(|(why, next)| {
                    let what =
                        format!("cannot send {signal} to the process that uses this certificate");
                    Failure::new(code::SIGNAL_FAILED, what)
                        .with_reason(why)
                        .with_next_step(next)
                })
            }
        }
    }
}

async fn run(
    mut command: Command,
    line: &str,
    directory: &Path,
    limit: Duration,
) -> Result<(), Failure> {
    let failed = |why: String| {
        let what = format!("`{line}` failed to load the new certificate");
        Failure::new(code::RELOAD_FAILED, what)
            .with_reason(why)
            .with_next_step("run it manually to see the error")
    };
    // Send the command's output to stderr, because stdout carries data.
    let output = std::io::stderr().as_fd().try_clone_to_owned();
    let output = output.map_or_else(|_| Stdio::null(), Stdio::from);
    command
        .env(EXPORT_DIR_VARIABLE, directory)
        // Only this process reports to the export's unit.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(output)
        // Use a new process group, so that the command's children are killed with it.
        .process_group(0);
    let mut child = command.spawn().map_err(|error| {
        let program = command.as_std().get_program().display();
        failed(format!("cannot start {program}: {error}")).with_next_step(
            "in an image without this program, use `mintmark export` with --signal and --pid-file",
        )
    })?;
    let group = ProcessGroupGuard::of(&child);
    let ended = tokio::time::timeout(limit, child.wait()).await;
    match ended {
        Ok(Ok(status)) => {
            group.release();
            if status.success() {
                return Ok(());
            }
            Err(failed(format!("it failed with {status}")))
        }
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!("it timed out after {} s", limit.as_secs()))),
    }
}

/// A guard that kills a command's process group if dropped before the command exits.
struct ProcessGroupGuard(Option<Pid>);

impl ProcessGroupGuard {
    fn of(child: &Child) -> Self {
        let number = child.id().and_then(|id| i32::try_from(id).ok());
        Self(number.map(Pid::from_raw))
    }

    /// Disarms the guard, leaving any background processes running.
    fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // This fails if the processes have already exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use mintmark_cli_common::output::{Output, OutputFormat};
    use mintmark_client::connect::ConnectArgs;
    use mintmark_runtime::host::Host;
    use nix::unistd::Uid;

    use super::*;

    #[tokio::test]
    async fn a_command_that_hangs_ends_with_all_that_it_started() {
        let folder = tempfile::tempdir().unwrap();
        let pid_file = folder.path().join("pid");
        let line = format!("sleep 600 & echo $! > '{}'; wait", pid_file.display());
        let mut command = Command::new("sh");
        command.args(["-c", &line]);
        let limit = Duration::from_secs(1);
        let refused = run(command, &line, folder.path(), limit).await.unwrap_err();
        assert!(
            refused.to_string().contains("it timed out after 1 s"),
            "{refused}"
        );
        let pid = std::fs::read_to_string(&pid_file).unwrap();
        let status = PathBuf::from(format!("/proc/{}/status", pid.trim()));
        // The process may still be a zombie.
        let is_alive =
            || std::fs::read_to_string(&status).is_ok_and(|text| !text.contains("State:\tZ"));
        let mut patience = 100;
        while is_alive() && patience > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            patience -= 1;
        }
        assert!(patience > 0, "it lives on");
    }

    fn context() -> Context {
        Context::new(
            Host::os(),
            Output::new(OutputFormat::Table),
            ConnectArgs::default(),
        )
    }

    /// Sends the process that a file names a signal that does no harm.
    async fn notify(pid_file: &Path) -> Result<(), String> {
        let signal = ReloadAction::Signal {
            signal: Signal::SIGCONT,
            pid_file: pid_file.to_owned(),
        };
        let told = signal
            .run(Path::new("/"), &ReloadHistory::default(), &context())
            .await;
        told.map_err(|refused| refused.to_string())
    }

    #[tokio::test]
    async fn a_stale_pid_file_is_refused_unless_its_process_was_verified_before() {
        // Root distrusts a PID file in a subdirectory of /tmp, which TMPDIR may be.
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        std::fs::write(&file, "1").unwrap();
        assert!(
            notify(file.path())
                .await
                .unwrap_err()
                .contains("shareProcessNamespace")
        );
        std::fs::write(&file, std::process::id().to_string()).unwrap();
        let (history, context) = (ReloadHistory::default(), context());
        let send = || pid_file::send_signal(Signal::SIGCONT, file.path(), &history, &context);
        send().await.unwrap();
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        send().await.unwrap();
        let refused = notify(file.path()).await.unwrap_err();
        assert!(
            refused.contains("is stale") && refused.contains("touch"),
            "{refused}"
        );
        Command::new("touch")
            .arg(file.path())
            .status()
            .await
            .unwrap();
        notify(file.path()).await.unwrap();
    }

    #[tokio::test]
    async fn a_process_that_started_after_the_first_files_is_not_signalled() {
        use std::os::unix::process::ExitStatusExt as _;
        let before = Instant::now().checked_sub(Duration::from_secs(1));
        for (first_files_at, expected) in [(before, Signal::SIGTERM), (None, Signal::SIGKILL)] {
            let mut child = Command::new("sleep").arg("60").spawn().unwrap();
            let (file, pid) = (
                tempfile::NamedTempFile::new_in("/tmp").unwrap(),
                child.id().unwrap(),
            );
            std::fs::write(&file, pid.to_string()).unwrap();
            let history = ReloadHistory::default();
            history.first_files_at.set(first_files_at);
            pid_file::send_signal(Signal::SIGKILL, file.path(), &history, &context())
                .await
                .unwrap();
            nix::sys::signal::kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).unwrap();
            assert_eq!(child.wait().await.unwrap().signal(), Some(expected as i32));
        }
    }

    #[tokio::test]
    async fn a_pipe_in_the_place_of_a_pid_file_keeps_nobody_waiting() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pid");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let told = tokio::time::timeout(Duration::from_secs(10), notify(&pipe)).await;
        let refused = told.expect("it does not wait").unwrap_err();
        assert!(
            refused.contains("MM-3433") && refused.contains("regular file"),
            "{refused}"
        );
    }

    #[tokio::test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    async fn a_users_pid_file_names_only_processes_of_that_user_to_root() {
        use std::os::unix::process::CommandExt as _;
        assert!(Uid::effective().is_root(), "run this test as root");
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path().join("run");
        std::fs::create_dir(&run).unwrap();
        let pid_file = run.join("pid");
        let own = std::process::id();
        let mut program = std::process::Command::new("sleep");
        let mut program = program.arg("600").uid(65_534).spawn().unwrap();
        // As most daemons do: root's file may name any process.
        std::fs::write(&pid_file, own.to_string()).unwrap();
        notify(&pid_file).await.unwrap();
        // As PostgreSQL does, in its own directory.
        for path in [&run, &pid_file] {
            std::os::unix::fs::chown(path, Some(65_534), None).unwrap();
        }
        let refused = notify(&pid_file).await.unwrap_err();
        assert!(refused.contains("belongs to user 65534"), "{refused}");
        std::fs::write(&pid_file, format!("{}\n/data\n", program.id())).unwrap();
        let told = notify(&pid_file).await;
        // A link may lead to a file of root's.
        let other = folder.path().join("other");
        std::fs::write(&other, own.to_string()).unwrap();
        std::fs::remove_file(&pid_file).unwrap();
        std::os::unix::fs::symlink(&other, &pid_file).unwrap();
        let refused = notify(&pid_file).await;
        program.kill().unwrap();
        program.wait().unwrap();
        told.unwrap();
        refused.unwrap_err();
    }

    #[tokio::test]
    async fn a_failed_reload_reports_its_cause() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let told = directory.join("told");
        let line = format!("printf %s \"$MINTMARK_EXPORT_DIR\" > '{}'", told.display());
        ReloadAction::Command(line)
            .run(directory, &ReloadHistory::default(), &context)
            .await
            .unwrap();
        assert_eq!(
            std::fs::read_to_string(&told).unwrap(),
            directory.display().to_string()
        );
        let refused = ReloadAction::Command("exit 3".to_owned());
        let refused = refused
            .run(directory, &ReloadHistory::default(), &context)
            .await
            .unwrap_err();
        let refused = refused.to_string();
        assert!(
            refused.contains("MM-3432") && refused.contains('3'),
            "{refused}"
        );
        let pid_file = directory.join("pid");
        for content in ["", "0", "-1"] {
            std::fs::write(&pid_file, content).unwrap();
            let signal = ReloadAction::Signal {
                signal: Signal::SIGHUP,
                pid_file: pid_file.clone(),
            };
            let refused = signal
                .run(directory, &ReloadHistory::default(), &context)
                .await
                .unwrap_err();
            let refused = refused.to_string();
            assert!(
                refused.contains("MM-3433") && refused.contains("does not contain a process ID"),
                "{refused}"
            );
        }
    }
}
