//! The `docker` workload attestor for Docker and Podman, with the default `docker:…` selectors of SPIRE's attestor.
//!
//! A process outside any container gets no selectors, and the engine is not queried. Any process can name a cgroup
//! after a container, so a container is accepted only if the process shares its root cgroups (`control_groups`) with
//! the container's init process.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use mintmark_runtime::{
    Host, dial::DialTarget, disk::Disk, error_text::describe_with_causes, http::client::HttpClient,
};
use parking_lot::Mutex;
use serde::Deserialize;

use super::{
    attestor::{
        AttestError, AttestationSlot, AttestedProcess, AttestorDependency, DependencyProblem,
        WorkloadAttestor,
    },
    control_groups::ControlGroups,
    lookups::Lookup,
    procfs::ProcessInfo,
};

pub const SELECTOR_KIND: &str = "docker";

/// Timeout per request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delays while the engine is unreachable, the same as in SPIRE's agent.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(400),
];
/// Maximum size of the response for one container.
const ANSWER_MAX: usize = 4 << 20;
/// Maximum number of candidate containers queried per process, since any process can create nested cgroups that are
/// named like containers.
const NESTED_CONTAINERS_MAX: usize = 4;
/// Maximum number of containers cached as a fallback in case the engine is unreachable.
const KNOWN_CONTAINERS_MAX: usize = 1_024;

/// Attests workloads by their Docker or Podman container.
#[derive(Debug)]
pub struct DockerAttestor {
    disk: Arc<dyn Disk>,
    process_info: Arc<dyn ProcessInfo>,
    engine: HttpClient,
    /// The newest API version that the engine reported. Engines are dropping support for unversioned requests.
    api_version: Mutex<Option<String>>,
    known: Mutex<BTreeMap<String, KnownContainer>>,
}

/// A container, and the root cgroups that all its processes share.
#[derive(Clone, Debug)]
struct KnownContainer {
    root: ControlGroups,
    container: Arc<Container>,
}

/// The engine's description of a container.
#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "PascalCase")]
struct Container {
    /// The digest of the image's configuration.
    image: String,
    state: State,
    config: Config,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    /// The PID of the init process, or 0 if the container is not running.
    pid: u32,
}

/// Lists may be `null`.
#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    image: String,
    labels: Option<BTreeMap<String, String>>,
    env: Option<Vec<String>>,
}

impl DockerAttestor {
    /// Creates an attestor for the engine at this socket.
    #[must_use]
    pub fn new(host: &Host, process_info: Arc<dyn ProcessInfo>, socket: PathBuf) -> Self {
        Self {
            disk: Arc::clone(&host.disk),
            process_info,
            engine: HttpClient {
                network: Arc::clone(&host.network),
                target: DialTarget::Unix(socket),
                timeout: TIMEOUT,
                response_bytes_max: ANSWER_MAX,
            },
            api_version: Mutex::default(),
            known: Mutex::default(),
        }
    }

    /// Returns a process's cgroups and its candidate containers.
    async fn look(&self, pid: u32) -> Result<(ControlGroups, Vec<String>), AttestError> {
        let proc = Arc::clone(&self.process_info);
        let look = move || {
            let (agent, groups) = (proc.control_groups(None)?, proc.control_groups(Some(pid))?);
            let ids = groups
                .candidate_container_ids(&agent)
                .into_iter()
                .take(NESTED_CONTAINERS_MAX);
            let ids = ids.map(str::to_owned).collect();
            Ok((groups, ids))
        };
        let found = self.disk.run(look).await.and_then(|found| found);
        found.map_err(|error| AttestError::from_io_error(pid, &error))
    }

    /// Queries the engine. Returns `None` for a 404 response.
    async fn ask(&self, path: &str, waits: bool) -> Result<Option<Bytes>, DependencyProblem> {
        let (version, is_new) = self.api_version(waits).await?;
        let mut answer = self.send(&format!("{version}{path}"), waits).await?;
        // The engine may have been replaced by one that no longer supports this version.
        if answer.status() == StatusCode::BAD_REQUEST && !is_new {
            self.remember_api_version(None);
            let (version, _) = self.api_version(waits).await?;
            answer = self.send(&format!("{version}{path}"), waits).await?;
        }
        match answer.status() {
            StatusCode::OK => Ok(Some(answer.into_body())),
            StatusCode::NOT_FOUND => Ok(None),
            status => Err(self.problem(&format!("{} returned {status}", self.engine.target))),
        }
    }

    /// Returns the path prefix, such as `/v1.44`, and whether it was just queried instead of cached.
    async fn api_version(&self, waits: bool) -> Result<(String, bool), DependencyProblem> {
        let known = self.api_version.lock().clone();
        if let Some(known) = known {
            return Ok((known, false));
        }
        let answer = self.send("/_ping", waits).await?;
        // A proxy in front of the engine may allow only container requests.
        if answer.status() != StatusCode::OK {
            return Ok((String::new(), true));
        }
        let version = answer.headers().get("api-version");
        let version = version.and_then(|version| version.to_str().ok());
        let is_number = |text: &&str| text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        let version = version.filter(is_number);
        let prefix = version.map_or_else(String::new, |version| format!("/v{version}"));
        self.remember_api_version(Some(prefix.clone()));
        Ok((prefix, true))
    }

