//! A development cluster (`mintmark dev --dir`), for the time of one test.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use serde::Deserialize;

use super::cluster::current_uid;
use super::{binary, wait};

/// How long a cluster may take to come up on a busy machine. Not a promise about speed.
pub const START_LIMIT: Duration = Duration::from_secs(90);
/// Exit code of a command that no server took.
const UNAVAILABLE: i32 = 5;
/// How long it may take to end there.
const END_LIMIT: Duration = Duration::from_secs(60);

/// `DIR/endpoints.json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Endpoints {
    /// Name of the trust domain.
    pub trust_domain: String,
    /// Workload API address, `unix:///…`.
    pub workload_socket: String,
    /// The agent's admin socket.
    pub agent_admin_socket: PathBuf,
    /// Trust bundle in PEM.
    pub bundle: PathBuf,
    /// SPIFFE ID registered for the current user.
    pub workload_spiffe_id: String,
    pub servers: Vec<ServerEndpoint>,
    /// Process id of the agent.
    pub agent_pid: i32,
}

impl Endpoints {
    /// The node's alias, which is the parent of its entries.
    pub fn node_alias(&self) -> String {
        format!("spiffe://{}/node/dev", self.trust_domain)
    }
}

/// One server of the cluster.
#[derive(Debug, Clone, Deserialize)]
pub struct ServerEndpoint {
    pub name: String,
    /// gRPC address, `host:port`.
    pub api: String,
    /// Address of the peer listener.
    #[serde(default)]
    pub peer: String,
    /// Address of probes, metrics and the status page.
    #[serde(default)]
    pub http: String,
    /// Private admin socket.
    pub admin_socket: PathBuf,
    pub pid: i32,
}

/// A running development cluster; it ends with the value.
#[derive(Debug)]
pub struct DevCluster {
    child: Child,
    directory: PathBuf,
    _temporary: Option<tempfile::TempDir>,
}

impl DevCluster {
    /// Starts a cluster in a directory of its own and waits until an SVID can be fetched.
    pub fn start(arguments: &[&str]) -> Self {
        Self::start_release(binary::mintmark_binary(), arguments)
    }

    /// Like [`Self::start`], with the daemons of another release. Commands still use the current CLI.
    pub fn start_release(release: &Path, arguments: &[&str]) -> Self {
        let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        let directory = temporary.path().to_owned();
        Self::spawn(release, directory, arguments, Some(temporary)).wait_until_serving()
    }

    /// Starts a cluster on a directory that outlives it.
    pub fn start_in(directory: &Path, arguments: &[&str]) -> Self {
        Self::spawn_in(directory, arguments).wait_until_serving()
    }

    /// Like [`Self::start_in`], but does not wait.
    pub fn spawn_in(directory: &Path, arguments: &[&str]) -> Self {
        Self::spawn(
            binary::mintmark_binary(),
            directory.to_owned(),
            arguments,
            None,
        )
    }

    fn spawn(
        release: &Path,
        directory: PathBuf,
        arguments: &[&str],
        temporary: Option<tempfile::TempDir>,
    ) -> Self {
        let _ = std::fs::remove_file(directory.join("endpoints.json"));
        std::fs::create_dir_all(&directory).unwrap();
        let log = std::fs::File::create(directory.join("test-output.log")).unwrap();
        let child = Command::new(release)
            .arg("dev")
            .arg("--dir")
            .arg(&directory)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self {
            child,
            directory,
            _temporary: temporary,
        }
    }

    #[must_use]
    pub fn wait_until_serving(mut self) -> Self {
        let ready = wait::wait_until("the cluster serves an SVID", START_LIMIT, || {
            if let Some(status) = self.child.try_wait().unwrap() {
                return Some(Err(status));
            }
            let endpoints = self.directory.join("endpoints.json").exists();
            (endpoints && self.run(&["x509", "fetch", "-o", "json"]).status.success())
                .then_some(Ok(()))
        });
        if let Err(status) = ready {
            panic!("the cluster ended with {status}:\n{}", self.output());
        }
        self
    }

