//! Supervises the daemons of a development cluster.
//!
//! Each daemon's exit is reported once. The cluster keeps running until its last server exits, even if the agent is
//! banned or evicted, so that users can observe the effect. A new join token restarts a denied agent. Any other agent
//! exit indicates a bug and stops the cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use mintmark_cli_common::exit_message::{final_error_code, read_exit_message};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;
use tokio::time::Instant;

use super::children::DaemonProcess;
use crate::dev_cluster::layout::{AGENT_NAME, DevDirectory};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to assume that the directories are held by a previous run that is still shutting down.
const PREVIOUS_RUN_GRACE: Duration = Duration::from_secs(15);

/// The identities registered during startup.
#[derive(Debug)]
pub struct DevWorkload {
    /// SPIFFE ID of the user who started the cluster.
    pub workload_spiffe_id: String,
    /// Parent ID for entries.
    pub node_alias: String,
}

/// The running daemons, with the agent last.
#[derive(Debug, Default)]
pub struct RunningDaemons {
    daemons: Vec<DaemonProcess>,
    /// The time at which a daemon first found its directories in use.
    waits_since: Option<Instant>,
    /// Externally managed servers that the cluster needs for a quorum.
    awaited_external_servers: Option<String>,
}

impl RunningDaemons {
    /// Adds a daemon, replacing any exited daemon with the same name.
    pub fn add(&mut self, daemon: DaemonProcess) {
        self.daemons.retain(|other| other.name() != daemon.name());
        self.daemons.push(daemon);
    }

    /// Describes the externally managed servers that the cluster is waiting for.
    pub fn awaited_external_servers(&self) -> Option<&str> {
        self.awaited_external_servers.as_deref()
    }

    /// Records the servers that the cluster is waiting for, and prints a note the first time.
    pub fn set_awaited_external_servers(&mut self, names: &[String]) {
        if self.awaited_external_servers.is_some() {
            return;
        }
        let missing = format!(
            "a majority of the servers must be running, but {} joined this cluster and cannot be reached",
            names.join(" and ")
        );
        print_note(&format!("waiting: {missing}"));
        self.awaited_external_servers = Some(missing);
    }

    pub fn server_count(&self) -> usize {
        self.daemons
            .iter()
            .filter(|daemon| daemon.name() != AGENT_NAME)
            .count()
    }

    pub fn pid(&self, name: &str) -> Option<u32> {
        self.daemons
            .iter()
            .find(|daemon| daemon.name() == name)?
            .pid()
    }

    /// Fails if a daemon has exited. A daemon whose directories are still held by a recently killed `mintmark dev` is
    /// restarted instead.
    pub fn check_all_running(
        &mut self,
        layout: &DevDirectory,
        disk: &dyn Disk,
    ) -> Result<(), Failure> {
        for daemon in &mut self.daemons {
            if let Some(status) = daemon.exit_status() {
                if status.code() == Some(code::DATA_DIR_LOCKED.exit_status().into())
                    && self.waits_since.get_or_insert_with(Instant::now).elapsed()
                        < PREVIOUS_RUN_GRACE
                {
                    *daemon = daemon.restart()?;
                    continue;
                }
                let name = daemon.name();
                if was_removed(status, &layout.log_path(name), disk) {
                    let what = removed(layout, name, disk);
                    return Err(Failure::new(code::DEV_START_FAILED, what)
                        .with_next_step("start the cluster again"));
                }
                let what = format!("{name} exited: {status}");
                return Err(Failure::new(code::DEV_START_FAILED, what)
                    .with_reason(read_exit_message(&layout.log_path(name), disk))
                    .with_next_step(format!(
                        "see the full log in {}",
                        layout.log_path(name).display()
                    )));
            }
        }
        Ok(())
    }

    /// Returns true if a daemon exited because it could not bind its address.
    pub fn failed_to_bind(&mut self, layout: &DevDirectory, disk: &dyn Disk) -> bool {
        self.daemons.iter_mut().any(|daemon| {
            daemon.exit_status().is_some_and(|status| !status.success())
                && final_error_code(&read_exit_message(&layout.log_path(daemon.name()), disk))
                    == Some(code::CANNOT_LISTEN)
        })
    }