    fn remember_api_version(&self, version: Option<String>) {
        *self.api_version.lock() = version;
    }

    async fn send(&self, path: &str, waits: bool) -> Result<Response<Bytes>, DependencyProblem> {
        let started = tokio::time::Instant::now();
        let mut retries = RETRY_DELAYS.iter().filter(|_| waits);
        loop {
            let request = Request::get(path).body(Bytes::new());
            let request = request.map_err(|error| self.problem(&error.to_string()))?;
            match (self.engine.send(request).await, retries.next()) {
                (Ok(answer), _) => return Ok(answer),
                (Err(_), Some(delay)) if started.elapsed() < TIMEOUT => {
                    tokio::time::sleep(*delay).await
                }
                (Err(error), _) => return Err(self.problem(&describe_with_causes(&error))),
            }
        }
    }

    fn problem(&self, description: &str) -> DependencyProblem {
        let advice = "check that workload.docker.socket is the Docker or Podman socket, and that the agent has \
             permission to open it";
        DependencyProblem {
            description: format!("the container engine at {description}"),
            advice: advice.to_owned(),
        }
    }

    /// Looks up a running container.
    async fn container(
        &self,
        id: &str,
        waits: bool,
    ) -> Result<Option<KnownContainer>, DependencyProblem> {
        let path = format!("/containers/{id}/json");
        let answer = match self.ask(&path, waits).await {
            Ok(Some(answer)) => answer,
            Ok(None) => return Ok(None),
            Err(problem) => {
                // Fall back to the cache: these fields never change while a container runs.
                let known = self.known.lock();
                return known.get(id).cloned().map(Some).ok_or(problem);
            }
        };
        let container: Container = serde_json::from_slice(&answer)
            .map_err(|error| self.problem(&format!("{}: {error}", self.engine.target)))?;
        // The container may have exited in the meantime.
        let first = self.look(container.state.pid).await;
        if let Err(error @ AttestError::Unreadable { .. }) = &first {
            return Err(DependencyProblem {
                description: error.to_string(),
                advice: "check that the agent can read /proc".to_owned(),
            });
        }
        let Some(root) = first
            .ok()
            .and_then(|(groups, _)| groups.container_root_cgroups(id))
        else {
            return Ok(None);
        };
        let known = KnownContainer {
            root,
            container: Arc::new(container),
        };
        let mut all = self.known.lock();
        all.insert(id.to_owned(), known.clone());
        if all.len() > KNOWN_CONTAINERS_MAX {
            all.pop_first();
        }
        Ok(Some(known))
    }
}

#[async_trait]
impl WorkloadAttestor for DockerAttestor {
    fn kind(&self) -> &'static str {
        SELECTOR_KIND
    }

    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        if attestation_slot.unneeded.contains(&Lookup::DockerContainer) {
            return Ok(AttestedProcess::skipping(Lookup::DockerContainer));
        }
        let waits = attestation_slot.has_waiting_caller();
        drop(attestation_slot);
        let mut attested = AttestedProcess::default();
        let (groups, ids) = self.look(pid).await?;
        for id in &ids {
            match self.container(id, waits).await {
                Ok(Some(known))
                    if groups.container_root_cgroups(id).as_ref() == Some(&known.root) =>
                {
                    let (groups, _) = self.look(pid).await?;
                    if groups.container_root_cgroups(id).as_ref() == Some(&known.root) {
                        known.container.add_to(&mut attested);
                    } else {
                        attested.add_unreadable(
                            SELECTOR_KIND,
                            "the process moved to another container during attestation",
                        );
                    }
                    return Ok(attested);
                }
                Ok(_) => {}
                Err(problem) => {
                    attested.add_unchecked(SELECTOR_KIND, problem.text());
                    return Ok(attested);
                }
            }
        }
        if !ids.is_empty() {
            let engine = &self.engine.target;
            let reason = format!(
                "the process is in a container that is not managed by the engine at {engine}"
            );
            attested.add_unreadable(SELECTOR_KIND, reason);
        }
        Ok(attested)
    }

    async fn check_dependency(&self) -> Option<AttestorDependency> {
        Some(AttestorDependency {
            kind: SELECTOR_KIND,
            name: format!("the container engine at {}", self.engine.target),
            problem: self.ask("/_ping", false).await.err(),
        })
    }
}

impl Container {
    fn add_to(&self, process: &mut AttestedProcess) {
        let Self { image, config, .. } = self;
        for (key, value) in config.labels.iter().flatten() {
            process.add(SELECTOR_KIND, "label", &format!("{key}:{value}"));
        }
        for variable in config.env.iter().flatten() {
            process.add(SELECTOR_KIND, "env", variable);
        }
        if !config.image.is_empty() {
            process.add(SELECTOR_KIND, "image_id", &config.image);
        }
        if !image.is_empty() {
            process.add(SELECTOR_KIND, "image_config_digest", image);
        }
    }
}

#[cfg(test)]
mod tests;
