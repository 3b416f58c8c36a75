//! The daemons of a development cluster while they run.
//!
//! Always: the end of a daemon is reported once. The cluster keeps running as long as there is
//! something to ask: until its last server ends, and also after the trust domain has denied the
//! agent, because somebody may want to see what a ban does. A new token brings a denied agent back.
//! An agent that ends for another reason has a bug, and ends the cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use mintmark_runtime::disk::Disk;

use tokio::time::Instant;

use super::DevWorkload;
use super::children::DaemonProcess;
use super::layout::{AGENT_NAME, DevDirectory};
use crate::exit_message::read_exit_message;
use crate::failure::{Exit, Failure};
use crate::output::print_note;

/// How often a daemon is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// What an agent exits with that was banned or evicted (`docs/errors.md`).
const EXIT_DENIED: i32 = 77;
/// What a server exits with that was removed from the cluster, among others.
const EXIT_REMOVED: i32 = 78;
/// What a daemon exits with whose directories another one uses.
const EXIT_IN_USE: i32 = 75;
/// How long that is believed to be the one of a start before this, which still ends.
const PREVIOUS_RUN_GRACE: Duration = Duration::from_secs(15);
/// How its last words begin.
const REMOVED_ERROR_PREFIX: &str = "error[MM-1014]";
/// How those of a server begin that finds its port or socket in use.
const BIND_ERROR_PREFIX: &str = "error[MM-1005]";

/// The daemons that run, agent last.
#[derive(Debug, Default)]
pub struct RunningDaemons {
    daemons: Vec<DaemonProcess>,
    /// Since when one waits for its directories.
    waits_since: Option<Instant>,
    /// Servers of the cluster that are not started here, while it has no quorum.
    awaited_external_servers: Option<String>,
}

impl RunningDaemons {
    /// Takes a daemon in; it replaces one of the same name that ended.
    pub fn add(&mut self, daemon: DaemonProcess) {
        self.daemons.retain(|other| other.name() != daemon.name());
        self.daemons.push(daemon);
    }

    /// Which servers the cluster waits for that somebody else has to start.
    pub fn awaited_external_servers(&self) -> Option<&str> {
        self.awaited_external_servers.as_deref()
    }

    /// Notes them, and tells of them once.
    pub fn set_awaited_external_servers(&mut self, names: &[String]) {
        if self.awaited_external_servers.is_some() {
            return;
        }
        let missing = format!(
            "most servers have to run, and {} joined this cluster and does not answer",
            names.join(" and ")
        );
        print_note(&format!("waiting: {missing}"));
        self.awaited_external_servers = Some(missing);
    }

    /// How many servers were started.
    pub fn server_count(&self) -> usize {
        self.daemons
            .iter()
            .filter(|daemon| daemon.name() != AGENT_NAME)
            .count()
    }

