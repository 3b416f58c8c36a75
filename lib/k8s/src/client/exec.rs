//! Runs the credential plugin of a kubeconfig (`exec`), and caches its result.
//!
//! Concurrent requests share a single plugin run and its result, and cancelling a request does not restart the run. A
//! client runs its plugin at most once per [`RERUN_INTERVAL`], no matter how many requests fail.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::environment::Environment;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::Instant;

use super::MESSAGE_MAX;

const API_VERSIONS: [&str; 2] = [
    "client.authentication.k8s.io/v1",
    "client.authentication.k8s.io/v1beta1",
];
const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RERUN_INTERVAL: Duration = Duration::from_secs(5);
/// Safety margin before expiry, so that a credential is still valid when the request reaches the server.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// Maximum size of a plugin's output, per stream.
const OUTPUT_MAX: u64 = 1024 * 1024;

/// The `exec` section of a kubeconfig user.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plugin {
    api_version: String,
    command: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    interactive_mode: Option<String>,
    #[serde(default)]
    provide_cluster_info: bool,
    /// The `spec.cluster` field of the plugin's input, if the plugin requests it.
    #[serde(skip)]
    cluster: Option<Value>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExecCredential {
    api_version: String,
    status: Credential,
}

/// A plugin's result. As in client-go, an empty string means that a field is absent.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Credential {
    pub(super) token: String,
    pub(super) client_certificate_data: String,
    pub(super) client_key_data: String,
    expiration_timestamp: Option<String>,
    #[serde(skip)]
    expires_at: Option<Timestamp>,
}

impl Plugin {
    /// Validates the `exec` section of a kubeconfig that is located in `directory` and whose current cluster is
    /// `cluster`.
    pub(super) fn resolve(mut self, directory: &Path, cluster: Value) -> Result<Self, String> {
        if !API_VERSIONS.contains(&self.api_version.as_str()) {
            let (found, [supported, _]) = (&self.api_version, API_VERSIONS);
            return Err(format!(
                "exec.apiVersion {found:?} is not supported; use {supported} or v1beta1"
            ));
        }
        if self.interactive_mode.as_deref() == Some("Always") {
            return Err("exec.interactiveMode is Always, but a server has no terminal; use a plugin that needs no input".to_owned());
        }
        if !self.is_searched_in_path() {
            self.command = directory.join(&self.command);
        }
        self.cluster = self.provide_cluster_info.then_some(cluster);
        Ok(self)
    }

    fn is_searched_in_path(&self) -> bool {
        !self.command.to_string_lossy().contains('/')
    }

    /// Checks that the program exists, without running it.
    pub(super) fn check_installed(&self, disk: &dyn Disk) -> Result<(), String> {
        let environment = Environment::from_process();
        let own = self.env.iter().flatten().rfind(|one| one.name == "PATH");
        let search_path = own.map(|one| one.value.as_str());
        let search_path = search_path.or(environment.get("PATH")).unwrap_or_default();
        let is_installed = match self.is_searched_in_path() {
            true => std::env::split_paths(search_path)
                .any(|directory| disk.is_file(&directory.join(&self.command))),
            false => disk.is_file(&self.command),
        };
        is_installed.then_some(()).ok_or_else(|| {
            self.problem("is not installed; install it, or set exec.command to its full path")
        })
    }

    fn problem(&self, problem: &str) -> String {
        format!("its credential plugin {} {problem}", self.command.display())
    }

    async fn run(&self) -> Result<Credential, String> {
        let output = tokio::time::timeout(TIMEOUT, self.output()).await;
        let output = output.map_err(|_| format!("did not exit within {} s", TIMEOUT.as_secs()));
        self.parse(&output??)
    }

