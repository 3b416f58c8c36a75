//! Notifies a service that its certificate was replaced.
//!
//! The service is notified only after all files are in place. If the reload command hangs, it is killed; if it fails,
//! its exit code is reported. Identity data is never interpolated into a command line.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_runtime::disk::Disk;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, Uid};
use tokio::process::{Child, Command};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a PID file in bytes. PostgreSQL's PID file is about 100 bytes.
const PID_FILE_MAX: u64 = 4 * 1024;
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

impl ReloadAction {
    /// Notifies the service.
    ///
    /// # Errors
    ///
    /// Fails if no process could be notified.
    pub async fn run(&self, directory: &Path, context: &Context) -> Result<(), Failure> {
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
                let line = format!("systemctl reload {unit}");
                run(command, &line, directory, COMMAND_TIMEOUT).await
            }
            Self::Signal { signal, pid_file } => {
                let failed = |(why, next): ReloadObstacle| {
                    let what =
                        format!("cannot send {signal} to the process that uses this certificate");
                    Failure::new("MM-3433", Exit::Failure, what)
                        .with_reason(why)
                        .with_next_step(next)
                };
                let is_silent = |why: String| failed((why, CHECK_RUNNING_HINT));
                let (disk, path) = (Arc::clone(&context.host.disk), pid_file.clone());
                // Another user's file may be on a file system that hangs.
                let found = context.host.disk.run(move || process_of(&*disk, &path));
                let found = tokio::time::timeout(COMMAND_TIMEOUT, found).await;
                let found =
                    found.map_err(|_| is_silent(format!("cannot read {}", pid_file.display())))?;
                let pid = found
                    .map_err(|error| is_silent(error.to_string()))?
                    .map_err(failed)?;
                kill(pid, *signal).map_err(|e| is_silent(format!("{pid}: {e}")))
            }
        }
    }
}

/// The reason why no process can be notified, and a suggested next step.
type ReloadObstacle = (String, &'static str);

const CHECK_RUNNING_HINT: &str = "check that the process is running and writes this file";
const ALTERNATIVES_HINT: &str =
    "use --reload or --on-renew (`reload` or `on_renew` in a file) instead of a signal";

/// Reads the process ID from a file. Since root can signal any process, a PID file is trusted under root only if the
/// users who control it could signal that process themselves.
fn process_of(disk: &dyn Disk, pid_file: &Path) -> Result<Pid, ReloadObstacle> {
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
    // 0 and negative IDs address process groups, and 1 is init.
    let pid = first.trim().parse().ok().filter(|pid: &i32| *pid > 1);
    let pid = pid.ok_or_else(|| {
        (
            format!("{shown} does not contain a process ID"),
            CHECK_RUNNING_HINT,
        )
    })?;
    if !is_root {
        return Ok(Pid::from_raw(pid));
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
    Ok(Pid::from_raw(pid))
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

async fn run(
    mut command: Command,
    line: &str,
    directory: &Path,
    limit: Duration,
) -> Result<(), Failure> {
    let failed = |why: String| {
        let what = format!("`{line}` failed to load the new certificate");
        Failure::new("MM-3432", Exit::Failure, what)
            .with_reason(why)
            .with_next_step("run it manually to see the error")
    };
    // Send the command's output to stderr, because stdout carries data.
    let output = std::io::stderr().as_fd().try_clone_to_owned();
    let output = output.map_or_else(|_| Stdio::null(), Stdio::from);
    command
        .env(EXPORT_DIR_VARIABLE, directory)
        .stdin(Stdio::null())
        .stdout(output)
        // Use a new process group, so that the command's children are killed with it.
        .process_group(0);
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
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

    use super::*;

    #[tokio::test]
    async fn a_command_that_hangs_ends_with_all_that_it_started() {
        let folder = tempfile::tempdir().unwrap();
        let pid_file = folder.path().join("pid");
        let line = format!("sleep 600 & echo $! > {}; wait", pid_file.display());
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
        let told = signal.run(Path::new("/"), &context()).await;
        told.map_err(|refused| refused.to_string())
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
    async fn who_cannot_be_told_is_an_error_that_says_why() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let told = directory.join("told");
        let line = format!("printf %s \"$MINTMARK_EXPORT_DIR\" > {}", told.display());
        ReloadAction::Command(line)
            .run(directory, &context)
            .await
            .unwrap();
        assert_eq!(
            std::fs::read_to_string(&told).unwrap(),
            directory.display().to_string()
        );
        let refused = ReloadAction::Command("exit 3".to_owned());
        let refused = refused.run(directory, &context).await.unwrap_err();
        let refused = refused.to_string();
        assert!(
            refused.contains("MM-3432") && refused.contains('3'),
            "{refused}"
        );
        let pid_file = directory.join("pid");
        for content in ["", "1", "-1"] {
            std::fs::write(&pid_file, content).unwrap();
            let signal = ReloadAction::Signal {
                signal: Signal::SIGHUP,
                pid_file: pid_file.clone(),
            };
            let refused = signal.run(directory, &context).await.unwrap_err();
            let refused = refused.to_string();
            assert!(
                refused.contains("MM-3433") && refused.contains("does not contain a process ID"),
                "{refused}"
            );
        }
    }
}
