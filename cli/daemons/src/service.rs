//! Starts an installed daemon so that it keeps running after the command exits, and waits until it is ready.
//!
//! System-wide daemons run under systemd where available. Daemons installed in a custom directory run as plain
//! processes. This module installs the same unit files as the packages do.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::exit_message::read_exit_message;
use mintmark_cli_common::record;
use mintmark_client::connect::socket_channel;
use mintmark_client::failure::Failure;
use mintmark_client::installation::DaemonPaths;
use mintmark_client::notice::print_note;
use mintmark_client::remote::trust::parse_pin;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use mintmark_runtime::service_manager::is_booted_with_systemd;
use tokio::time::Instant;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::checks::start_obstacles;
use crate::daemon_state::DaemonState;
use crate::kek_drop_in;
use crate::unit_log::{last_problem, split_next_step};

const EXPORT_UNIT: &str = "mintmark-export@.service";
const EXPORT_UNIT_TEXT: &str = include_str!("../../../deploy/systemd/mintmark-export@.service");
/// Directories of packaged units. An administrator's units take precedence.
const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
/// Directory for systemd units installed by an administrator.
const ADMIN_UNIT_DIR: &str = "/etc/systemd/system";
/// Directories that systemd searches when a command is specified without a path.
const SYSTEMD_SEARCH_PATH: [&str; 4] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of the commands that set up a daemon.
#[derive(Debug, Clone, Args)]
pub struct SetupArgs {
    /// Keep all files under this directory, without requiring root or systemd.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Write the files without starting the daemon.
    #[arg(long, conflicts_with = "foreground")]
    pub only_write: bool,
    /// Run in the foreground, for example in a container.
    #[arg(long)]
    pub foreground: bool,
    /// How long to wait for the daemon to become ready.
    #[arg(
        long = "timeout",
        alias = "wait",
        default_value = "2m",
        value_name = "DURATION"
    )]
    pub wait: Seconds,
}

/// How the daemon is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunMode {
    /// Only write the files, and let the operator start the daemon.
    WriteFilesOnly,
    /// Run the daemon in this process.
    Foreground,
    Systemd,
    /// Run the daemon as an unsupervised background process.
    Background,
}

impl SetupArgs {
    /// Selects the run mode for these flags on this machine.
    pub fn run_mode(&self) -> RunMode {
        if self.only_write {
            RunMode::WriteFilesOnly
        } else if self.foreground {
            RunMode::Foreground
        } else if self.dir.is_none() && is_booted_with_systemd() {
            RunMode::Systemd
        } else {
            RunMode::Background
        }
    }

    /// Checks for root privileges, which a system-wide installation requires.
    pub fn check_root_privileges(&self) -> Result<(), Failure> {
        if self.dir.is_some() || nix::unistd::geteuid().is_root() {
            return Ok(());
        }
        let what = "setting up a system daemon requires root";
        let next = "run the command with sudo, or specify a directory that you own with --dir";
        Err(Failure::new(code::ROOT_REQUIRED, what).with_next_step(next))
    }
}

/// Rejects a malformed pin before it is written, because a rerun does not replace an invalid configuration.
pub fn check_pin(pin: &str) -> Result<(), Failure> {
    parse_pin(pin).map(drop).map_err(|reason| {
        Failure::new(code::SETTING_INVALID, format!("invalid --pin {pin:?}"))
            .with_reason(reason)
            .with_next_step("copy the whole pin from `mintmark cluster status` on a server")
    })
}

fn unit_text(role: DaemonRole) -> &'static str {
    match role {
        DaemonRole::Server => include_str!("../../../deploy/systemd/mintmark-server.service"),
        DaemonRole::Agent => include_str!("../../../deploy/systemd/mintmark-agent.service"),
    }
}