    /// The cluster's output so far.
    pub fn output(&self) -> String {
        std::fs::read_to_string(self.directory.join("test-output.log")).unwrap_or_default()
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Where everything is.
    pub fn endpoints(&self) -> Endpoints {
        let text = std::fs::read_to_string(self.directory.join("endpoints.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }

    /// Runs `mintmark` with these arguments against this cluster.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// A `mintmark` command against this cluster, not yet started.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary::mintmark_binary());
        command
            .args(arguments)
            .env("MINTMARK_DIR", &self.directory)
            .stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and parses its JSON output. On a busy machine a leader
    /// election may be in progress; the command then has no effect, and is retried.
    pub fn json(&self, arguments: &[&str]) -> serde_json::Value {
        let arguments = [arguments, &["-o", "json"]].concat();
        let output = wait::wait_until("a server answers", START_LIMIT, || {
            let output = self.run(&arguments);
            (output.status.code() != Some(UNAVAILABLE)).then_some(output)
        });
        assert!(
            output.status.success(),
            "{arguments:?}: {}\n{}\n--- cluster:\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            self.output()
        );
        serde_json::from_slice(&output.stdout).unwrap_or_else(|e| {
            panic!(
                "{arguments:?} printed no JSON ({e}): {}",
                String::from_utf8_lossy(&output.stdout)
            )
        })
    }

    /// Creates an entry for all processes of this user, and returns its SPIFFE ID and its identifier.
    pub fn register(&self, name: &str, more: &[&str]) -> (String, String) {
        let endpoints = self.endpoints();
        let spiffe_id = format!("spiffe://{}/{name}", endpoints.trust_domain);
        let parent = endpoints.node_alias();
        let user = format!("unix:uid:{}", current_uid());
        let create = ["entry", "create", "--parent-id", &parent];
        let whom = ["--spiffe-id", &spiffe_id, "--selector", &user];
        let entry = self.json(&[&create[..], &whom, more].concat());
        (spiffe_id, entry["id"].as_str().unwrap().to_owned())
    }

    /// Waits until the cluster exits.
    pub fn wait_until_ended(mut self) -> std::process::ExitStatus {
        let child = &mut self.child;
        wait::wait_until("the cluster ends", END_LIMIT, || child.try_wait().unwrap())
    }

    /// Ends the cluster as Ctrl-C does and waits for it.
    pub fn stop(mut self) -> std::process::ExitStatus {
        send_signal(self.child.id(), "INT");
        let child = &mut self.child;
        wait::wait_until("the cluster ends", END_LIMIT, || child.try_wait().unwrap())
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_some()) {
            return;
        }
        send_signal(self.child.id(), "TERM");
        for _ in 0..500 {
            if self.child.try_wait().is_ok_and(|status| status.is_some()) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a signal (`KILL`, `TERM`, `INT`, `HUP`) to a process. One that is killed takes a moment to die, in which it
/// still takes connections; that moment is waited for.
pub fn send_signal(pid: u32, name: &str) {
    let Ok(signal) = format!("SIG{name}").parse::<Signal>() else {
        // `nix` does not support real-time signals, which callers pass by number.
        Command::new("kill")
            .arg(format!("-{name}"))
            .arg(pid.to_string())
            .status()
            .expect("cannot run kill: install the procps package");
        return;
    };
    // The process may have exited already.
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    if signal == Signal::SIGKILL {
        wait::wait_until("the process is dead", Duration::from_secs(10), || {
            is_dead(pid).then_some(())
        });
    }
}

/// Kills a process group, and waits until its members have closed their files.
pub(super) fn kill_group(group: u32) {
    let group = Pid::from_raw(group.cast_signed());
    let _ = killpg(group, Signal::SIGKILL);
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        if let Ok(pid) = process.file_name().to_string_lossy().parse()
            && getpgid(Some(Pid::from_raw(pid))) == Ok(group)
        {
            send_signal(pid.cast_unsigned(), "KILL");
        }
    }
}

/// Whether it has ended, even if its parent has not noticed yet. Its locks and sockets last until its last thread exits.
pub(super) fn is_dead(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let mut stats = threads
        .flatten()
        .flatten()
        .flat_map(|thread| std::fs::read_to_string(thread.path().join("stat")));
    // The state follows the name, which may have any characters in it.
    stats.all(|stat| {
        stat.rsplit(") ")
            .next()
            .unwrap_or_default()
            .starts_with(['Z', 'X'])
    })
}
