//! SPIRE's `Agent` service.
//!
//! A ban or an eviction takes effect when its command is committed (see `mintmark_state::agents`). A renewed agent SVID
//! replaces the previous one only once the agent has presented it. Initial attestation is in `attest`.

mod ban_notes;
mod filter;
pub mod pruning;
mod token;

use std::time::Duration;

use mintmark_access::proposer::Proposer;
use mintmark_access::{Action, Caller, Permit};
use mintmark_attestation::registry::Attestors;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::convert::agent::agent_to_spire;
use mintmark_proto::convert::svid::join_token_to_spire;
use mintmark_proto::header::BAN_NOTE_HEADER;
use mintmark_proto::mintmark::approval::v1::JoinNode;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::raft::v1::{BanAgent, CreateJoinToken, EvictAgent, command};
use mintmark_proto::mintmark::state::v1::{AttestedNode, JoinToken};
use mintmark_proto::spire::{agent as wire, types};
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_state::State;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use self::ban_notes::ban_notes;
use self::filter::AgentFilter;
use self::token::NewJoinToken;
use super::filter::PageRequest;
use super::svid::x509_to_wire;
use crate::issuance::admission::AgentWork;
use crate::issuance::svid_requests::SvidRequestHandler;
use crate::request::error::{ApiError, missing_agent_error};
use crate::request::{RequestGuard, parse_idempotency_key};

/// Number of agents scanned per step. Commands can be applied between steps.
const AGENTS_PER_SCAN_STEP: usize = 1_000;

/// Implements SPIRE's `Agent` service.
#[derive(Debug, Clone)]
pub struct AgentService {
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
    pub attestors: Attestors,
}

