//! The agent's admin socket (`mintmark.agentadmin.v1.AgentAdmin`): reports status, and explains why a workload has or
//! lacks an identity.
//!
//! The service is read-only and never returns keys or tokens. Only root and the agent's user can connect.

use std::sync::Arc;

use mintmark_identity::{
    clock::Timestamp,
    selector::{Selector, Selectors},
    spiffe_id::SpiffeId,
};
use mintmark_proto::mintmark::{
    agentadmin::v1::{
        ExplainRequest, ExplainResponse, GetStatusRequest, Match, NearMatch, Status as AgentStatus,
        Unreadable,
        agent_admin_server::{AgentAdmin, AgentAdminServer},
        explain_request::Target,
    },
    state::v1 as pb,
};
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use crate::{
    agent_svid::refusal::CurrentServerRefusal,
    cache::{entries::CachedEntry, state::AgentState},
    code,
    connection::ServerClient,
    grpc_status,
    local_api::LocalApiState,
    server_tls::OwnSvid,
    storage_health::StorageHealth,
    workload::attestor::{AttestError, AttestedProcess, ContainerName, PodKey},
};
use mintmark_identity::tls::SvidSource;

/// Maximum number of near matches to report.
const NEAR_MATCHES_MAX: usize = 10;
/// Maximum request size, in bytes.
const REQUEST_MAX: usize = 16 << 10;

/// Implements the agent's admin API.
#[derive(Clone, Debug)]
pub struct AgentAdminService {
    pub local_api: LocalApiState,
    pub own_svid: OwnSvid,
    /// The reason that servers currently reject the agent, if any.
    pub server_refusal: CurrentServerRefusal,
    pub servers: ServerClient,
    /// Whether an update stream is open.
    pub connected: watch::Receiver<bool>,
    pub started_at: Timestamp,
    pub storage: StorageHealth,
    /// The configured brokers.
    pub brokers: Vec<SpiffeId>,
}

impl AgentAdminService {
    #[must_use]
    pub fn service(self) -> AgentAdminServer<Self> {
        AgentAdminServer::new(self).max_decoding_message_size(REQUEST_MAX)
    }

    fn agent_id(&self) -> String {
        self.own_svid
            .svid()
            .map_or_else(String::new, |svid| svid.spiffe_id().to_string())
    }

    /// Returns the configured brokers that have no entry and therefore cannot authenticate.
    fn unregistered_brokers(&self, state: &AgentState) -> Vec<String> {
        let is_unknown = |id: &&SpiffeId| state.entries.with_spiffe_id(id).is_empty();
        let unknown = self.brokers.iter().filter(is_unknown);
        unknown.map(ToString::to_string).collect()
    }

    fn explain_selectors(&self, state: &AgentState, process: &AttestedProcess) -> ExplainResponse {
        let now = self.local_api.now();
        let identities = state.identities(&process.selectors, now);
        let matches = identities.iter().map(|one| {
            let found = self.explain_match(state, &one.entry);
            if one.serves_x509() {
                return found;
            }
            Match {
                entry: found.entry,
                since_ms: found.since_ms,
                svid_problem: one.key_type_conflict(&identities).unwrap_or_default(),
                ..Match::default()
            }
        });
        let hidden = state.entries.hidden_by_hint(&process.selectors, now);
        let hidden = hidden.iter().map(|held| Match {
            entry: Some(held.entry.as_ref().into()),
            since_ms: held.received_at.unix_millis(),
            svid_problem: format!(
                "an older matching entry also has the hint {:?}; give each entry its own hint",
                held.entry.hint
            ),
            ..Match::default()
        });
        let near = state
            .entries
            .near_matches(&process.selectors, now, NEAR_MATCHES_MAX);
        let missing = near.iter().flat_map(|near| &near.missing);
        let off = self
            .local_api
            .workload_attestors
            .disabled_selectors(missing);
        let unreadable = process.unreadable.iter().chain(&off);
        ExplainResponse {
            selectors: to_wire(&process.selectors),
            unreadable: unreadable
                .map(|unreadable| Unreadable {
                    selector: unreadable.selector.clone(),
                    reason: unreadable.reason.clone(),
                })
                .chain(process.unchecked.iter().map(|gap| Unreadable {
                    selector: gap.scope.clone(),
                    reason: gap.reason.clone(),
                }))
                .collect(),
            matches: matches.chain(hidden).collect(),
            near: near
                .iter()
                .map(|near| NearMatch {
                    entry: Some(near.entry.entry.as_ref().into()),
                    missing: near.missing.iter().map(pb::Selector::from).collect(),
                })
                .collect(),
            ..ExplainResponse::default()
        }
    }

    fn explain_match(&self, state: &AgentState, cached_entry: &CachedEntry) -> Match {
        let svid = state.svids.get(&cached_entry.entry.id);
        let problem = self
            .local_api
            .cache
            .last_failed_attempt(&cached_entry.entry.id);
        let millis = |at: Option<Timestamp>| at.map_or(0, Timestamp::unix_millis);
        let is_prefetched =
            !cached_entry.is_shared && !cached_entry.entry.disable_x509_svid_prefetch;
        Match {
            issued_on_first_use: !is_prefetched && svid.is_none() && problem.is_none(),
            entry: Some(cached_entry.entry.as_ref().into()),
            since_ms: cached_entry.received_at.unix_millis(),
            svid_issued_at_ms: millis(svid.map(|svid| svid.received_at)),
            svid_not_after_ms: millis(svid.map(|svid| svid.validity.not_after)),
            svid_problem: problem.map_or_else(String::new, |attempt| attempt.problem),
            serial: svid.map_or_else(String::new, |svid| svid.serial.clone()),
        }
    }