    /// The process id of a daemon that runs.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.daemons
            .iter()
            .find(|daemon| daemon.name() == name)?
            .pid()
    }

    /// Fails when one of them ended already. One whose directories are still in use, because `mintmark dev` was
    /// killed a moment ago, is started again.
    pub fn check_all_running(
        &mut self,
        layout: &DevDirectory,
        disk: &dyn Disk,
    ) -> Result<(), Failure> {
        for daemon in &mut self.daemons {
            if let Some(status) = daemon.exit_status() {
                if status.code() == Some(EXIT_IN_USE)
                    && self.waits_since.get_or_insert_with(Instant::now).elapsed()
                        < PREVIOUS_RUN_GRACE
                {
                    *daemon = daemon.restart()?;
                    continue;
                }
                let name = daemon.name();
                if was_removed(status, &layout.log_path(name), disk) {
                    let what = removed(layout, name, disk);
                    return Err(Failure::new("MM-3121", Exit::Failure, what)
                        .with_next_step("start it once more"));
                }
                let what = format!("{name} ended: {status}");
                return Err(Failure::new("MM-3121", Exit::Failure, what)
                    .with_reason(read_exit_message(&layout.log_path(name), disk))
                    .with_next_step(format!(
                        "the whole log is {}",
                        layout.log_path(name).display()
                    )));
            }
        }
        Ok(())
    }

    /// Whether a daemon ended because it could not listen.
    pub fn failed_to_bind(&mut self, layout: &DevDirectory, disk: &dyn Disk) -> bool {
        self.daemons.iter_mut().any(|daemon| {
            daemon.exit_status().is_some_and(|status| !status.success())
                && read_exit_message(&layout.log_path(daemon.name()), disk)
                    .starts_with(BIND_ERROR_PREFIX)
        })
    }

    /// Whether the agent ended because the trust domain denies it.
    pub fn agent_is_denied(&mut self) -> bool {
        let agent = self.daemons.iter_mut().find(|one| one.name() == AGENT_NAME);
        agent
            .and_then(DaemonProcess::exit_status)
            .is_some_and(is_denial)
    }

    /// Stays until too little is left, and says who ends.
    pub async fn supervise(
        &mut self,
        layout: &DevDirectory,
        workload: &DevWorkload,
        disk: &dyn Disk,
    ) -> Result<u8, Failure> {
        let mut told = BTreeSet::new();
        // What a denied agent had joined with.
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
                // Somebody may have started it by hand.
                let in_use = status.code() == Some(EXIT_IN_USE);
                if name == AGENT_NAME && !is_denial(status) && !in_use {
                    let what = format!("the agent ended: {status}");
                    return Err(Failure::new("MM-3122", Exit::Failure, what));
                }
                if !told.insert(name.clone()) {
                    let token = disk.read(&layout.join_token_path(&name)).ok();
                    if name == AGENT_NAME && !in_use && token.is_some() && token != spent_token {
                        print_note("the agent joins again with the new token");
                        *daemon = daemon.restart()?;
                        told.remove(&name);
                    }
                    continue;
                }
                if name == AGENT_NAME && in_use {
                    print_note("another agent runs on this directory");
                } else if name == AGENT_NAME {
                    spent_token = disk.read(&layout.join_token_path(&name)).ok();
                    print_note(&denied(layout, workload, disk));
                } else if was_removed(status, &layout.log_path(&name), disk) {
                    print_note(&removed(layout, &name, disk));
                } else {
                    print_note(&format!("{name} ended: {status}"));
                }
            }
            if servers == 0 {
                return Err(Failure::new("MM-3123", Exit::Failure, "no server is left"));
            }
        }
    }

    /// Says where the logs are.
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

    /// Ends all of them, the agent first.
    pub async fn stop(self) {
        for daemon in self.daemons.into_iter().rev() {
            daemon.stop().await;
        }
    }
}

/// Whether a server ended because an operator removed it.
fn was_removed(status: ExitStatus, log: &Path, disk: &dyn Disk) -> bool {
    status.code() == Some(EXIT_REMOVED)
        && read_exit_message(log, disk).starts_with(REMOVED_ERROR_PREFIX)
}

/// What is said when an operator removed a server; its place is made free for another.
fn removed(layout: &DevDirectory, name: &str, disk: &dyn Disk) -> String {
    let outlook = match layout.remove_daemon_data(name, disk) {
        Ok(()) => "the next start on this directory replaces it".to_owned(),
        Err(error) => format!("its files cannot be removed: {error}"),
    };
    format!("{name} was removed from the cluster; {outlook}")
}

fn is_denial(status: ExitStatus) -> bool {
    status.code() == Some(EXIT_DENIED)
}

/// What is said when the agent was denied: its own error, and what still works.
fn denied(layout: &DevDirectory, workload: &DevWorkload, disk: &dyn Disk) -> String {
    format!(
        "the agent ended: {}\n\
         \x20 It no longer serves anybody. The servers keep running, and their log says who did this:\n\
         \x20   mintmark audit tail\n\
         \x20 To give this node a new identity, make a new token. The agent then starts again by itself:\n\
         \x20   mintmark token generate --spiffe-id {} --write {}",
        read_exit_message(&layout.log_path(AGENT_NAME), disk),
        workload.node_alias,
        layout.join_token_path(AGENT_NAME).display(),
    )
}