impl wire::agent_server::Agent for AgentService {
    async fn count_agents(
        &self,
        request: Request<wire::CountAgentsRequest>,
    ) -> Result<Response<wire::CountAgentsResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::CountAgents).await?;
        let filter = AgentFilter::from_count_request(request.get_ref().filter.as_ref())?;
        let mut count = 0_usize;
        self.find(&caller, &permit, None, |nodes| {
            let passing = nodes.iter().filter(|node| filter.matches(node));
            count = count.saturating_add(passing.count());
            true
        })
        .await;
        let count = i32::try_from(count).unwrap_or(i32::MAX);
        Ok(Response::new(wire::CountAgentsResponse { count }))
    }

    async fn list_agents(
        &self,
        request: Request<wire::ListAgentsRequest>,
    ) -> Result<Response<wire::ListAgentsResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::ListAgents).await?;
        let request = request.get_ref();
        let filter = AgentFilter::from_list_request(request.filter.as_ref())?;
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let after = (!page.after.is_empty())
            .then(|| SpiffeId::parse(&page.after))
            .transpose();
        let after = after.map_err(|error| ApiError::invalid("page_token", error))?;
        let mask = request.output_mask.as_ref();
        // Fetch one extra agent to find out whether there is a next page.
        let wanted = page.size.saturating_add(1);
        let mut found: Vec<AttestedNode> = Vec::new();
        self.find(&caller, &permit, after, |nodes| {
            let passing = nodes.iter().copied().filter(|node| filter.matches(node));
            found.extend(passing.take(wanted.saturating_sub(found.len())).cloned());
            found.len() < wanted
        })
        .await;
        let (nodes, next_page_token) = page.take_page(found.iter(), |node| node.agent_id.as_str());
        let agents = nodes.into_iter().map(|node| agent_to_spire(node, mask));
        let agents: Result<Vec<_>, _> = agents.collect();
        Ok(Response::new(wire::ListAgentsResponse {
            agents: agents.map_err(ApiError::Convert)?,
            next_page_token,
        }))
    }

    async fn get_agent(
        &self,
        request: Request<wire::GetAgentRequest>,
    ) -> Result<Response<types::Agent>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::GetAgent).await?;
        let request = request.get_ref();
        let id = self.agent_id(request.id.as_ref())?;
        let mask = request.output_mask.as_ref();
        let found = self.guard.consensus.read(|state| {
            let agent = permit.view(state).agent(&id);
            agent.map(|node| agent_to_spire(node, mask))
        });
        let found = found.ok_or_else(|| ApiError::NotFound {
            item_name: format!("agent {id}"),
        })?;
        Ok(Response::new(found.map_err(ApiError::Convert)?))
    }

    async fn delete_agent(
        &self,
        request: Request<wire::DeleteAgentRequest>,
    ) -> Result<Response<()>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::DeleteAgent).await?;
        let key = parse_idempotency_key(&request)?;
        let agent_id = self.named_agent(request.get_ref().id.as_ref()).await?;
        let body = command::Body::EvictAgent(EvictAgent { agent_id });
        let proposer = permit.proposer();
        self.guard.propose(proposer, body, key).await?;
        Ok(Response::new(()))
    }

    async fn ban_agent(
        &self,
        request: Request<wire::BanAgentRequest>,
    ) -> Result<Response<()>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::BanAgent).await?;
        let key = parse_idempotency_key(&request)?;
        let agent_id = self.named_agent(request.get_ref().id.as_ref()).await?;
        let body = command::Body::BanAgent(BanAgent { agent_id });
        let proposer = permit.proposer();
        self.guard.propose(proposer, body, key).await?;
        let agent = self.agent_id(request.get_ref().id.as_ref())?;
        let methods: Vec<_> = self.attestors.iter().map(|one| one.method()).collect();
        let consensus = &self.guard.consensus;
        let notes = consensus.read(|state| ban_notes(state, &agent, &methods));
        let mut response = Response::new(());
        for note in notes.iter().filter_map(|note| note.parse().ok()) {
            response.metadata_mut().append(BAN_NOTE_HEADER, note);
        }
        Ok(response)
    }

    async fn attest_agent(
        &self,
        request: Request<Streaming<wire::AttestAgentRequest>>,
    ) -> Result<Response<BoxStream<wire::AttestAgentResponse>>, Status> {
        Ok(Response::new(self.clone().attest(request).await?))
    }

    async fn renew_agent(
        &self,
        request: Request<wire::RenewAgentRequest>,
    ) -> Result<Response<wire::RenewAgentResponse>, Status> {
        let (_, permit, turn) = self
            .guard
            .authorize_work(&request, Action::RenewAgent, AgentWork::OwnSvid)
            .await?;
        let params = request.into_inner().params;
        let agent = permit.agent().ok_or_else(missing_agent_error)?;
        // There is no grace period, because SPIRE agents re-attest automatically and treat this error as a client-side
        // fault.
        self.guard
            .check_may_renew_without_attesting(&agent.id, Duration::ZERO)?;
        let params = params.ok_or_else(|| ApiError::invalid("params", "is missing"))?;
        let asked = self
            .svid_requests
            .renew_agent_svid(permit, turn, &params.csr);
        let svid = Some(x509_to_wire(
            self.guard.record_issuance(SvidKind::X509, asked).await?,
        ));
        Ok(Response::new(wire::RenewAgentResponse { svid }))
    }

    /// Ignores the idempotency key, because the token is not stored and could not be returned a second time. An unused
    /// token simply expires.
    async fn create_join_token(
        &self,
        request: Request<wire::CreateJoinTokenRequest>,
    ) -> Result<Response<types::JoinToken>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::CreateJoinToken)
            .await?;
        let host = &self.guard.host;
        let (domain, may_choose) = self.guard.consensus.read(|state| {
            let may_choose = permit
                .permitted_scopes(state, Permission::GrantPrivileges)
                .is_everywhere();
            (state.trust_domain().cloned(), may_choose)
        });
        let domain = domain.ok_or(ApiError::NotReady("the cluster is not initialized"))?;
        // An agent's ID ends with its join token, so a caller that chooses the token could claim another agent's ID.
        if !may_choose && !request.get_ref().token.is_empty() {
            let problem = "requires the admin role; omit it";
            return Err(ApiError::invalid("token", problem).into());
        }
        let (now, entropy) = (host.clock.now(), host.entropy.as_ref());
        let made = NewJoinToken::from_request(request.get_ref(), &domain, now, entropy)?;
        let proposer = self.allow_token(&permit, request.get_ref(), &made.record);
        let proposer = proposer.await?;
        let NewJoinToken { value, record } = made;
        let expires_at = Timestamp::from_unix_millis(record.expires_at_ms);
        let token = Some(record);
        let body = command::Body::CreateJoinToken(CreateJoinToken {
            token,
            alias_entry: None,
        });
        self.guard.propose(proposer, body, None).await?;
        Ok(Response::new(join_token_to_spire(&value, expires_at)))
    }

    async fn post_status(
        &self,
        request: Request<wire::PostStatusRequest>,
    ) -> Result<Response<wire::PostStatusResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::PostStatus).await?;
        let agent = permit.agent().ok_or_else(missing_agent_error)?;
        self.guard.rate_limit_report(&caller)?;
        let sequence = request.get_ref().current_bundle_serial;
        self.guard
            .acknowledgements
            .record_bundle_reported(&agent.id, sequence);
        Ok(Response::new(wire::PostStatusResponse {}))
    }
}