    async fn explain_target(
        &self,
        state: &AgentState,
        target: Target,
    ) -> Result<ExplainResponse, Status> {
        match target {
            Target::Pid(pid) => {
                let pid =
                    u32::try_from(pid).map_err(|_| grpc_status::malformed("pid is negative"))?;
                let attested = self
                    .local_api
                    .workload_attestors
                    .attest_pid(pid)
                    .await
                    .map_err(|error| {
                        let text = match error {
                            // The CLI of release 0.5 matches on "is gone".
                            AttestError::ProcessExited => {
                                format!("process {pid} is gone, or is not on this node")
                            }
                            error => error.to_string(),
                        };
                        grpc_status::status_with_code(
                            Code::NotFound,
                            code::CALLER_NOT_ATTESTED,
                            &text,
                        )
                    })?;
                Ok(self.explain_selectors(state, &attested))
            }
            Target::Uid(uid) => {
                let attested = self.local_api.workload_attestors.describe_user(uid).await;
                Ok(self.explain_selectors(state, &attested))
            }
            Target::Pod(pod) => {
                let container = ContainerName {
                    pod: PodKey {
                        namespace: pod.namespace,
                        name: pod.pod,
                    },
                    container: pod.container,
                };
                let described = self
                    .local_api
                    .workload_attestors
                    .describe_container(&container)
                    .await;
                let described = described.ok_or_else(|| {
                    let PodKey { namespace, name } = &container.pod;
                    let text = format!(
                        "the kubelet on this node does not list the pod {namespace}/{name}, or is not responding"
                    );
                    grpc_status::status_with_code(Code::NotFound, code::CALLER_NOT_ATTESTED, &text)
                })?;
                Ok(self.explain_selectors(state, &described))
            }
            Target::SpiffeId(id) => {
                let id = SpiffeId::parse(&id)
                    .map_err(|error| grpc_status::malformed(&format!("spiffe_id: {error}")))?;
                let found = state.entries.with_spiffe_id(&id);
                let matches = found
                    .iter()
                    .map(|held| self.explain_match(state, held))
                    .collect();
                Ok(ExplainResponse {
                    matches,
                    ..ExplainResponse::default()
                })
            }
        }
    }
}

fn to_wire(selectors: &Selectors) -> Vec<pb::Selector> {
    selectors
        .iter()
        .map(|selector: &Selector| pb::Selector::from(selector))
        .collect()
}

impl AgentAdmin for AgentAdminService {
    async fn get_status(
        &self,
        _request: Request<GetStatusRequest>,
    ) -> Result<Response<AgentStatus>, Status> {
        self.storage.check_now().await;
        let state: Arc<AgentState> = self.local_api.cache.current();
        let own = self.own_svid.svid();
        let refused = self.server_refusal.get();
        let refused = refused.as_deref();
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        let position = state.position.unwrap_or_default();
        Ok(Response::new(AgentStatus {
            agent_id: self.agent_id(),
            trust_domain: state.trust_domain.to_string(),
            svid_not_after_ms: own.map_or(0, |svid| svid.validity().not_after.unix_millis()),
            server: self
                .servers
                .current()
                .map_or_else(String::new, |server| server.to_string()),
            connected: *self.connected.borrow(),
            last_update_ms: state.last_update_at.map_or(0, Timestamp::unix_millis),
            epoch: position.epoch,
            index: position.index,
            entries: count(state.entries.len()),
            cached_svids: count(state.svids.len()),
            streams: count(self.local_api.streams.count()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at_ms: self.started_at.unix_millis(),
            bundle_sequence: state.bundle_sequence,
            refusal: refused.map_or_else(String::new, |refused| refused.reason.clone()),
            way_back: refused.map_or_else(String::new, |refused| refused.remedy.clone()),
            node_names: state.node.names.clone(),
            namesakes: state.node.conflicting_agents.clone(),
            health: Some(self.local_api.node_reporter.health()),
            unregistered_brokers: self.unregistered_brokers(&state),
            attestation_problem: self
                .local_api
                .workload_attestors
                .recent_problem
                .description()
                .unwrap_or_default(),
        }))
    }

    async fn explain(
        &self,
        request: Request<ExplainRequest>,
    ) -> Result<Response<ExplainResponse>, Status> {
        let state = self.local_api.cache.current();
        let target = request.into_inner().target;
        let target = target
            .ok_or_else(|| grpc_status::malformed("specify a PID, a UID, a pod or a SPIFFE ID"))?;
        let explained = self.explain_target(&state, target).await?;
        Ok(Response::new(ExplainResponse {
            agent_id: self.agent_id(),
            last_update_ms: state.last_update_at.map_or(0, Timestamp::unix_millis),
            connected: *self.connected.borrow(),
            health: Some(self.local_api.node_reporter.health()),
            ..explained
        }))
    }
}