    async fn output(&self) -> Result<Vec<u8>, String> {
        let mut spec = serde_json::Map::new();
        spec.insert("interactive".to_owned(), false.into());
        spec.extend(self.cluster.clone().map(|one| ("cluster".to_owned(), one)));
        let input = json!({"apiVersion": self.api_version, "kind": "ExecCredential", "spec": spec});
        // Inherit the environment, because cloud providers use it to pass workload identity settings to their tools.
        let mut child = Command::new(&self.command)
            .args(self.args.iter().flatten())
            .envs(self.env.iter().flatten().map(|one| (&one.name, &one.value)))
            .env("KUBERNETES_EXEC_INFO", input.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("cannot be started: {error}"))?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (stdout, stderr, status) =
            tokio::try_join!(read_limited(stdout), read_limited(stderr), child.wait())
                .map_err(|error| format!("failed: {error}"))?;
        if status.success() {
            return Ok(stdout);
        }
        let stderr = String::from_utf8_lossy(&stderr);
        let message = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        let message: String = message.chars().take(MESSAGE_MAX).collect();
        Err(format!("failed with {status}: {message}"))
    }

    fn parse(&self, output: &[u8]) -> Result<Credential, String> {
        // The parser's message may quote the token.
        let ExecCredential {
            api_version,
            mut status,
        } = serde_json::from_slice(output)
            .map_err(|_| "did not print an ExecCredential in JSON")?;
        if api_version != self.api_version {
            return Err(format!(
                "returned {api_version:?}; set exec.apiVersion to that version"
            ));
        }
        if status.token.is_empty() && status.client_certificate_data.is_empty() {
            return Err("returned neither a token nor a client certificate".to_owned());
        }
        let expiry = status.expiration_timestamp.as_deref();
        status.expires_at = expiry
            .map(str::parse::<Timestamp>)
            .transpose()
            .map_err(|error| format!("returned an expirationTimestamp that is {error}"))?;
        Ok(status)
    }
}

async fn read_limited(stream: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if let Some(stream) = stream {
        stream.take(OUTPUT_MAX).read_to_end(&mut output).await?;
    }
    Ok(output)
}

/// The most recent run of a client's plugin.
#[derive(Default)]
pub(super) struct CredentialCache(Mutex<Option<Run>>);

struct Run {
    plugin: Plugin,
    /// When the run ended, and its result.
    outcome: Shared<BoxFuture<'static, (Instant, Outcome)>>,
    is_rejected: bool,
}

type Outcome = Result<Arc<Credential>, String>;

impl Run {
    fn start(plugin: Plugin) -> Self {
        let running = plugin.clone();
        let outcome = async move {
            let result = running.run().await;
            let result = result.map_err(|problem| running.problem(&problem));
            (Instant::now(), result.map(Arc::new))
        };
        Self {
            plugin,
            outcome: outcome.boxed().shared(),
            is_rejected: false,
        }
    }

    fn is_stale(&self, now: Timestamp) -> bool {
        let Some((ended_at, outcome)) = self.outcome.peek() else {
            return false;
        };
        let needed_until = now.saturating_add(EXPIRY_MARGIN);
        let is_valid = outcome
            .as_ref()
            .is_ok_and(|found| found.expires_at.is_none_or(|at| at > needed_until));
        (self.is_rejected || !is_valid) && ended_at.elapsed() >= RERUN_INTERVAL
    }
}

impl CredentialCache {
    /// Returns the cached credential, or runs the plugin. Cancel safe.
    pub(super) async fn get(&self, plugin: Plugin, now: Timestamp) -> Outcome {
        let outcome = {
            let mut last = self.0.lock();
            last.take_if(|run| run.plugin != plugin || run.is_stale(now));
            let run = last.get_or_insert_with(|| Run::start(plugin));
            run.outcome.clone()
        };
        outcome.await.1
    }

    /// Records that the API server responded with 401.
    pub(super) fn reject(&self) {
        let mut last = self.0.lock();
        // A run that is still in progress cannot have produced the rejected credential.
        if let Some(run) = last.as_mut() {
            run.is_rejected = run.outcome.peek().is_some();
        }
    }
}