impl AgentService {
    /// Requires approval if the node that joins with the token could obtain a privileged entry or a role.
    async fn allow_token(
        &self,
        permit: &Permit,
        request: &wire::CreateJoinTokenRequest,
        record: &JoinToken,
    ) -> Result<Proposer, ApiError> {
        let life_ms = record.expires_at_ms.saturating_sub(record.created_at_ms);
        let token_sha256 = if request.token.is_empty() {
            Vec::new()
        } else {
            record.token_sha256.clone()
        };
        let asked_for = Allowed::JoinNode(JoinNode {
            alias_spiffe_id: record.alias_spiffe_id.clone(),
            ttl_seconds: u64::try_from(life_ms / 1_000).unwrap_or_default(),
            token_sha256,
        });
        let proposer = permit.proposer();
        self.guard.authorize_once(proposer, asked_for).await
    }

    /// Scans the agents visible to the caller in steps, starting after `after`, until `take` returns false.
    async fn find(
        &self,
        caller: &Caller,
        permit: &Permit,
        mut after: Option<SpiffeId>,
        mut take: impl FnMut(&[&AttestedNode]) -> bool,
    ) {
        loop {
            let step = |state: &State| {
                let (found, next) = permit
                    .view(state)
                    .next_agents(after.as_ref(), AGENTS_PER_SCAN_STEP);
                (take(&found), next)
            };
            let (should_continue, next) = self.guard.scan_step(caller, step).await;
            after = next;
            if !should_continue || after.is_none() {
                return;
            }
        }
    }

    /// Resolves the agent that a command targets. Returns `NotFound` for an agent that has not joined yet, because its
    /// path contains an unused join token that must stay out of the log.
    async fn named_agent(&self, wire: Option<&types::Spiffeid>) -> Result<String, ApiError> {
        let id = self.agent_id(wire)?;
        let consensus = &self.guard.consensus;
        if consensus.read(|state| state.agent_record(&id).is_none()) {
            let read = consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
            let now = self.guard.host.clock.now();
            if consensus.read(|state| state.has_unused_token_in_path(&id, now)) {
                let item_name = format!("agent {id}");
                return Err(ApiError::NotFound { item_name });
            }
        }
        Ok(id.to_string())
    }

    fn agent_id(&self, wire: Option<&types::Spiffeid>) -> Result<SpiffeId, ApiError> {
        let wire = wire.ok_or_else(|| ApiError::invalid("id", "is missing"))?;
        let id = SpiffeId::try_from(wire)
            .map_err(|error| ApiError::Convert(error.with_parent_field("id")))?;
        self.guard.check_agent_in_trust_domain("id", id)
    }
}

#[cfg(test)]
mod tests;