/// Returns the exit code of the unit's last run.
pub fn last_exit_code(role: DaemonRole) -> Option<i32> {
    let asked = Command::new("systemctl")
        .args([
            "show",
            "--value",
            "--property=ExecMainStatus",
            role.systemd_unit(),
        ])
        .output();
    String::from_utf8_lossy(&asked.ok()?.stdout)
        .trim()
        .parse()
        .ok()
}

/// Returns the additional directories that an administrator has made writable for the server's unit.
pub fn systemd_read_write_paths() -> Vec<PathBuf> {
    let asked = Command::new("systemctl")
        .args(["show", "--value", "--property=ReadWritePaths"])
        .arg(DaemonRole::Server.systemd_unit())
        .output();
    let said = asked.map(|output| output.stdout).unwrap_or_default();
    let said = String::from_utf8_lossy(&said);
    // A `-` prefix marks an optional path, and `+` a path relative to the unit's root directory.
    let folders = said
        .split_whitespace()
        .map(|one| one.trim_start_matches(['-', '+']));
    folders.map(PathBuf::from).collect()
}

/// Installs the unit, unless a package provides it.
fn install_unit(unit: &str, text: &str, context: &Context) -> Result<(), Failure> {
    let disk = &*context.host.disk;
    let mut folders = PACKAGED_UNITS.iter().map(Path::new);
    if !folders.any(|folder| disk.exists(&folder.join(unit)).unwrap_or(false)) {
        context.write(&Path::new(ADMIN_UNIT_DIR).join(unit), text, 0o644)?;
    }
    systemctl(&["daemon-reload"])
}

/// Installs the files that accompany a daemon's unit, if they are missing.
fn complete_unit(role: DaemonRole, context: &Context) -> Result<(), Failure> {
    match role {
        DaemonRole::Server if kek_drop_in::is_missing() => {
            kek_drop_in::install(context)?;
            systemctl(&["daemon-reload"])
        }
        DaemonRole::Agent if systemctl(&["cat", EXPORT_UNIT]).is_err() => {
            install_unit(EXPORT_UNIT, EXPORT_UNIT_TEXT, context)
        }
        DaemonRole::Server | DaemonRole::Agent => Ok(()),
    }
}

/// Prints the command that starts a daemon, and installs the unit that this command needs if there is none.
pub fn prepare_manual_start(
    role: DaemonRole,
    config: &Path,
    context: &Context,
) -> Result<(), Failure> {
    if is_systemd_service(config) && systemctl(&["cat", role.systemd_unit()]).is_err() {
        install_unit(role.systemd_unit(), unit_text(role), context)?;
        if let Err(failure) = check_program() {
            print_note(&format!(
                "{}: copy it to /usr/local/bin before you start the {}",
                failure.message(),
                role.name()
            ));
        }
    }
    if is_systemd_service(config) {
        complete_unit(role, context)?;
    }
    context.output.print_record(&record! {
        "configuration": config.display().to_string() => label("configuration");
        "start": role.start_command(config) => label("start it");
        _: "mintmark doctor" => label("then");
    })
}

/// A daemon that is being started.
pub struct StartingDaemon<'a> {
    role: DaemonRole,
    paths: &'a DaemonPaths,
    context: &'a Context,
    runner: Runner,
}

/// How the daemon's exit is detected.
#[derive(Debug)]
enum Runner {
    /// The daemon was already running, or this process is the daemon.
    Other,
    Systemd,
    Process(Child),
}

impl<'a> StartingDaemon<'a> {
    /// Starts the daemon unless it is already running.
    pub async fn start(
        role: DaemonRole,
        run_mode: RunMode,
        paths: &'a DaemonPaths,
        context: &'a Context,
    ) -> Result<Self, Failure> {
        let socket = context.host.network.connect_unix(&paths.admin_socket);
        let is_running = socket.await.is_ok();
        let mut service = Self {
            role,
            paths,
            context,
            runner: Runner::Other,
        };
        match run_mode {
            RunMode::Systemd => {
                service.enable(is_running)?;
                service.runner = Runner::Systemd;
            }
            RunMode::Background if !is_running => {
                service.runner = Runner::Process(service.spawn()?);
            }
            _ => {}
        }
        Ok(service)
    }