    /// Returns true if the agent exited because it was banned or evicted.
    pub fn agent_is_denied(&mut self) -> bool {
        let agent = self.daemons.iter_mut().find(|one| one.name() == AGENT_NAME);
        agent
            .and_then(DaemonProcess::exit_status)
            .is_some_and(is_denial)
    }

    /// Reports daemon exits until the cluster can no longer run.
    pub async fn supervise(
        &mut self,
        layout: &DevDirectory,
        workload: &DevWorkload,
        disk: &dyn Disk,
    ) -> Result<u8, Failure> {
        let mut told = BTreeSet::new();
        // The token that the denied agent originally used to join.
        let mut spent_token = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut servers = 0_usize;
            for daemon in &mut self.daemons {
                let name = daemon.name().to_owned();
                let Some(status) = daemon.exit_status() else {
                    servers = servers.saturating_add(usize::from(name != AGENT_NAME));
                    continue;
                };
                // The agent may have been started manually.
                let in_use = status.code() == Some(code::DATA_DIR_LOCKED.exit_status().into());
                if name == AGENT_NAME && !is_denial(status) && !in_use {
                    let what = format!("the agent exited: {status}");
                    return Err(Failure::new(code::DEV_AGENT_EXITED, what));
                }
                if !told.insert(name.clone()) {
                    let token = disk.read(&layout.join_token_path(&name)).ok();
                    if name == AGENT_NAME && !in_use && token.is_some() && token != spent_token {
                        print_note("the agent is rejoining with the new token");
                        *daemon = daemon.restart()?;
                        told.remove(&name);
                    }
                    continue;
                }
                if name == AGENT_NAME && in_use {
                    print_note("another agent is using this directory");
                } else if name == AGENT_NAME {
                    spent_token = disk.read(&layout.join_token_path(&name)).ok();
                    print_note(&denied(layout, workload, disk));
                } else if was_removed(status, &layout.log_path(&name), disk) {
                    print_note(&removed(layout, &name, disk));
                } else {
                    print_note(&format!("{name} exited: {status}"));
                }
            }
            if servers == 0 {
                return Err(Failure::new(
                    code::DEV_SERVERS_EXITED,
                    "all servers have exited",
                ));
            }
        }
    }

    pub fn print_log_paths(&self, layout: &DevDirectory) {
        let names: Vec<String> = self
            .daemons
            .iter()
            .map(|daemon| layout.log_path(daemon.name()).display().to_string())
            .collect();
        if !names.is_empty() {
            print_note(&format!("logs: {}", names.join(" ")));
        }
    }

    /// Stops all daemons, the agent first.
    pub async fn stop(self) {
        for daemon in self.daemons.into_iter().rev() {
            daemon.stop().await;
        }
    }
}

/// Returns true if a server exited because an operator removed it.
fn was_removed(status: ExitStatus, log: &Path, disk: &dyn Disk) -> bool {
    status.code() == Some(code::REMOVED.exit_status().into())
        && final_error_code(&read_exit_message(log, disk)) == Some(code::REMOVED)
}

/// Deletes a removed server's data so that it can be replaced, and returns the message to print.
fn removed(layout: &DevDirectory, name: &str, disk: &dyn Disk) -> String {
    let outlook = match layout.remove_daemon_data(name, disk) {
        Ok(()) => "it is replaced the next time you start the cluster in this directory".to_owned(),
        Err(error) => format!("cannot remove its files: {error}"),
    };
    format!("{name} was removed from the cluster; {outlook}")
}

fn is_denial(status: ExitStatus) -> bool {
    status.code() == Some(code::LOCAL_AGENT_BANNED.exit_status().into())
}

/// Builds the message for a denied agent, which includes its error and explains what still works.
fn denied(layout: &DevDirectory, workload: &DevWorkload, disk: &dyn Disk) -> String {
    format!(
        "the agent exited: {}\n\x20 It no longer serves workloads. The servers keep running, and the audit log shows who did this:\n\x20   mintmark audit tail\n\x20 To give this node a new identity, create a new token. The agent then restarts automatically:\n\x20   mintmark token create --spiffe-id {} --write {}",
        read_exit_message(&layout.log_path(AGENT_NAME), disk),
        workload.node_alias,
        layout.join_token_path(AGENT_NAME).display(),
    )
}
