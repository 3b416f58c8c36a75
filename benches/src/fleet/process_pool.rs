//! A fleet of processes of the binary under test, so that each release is measured with its own agents.
//!
//! Real nodes have their own disks and cores. These agents therefore store their files in memory, and run at a lower priority
//! than the servers.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::sync::watch;

use super::agent_process::{agent_config, follow_workload};
use super::agent_view::AgentView;
use crate::agent_session::Evidence;
use crate::control_group::ControlGroup;
use crate::process;

/// Of a release build, including the kernel's share and the agent's connection on a server.
const MIB_PER_AGENT: f64 = 4.0;
/// An idle agent has three to five threads, and starts more to write files.
const THREADS_PER_AGENT: usize = 12;
pub const NICENESS: i8 = 10;

pub struct ProcessPool {
    binary: PathBuf,
    children: Mutex<Vec<Child>>,
    group: Option<ControlGroup>,
    directory: TempDir,
    /// Holds the preloaded library, because `/dev/shm` may be mounted with `noexec`.
    build: TempDir,
}

impl ProcessPool {
    pub fn new(binary: &Path) -> Result<Arc<Self>> {
        Self::in_group(binary, None)
    }

    pub fn in_group(binary: &Path, group: Option<ControlGroup>) -> Result<Arc<Self>> {
        let directory = tempfile::tempdir_in("/dev/shm")?;
        let build = tempfile::tempdir()?;
        std::fs::write(build.path().join("relro.c"), include_str!("share_relro.c"))?;
        let mut compiler = Command::new("cc");
        compiler.args("-shared -fPIC -Wall -Wextra -o relro.so relro.c".split(' '));
        let status = compiler
            .current_dir(&build)
            .status()
            .context("cannot run cc")?;
        ensure!(status.success(), "cannot compile share_relro.c");
        let pool = Self {
            binary: binary.canonicalize()?,
            children: Mutex::default(),
            group,
            directory,
            build,
        };
        // Otherwise a broken launcher would appear only as a timeout of every agent.
        let trial = pool.command(NICENESS).arg("--version").output()?;
        ensure!(trial.status.success(), "cannot start agents: {trial:?}");
        Ok(Arc::new(pool))
    }

    /// Fails with the remedy if `count` more agents would exhaust the machine.
    pub fn check_capacity(&self, count: usize) -> Result<()> {
        let fitting = (process::available_mib() / MIB_PER_AGENT) as usize;
        ensure!(
            count <= fitting,
            "the available memory holds only {fitting} more agents: lower --agents"
        );
        let threads = (self.children.lock().unwrap().len() + count) * THREADS_PER_AGENT;
        let limit = std::fs::read_to_string("/proc/sys/kernel/pid_max")?;
        ensure!(
            threads <= limit.trim().parse()?,
            "too few process IDs: run `sysctl kernel.pid_max={threads}`"
        );
        Ok(())
    }

    /// Writes an agent's files. Returns their directory, and a future that starts the agent and acts as its workload.
    pub fn prepare(
        self: &Arc<Self>,
        servers: &[String],
        pin: &[u8],
        evidence: &Evidence,
        extra_config: &str,
        views: watch::Sender<AgentView>,
    ) -> Result<(PathBuf, BoxFuture<'static, Result<()>>)> {
        let directory = self.write_files(servers, pin, evidence, extra_config)?;
        // Tasks outlive the fleet, but the processes must end before the servers do.
        let (pool, path) = (Arc::downgrade(self), directory.clone());
        let running = async move {
            pool.upgrade()
                .context("the fleet has ended")?
                .spawn(&directory, NICENESS)?;
            follow_workload(directory, views).await
        };
        Ok((path, running.boxed()))
    }

    /// Returns the directory to pass to [`Self::spawn`].
    pub fn write_files(
        &self,
        servers: &[String],
        pin: &[u8],
        evidence: &Evidence,
        extra_config: &str,
    ) -> Result<PathBuf> {
        let directory = tempfile::tempdir_in(&self.directory)?.keep();
        let config = agent_config(&directory, servers, pin) + &install(evidence, &directory)?;
        // Otherwise every agent would hash the generator's executable.
        std::fs::write(
            directory.join("config.toml"),
            config + "\nworkload.discover_path = false\n" + extra_config,
        )?;
        Ok(directory)
    }

    fn command(&self, niceness: i8) -> Command {
        let mut command = Command::new("nice");
        command.args(["-n", &niceness.to_string()]);
        if let Some(group) = &self.group {
            command.arg("sh").args(group.shell_arguments());
        }
        command
            .args("choom -n 1000 -- setarch --addr-no-randomize env".split(' '))
            .arg(format!(
                "LD_PRELOAD={}/relro.so",
                self.build.path().display()
            ))
            .arg(&self.binary)
            .env("SHARED_RELRO", self.directory.path().join("relro"))
            .stdin(Stdio::null());
        command
    }

    pub fn spawn(&self, directory: &Path, niceness: i8) -> Result<()> {
        let log = File::create(directory.join("output.log"))?;
        let mut command = self.command(niceness);
        command
            .args(["agent", "run", "--config"])
            .arg(directory.join("config.toml"));
        let child = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        self.children.lock().unwrap().push(child);
        Ok(())
    }

    /// Fails if an agent has exited, which invalidates the measurements.
    pub fn check_running(&self) -> Result<()> {
        if let Some(status) = self.exit_statuses().first() {
            anyhow::bail!("an agent has ended with {status}");
        }
        Ok(())
    }

    pub fn exit_statuses(&self) -> Vec<ExitStatus> {
        let mut children = self.children.lock().unwrap();
        children
            .iter_mut()
            .filter_map(|child| child.try_wait().ok().flatten())
            .collect()
    }
}

impl Drop for ProcessPool {
    fn drop(&mut self) {
        let children = self.children.get_mut().unwrap();
        children.iter_mut().for_each(|child| drop(child.kill()));
        children.iter_mut().for_each(|child| drop(child.wait()));
    }
}

/// Stores the evidence, and returns the configuration keys for it.
pub fn install(evidence: &Evidence, directory: &Path) -> Result<String> {
    let node = match evidence {
        Evidence::JoinToken(token) => return Ok(format!("join_token = {token:?}")),
        Evidence::Certificate(node) => node,
    };
    let (certificate, key) = (directory.join("node.pem"), directory.join("node.key"));
    std::fs::write(&certificate, node.certificate.pem())?;
    std::fs::write(&key, node.key.serialize_pem())?;
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600))?;
    Ok(format!(
        "attestation.x509pop = {{ certificate_path = {certificate:?}, private_key_path = {key:?} }}"
    ))
}