    /// Installs the unit, enables it at boot, and starts it if necessary.
    fn enable(&self, is_running: bool) -> Result<(), Failure> {
        check_program()?;
        let unit = self.role.systemd_unit();
        install_unit(unit, unit_text(self.role), self.context)?;
        complete_unit(self.role, self.context)?;
        systemctl(&["enable", "--quiet", unit])?;
        let host = &self.context.host;
        let is_new = DaemonState::locate(self.role, &self.paths.config, host)
            .is_some_and(|state| !state.has_joined(&*host.disk));
        if is_new {
            // It may still be trying to join with the settings that this run has corrected.
            systemctl(&["stop", unit])?;
        }
        if is_new || !is_running {
            // Earlier attempts count towards systemd's start limit. This fails if the unit is not loaded.
            let _ = systemctl(&["reset-failed", unit]);
            systemctl(&["start", "--no-block", unit])?;
        }
        Ok(())
    }

    fn spawn(&self) -> Result<Child, Failure> {
        let failed = |error: &std::io::Error| {
            let what = format!("cannot start the {}", self.role.name());
            Failure::new(code::SPAWN_FAILED, what).with_cause(error)
        };
        let disk = &self.context.host.disk;
        if !disk.exists(&self.paths.log_file()).unwrap_or(true) {
            self.context
                .write_secret(&self.paths.state_dir, &self.paths.log_file(), "")?;
        }
        let log = std::fs::OpenOptions::new()
            .append(true)
            .open(self.paths.log_file())
            .map_err(|e| failed(&e))?;
        Command::new(std::env::current_exe().map_err(|e| failed(&e))?)
            .args([self.role.name(), "run", "--config"])
            .arg(&self.paths.config)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(|e| failed(&e))?)
            .stderr(log)
            // Keep the terminal's Ctrl-C from reaching the daemon.
            .process_group(0)
            .spawn()
            .map_err(|e| failed(&e))
    }

    /// Returns the process ID if this command spawned the daemon.
    pub fn pid(&self) -> Option<u32> {
        match &self.runner {
            Runner::Process(child) => Some(child.id()),
            _ => None,
        }
    }

    pub async fn wait_until_ready(&mut self, ready_timeout: Seconds) -> Result<(), Failure> {
        let began = Instant::now();
        while !is_ready(&self.context.host, &self.paths.admin_socket).await {
            self.check()?;
            if began.elapsed() > ready_timeout.duration() {
                let what = format!(
                    "the {} is not ready after {ready_timeout}",
                    self.role.name()
                );
                let failure = Failure::new(code::DAEMON_NOT_READY, what)
                    .with_reason("it is still retrying")
                    .with_next_step(format!("see what it is waiting for: {}", self.log_line()));
                return Err(self.explain_from_journal(failure));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if the daemon has exited.
    fn check(&mut self) -> Result<(), Failure> {
        let failed = |how: &str| {
            let what = format!("the {} exited{how}", self.role.name());
            Failure::new(code::DAEMON_EXITED, what)
        };
        match &mut self.runner {
            Runner::Systemd
                if systemctl(&["is-failed", "--quiet", self.role.systemd_unit()]).is_ok() =>
            {
                Err(
                    match start_obstacles::find(self.role, &self.paths.config, &self.context.host) {
                        Some(obstacle) => {
                            failed("")
                                .with_reason(obstacle.cause)
                                .with_next_step(format!(
                                    "run `{}`, then rerun the command",
                                    obstacle.command
                                ))
                        }
                        None => self.explain_from_journal(
                            failed("")
                                .with_next_step(format!("check the log: {}", self.log_line())),
                        ),
                    },
                )
            }
            Runner::Process(child) => match child.try_wait() {
                Ok(Some(status)) => {
                    let log = read_exit_message(&self.paths.log_file(), &*self.context.host.disk);
                    let next =
                        "fix the problem, then rerun the command: it resumes where it stopped";
                    Err(failed(&format!(": {status}"))
                        .with_reason(log)
                        .with_next_step(next))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Replaces the reason and the next step with those that the unit has logged.
    fn explain_from_journal(&self, failure: Failure) -> Failure {
        let is_unit = matches!(self.runner, Runner::Systemd);
        let Some(problem) = is_unit
            .then(|| last_problem(self.role.systemd_unit()))
            .flatten()
        else {
            return failure;
        };
        match split_next_step(&problem) {
            (cause, Some(next)) => failure.with_reason(cause).with_next_step(next),
            (cause, None) => failure.with_reason(cause),
        }
    }

    fn log_line(&self) -> String {
        match &self.runner {
            Runner::Systemd => format!("journalctl -u {} -n 20", self.role.systemd_unit()),
            _ => format!("tail {}", self.paths.log_file().display()),
        }
    }
}

/// Returns true if the health check on a daemon's admin socket reports that it is serving.
pub async fn is_ready(host: &Host, socket: &Path) -> bool {
    let mut client = HealthClient::new(socket_channel(host, socket));
    let asked = client.check(HealthCheckRequest::default());
    match tokio::time::timeout(HEALTH_CHECK_TIMEOUT, asked).await {
        Ok(Ok(answer)) => answer.into_inner().status() == ServingStatus::Serving,
        _ => false,
    }
}

/// Checks that this binary is on systemd's search path, since the unit file does not specify an absolute path.
fn check_program() -> Result<(), Failure> {
    let own = std::env::current_exe().unwrap_or_default();
    if SYSTEMD_SEARCH_PATH
        .iter()
        .any(|folder| own.starts_with(folder))
    {
        return Ok(());
    }
    let own = own.display();
    let what = format!("systemd cannot find {own}");
    Err(
        Failure::new(code::SYSTEMD_FAILED, what).with_next_step(format!(
            "install -m 755 {own} /usr/local/bin/mintmark, then rerun the command with `mintmark`"
        )),
    )
}

fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let what = || format!("systemctl {} failed", arguments.join(" "));
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.map_err(|e| Failure::new(code::SYSTEMD_FAILED, what()).with_cause(&e))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(code::SYSTEMD_FAILED, what()).with_reason(said.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_and_the_packages_create_the_marker_that_the_server_reads() {
        let config = mintmark_client::installation::Installation::new(None)
            .server_paths()
            .config;
        let marker = ca_server::app::founding_marker::marker_file(&config);
        for script in [
            unit_text(DaemonRole::Server),
            include_str!("../../../deploy/deb/postinst"),
            include_str!("../../../deploy/rpm/mintmark.spec"),
        ] {
            assert!(script.contains(&format!("touch {}", marker.display())));
        }
    }

    #[test]
    fn a_program_that_systemd_does_not_find_is_named_with_the_command_that_installs_it() {
        let said = check_program().unwrap_err().to_string();
        assert!(
            said.contains("MM-3513") && said.contains("install -m 755 /"),
            "{said}"
        );
    }

    #[test]
    fn the_units_run_the_files_that_are_written() {
        let installation = mintmark_client::installation::Installation::new(None);
        for (role, paths) in [
            (DaemonRole::Server, installation.server_paths()),
            (DaemonRole::Agent, installation.agent_paths()),
        ] {
            let start = format!("ExecStart={}", role.start_command(&paths.config));
            let unit = unit_text(role);
            assert!(unit.lines().any(|line| line == start), "{start}");
            let state = paths.state_dir.strip_prefix("/var/lib").unwrap().display();
            assert!(
                unit.contains(&format!("StateDirectory={state}\n")),
                "{state}"
            );
            let folder = paths.admin_socket.parent().unwrap();
            let folder = folder.strip_prefix("/run").unwrap().display();
            assert!(
                unit.contains(&format!("RuntimeDirectory={folder}")),
                "{folder}"
            );
        }
    }
}
