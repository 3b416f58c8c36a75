//! Mintmark's agent protocol, `mintmark.agent.v1`.
//!
//! A single stream delivers everything that an agent may serve as changes are committed. Each update includes its
//! position. Any response that would make an agent discard its identity is first confirmed with a read index. A server
//! that has lost its leader reports `stale` and keeps the stream open.

mod epoch_conflict;
pub mod framing;
pub mod resume;
mod stream;

use std::sync::Arc;

use mintmark_access::{Action, Caller};
use mintmark_attestation::registry::Attestors;
use mintmark_audit::published::{PublishedLog, TileError};
use mintmark_fanout::{PushStreams, update};
use mintmark_identity::entry::EntryId;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::header::HEARTBEAT_INTERVAL_HEADER;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_runtime::task::Tasks;
use mintmark_signer::issuance::batch::LeafPosition;
use mintmark_signer::issuance::release::SignedX509;
use mintmark_signer::{AuditLogKey, StatementSigner};
use mintmark_state::FORMAT_RELEASE_0_3;
use prost::Message as _;
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::Span;

use self::resume::ResumeNonces;
use crate::issuance::admission::AgentWork;
use crate::issuance::svid_requests::{RequestedEntry, SvidRequestHandler};
use crate::request::RequestGuard;
use crate::request::error::{ApiError, missing_agent_error};
use crate::request::stream_caller::StreamCaller;

/// Maximum length of a statement nonce.
const NONCE_MAX: usize = 64;

/// Implements `mintmark.agent.v1.Agent`.
#[derive(Debug, Clone)]
pub struct MintmarkAgentService {
    pub guard: RequestGuard,
    pub attestors: Attestors,
    pub svid_requests: SvidRequestHandler,
    pub statements: StatementSigner,
    /// Generates the log key of the next epoch if an epoch number was reused.
    pub log_key: AuditLogKey,
    pub push_streams: PushStreams,
    /// Cancelling these tasks ends the push streams.
    pub tasks: Tasks,
    /// Outstanding nonces of resuming agents.
    pub nonces: Arc<ResumeNonces>,

    /// The audit log, as covered by signed checkpoints.
    pub published_log: PublishedLog,
}

impl wire::agent_server::Agent for MintmarkAgentService {
    type SyncStream = stream::ServerStream;

    async fn get_statement(
        &self,
        request: Request<wire::GetStatementRequest>,
    ) -> Result<Response<wire::GetStatementResponse>, Status> {
        let (caller, _) = self.guard.authorize(&request, Action::GetStatement).await?;
        let wire::GetStatementRequest {
            nonce,
            known,
            accepts_batch,
        } = request.into_inner();
        if nonce.len() > NONCE_MAX {
            Err(ApiError::TooLarge {
                item_name: "the nonce",
                limit: NONCE_MAX,
            })?;
        }
        // Returning the cached statement requires no cryptographic operations, so it does not need stricter limits than
        // the bundle.
        let slot = if nonce.is_empty() && known.is_none() {
            None
        } else {
            self.guard.admit_statement(&caller).await?
        };
        // Do this first, so that the response includes the recovered authorities.
        self.begin_next_epoch_on_conflict(known.as_ref()).await;
        self.guard.readmit_authorities(known.as_ref()).await;
        let signing = async {
            if accepts_batch && !nonce.is_empty() {
                self.statements.sign_in_batch(nonce).await
            } else {
                self.statements.sign(nonce)
            }
        };
        // The wait for a batch is not load, so the slot does not cover it.
        let release = async {
            if let Some(slot) = slot {
                slot.release_after_yield().await;
            }
        };
        let (signed, ()) = futures_util::future::join(signing, release).await;
        Ok(Response::new(signed.map_err(ApiError::from)?))
    }

    async fn get_resume_nonce(
        &self,
        request: Request<wire::GetResumeNonceRequest>,
    ) -> Result<Response<wire::GetResumeNonceResponse>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::GetResumeNonce)
            .await?;
        self.attempt(&caller, &request.get_ref().agent_id)?;
        let exporter = exporter(&request);
        let exporter = exporter.ok_or(ApiError::InvalidResumeProof(
            "the connection has no TLS session".into(),
        ))?;
        let agent = self.parse_agent_id(&request.get_ref().agent_id)?;
        let nonce = self.nonces.issue(agent, exporter, &self.guard.host);
        Ok(Response::new(wire::GetResumeNonceResponse { nonce }))
    }

    async fn resume(
        &self,
        request: Request<wire::ResumeRequest>,
    ) -> Result<Response<wire::ResumeResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::Resume).await?;
        self.attempt(&caller, &request.get_ref().agent_id)?;
        let exporter = exporter(&request);
        let outcome = self.resume_agent(&caller, permit, exporter, request.get_ref());
        let outcome = outcome.await;
        if !matches!(outcome, Err(ApiError::Overloaded(_))) {
            let metrics = &self.guard.metrics;
            metrics.count_attestation("resume", outcome.is_ok());
        }
        Ok(Response::new(wire::ResumeResponse {
            svid: Some(issued(outcome?)),
        }))
    }

    async fn sync(
        &self,
        request: Request<Streaming<wire::AgentMessage>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::Sync).await?;
        let agent = permit.agent().cloned().ok_or_else(missing_agent_error)?;
        self.guard.rate_limit_report(&caller)?;
        let follower = StreamCaller::from_request(&request, Action::Sync);
        let mut response = Response::new(stream::serve_push_stream(
            self.clone(),
            follower,
            caller,
            agent,
            request.into_inner(),
        ));
        response.metadata_mut().insert(
            HEARTBEAT_INTERVAL_HEADER,
            stream::HEARTBEAT_INTERVAL_MS.into(),
        );
        Ok(response)
    }

    async fn issue_x509(
        &self,
        request: Request<wire::IssueX509Request>,
    ) -> Result<Response<wire::IssueX509Response>, Status> {
        let work = if request.get_ref().agent_csr.is_empty() {
            AgentWork::Svids(request.get_ref().items.len())
        } else {
            AgentWork::OwnSvid
        };
        let (_, permit, turn) = self
            .guard
            .authorize_work(&request, Action::IssueX509, work)
            .await?;
        let request = request.get_ref();
        if !request.agent_csr.is_empty() {
            if !request.items.is_empty() {
                Err(ApiError::invalid(
                    "items",
                    "cannot be combined with agent_csr",
                ))?;
            }
            let agent = permit.agent().ok_or_else(missing_agent_error)?;
            self.check_may_renew_without_attesting(&agent.id)?;
            let asked = self
                .svid_requests
                .renew_agent_svid(permit, turn, &request.agent_csr);
            let renewed = self.guard.record_issuance(SvidKind::X509, asked).await;
            let about = |_| Span::current();
            return Ok(Response::new(wire::IssueX509Response {
                items: Vec::new(),
                agent: answered(vec![renewed], about)?.pop(),
            }));
        }
        let items = request.items.iter().map(|one| {
            let wanted = wanted(&one.entry_id, one.entry_revision);
            (wanted, one.csr.as_slice())
        });
        let asked = self.svid_requests.issue_x509_by_entry(permit, turn, items);
        let outcomes = self.guard.record_batch_issuance(asked).await?;
        let about =
            |index: usize| self.about(request.items.get(index).map(|one| one.entry_id.as_str()));
        Ok(Response::new(wire::IssueX509Response {
            items: answered(outcomes, about)?,
            agent: None,
        }))
    }

    async fn issue_jwt(
        &self,
        request: Request<wire::IssueJwtRequest>,
    ) -> Result<Response<wire::IssueJwtResponse>, Status> {
        let (_, permit, turn) = self
            .guard
            .authorize_work(&request, Action::IssueJwt, AgentWork::Token)
            .await?;
        let request = request.get_ref();
        if !request.on_behalf_of.is_empty() {
            self.guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
        }
        let wanted = RequestedEntry {
            on_behalf_of: &request.on_behalf_of,
            ..wanted(&request.entry_id, request.entry_revision)
        };
        let asked = self
            .svid_requests
            .issue_jwt_by_entry(permit, turn, wanted, &request.audience);
        let signed = self.guard.record_issuance(SvidKind::Jwt, asked).await;
        let about = || self.about(Some(&request.entry_id));
        let signed = signed.map_err(|error| about().in_scope(|| Status::from(error)))?;
        Ok(Response::new(wire::IssueJwtResponse {
            token: signed.token,
            leaf: Some(leaf(signed.leaf)),
            expires_at_ms: signed.expires_at.unix_millis(),
            issued_at_ms: signed.issued_at.unix_millis(),
        }))
    }

    async fn prove_issuance(
        &self,
        request: Request<wire::ProveIssuanceRequest>,
    ) -> Result<Response<wire::ProveIssuanceResponse>, Status> {
        let (_, permit, turn) = self
            .guard
            .authorize_work(&request, Action::ProveIssuance, AgentWork::Proof)
            .await?;
        let agent = permit.agent().ok_or_else(missing_agent_error)?;
        let position = request.into_inner().leaf.unwrap_or_default();
        let no_leaf = || ApiError::NotFound {
            item_name: format!("leaf {} about this agent", position.leaf_index),
        };
        let (epoch, size) = self
            .guard
            .consensus
            .read(|state| (state.epoch(), state.audit_size()));
        if position.epoch != epoch {
            Err(no_leaf())?;
        }
        // This server may be lagging behind the server that issued the SVID.
        if position.leaf_index >= size {
            Err(ApiError::OutsideAuditLog {
                item_name: format!("leaf {}", position.leaf_index),
                size,
            })?;
        }
        let slot = self
            .guard
            .admission
            .admit(&agent.id, AgentWork::Proof, turn)
            .await
            .map_err(ApiError::from)?;
        // The proof may wait for the archive, which must not hold up issuance.
        let proving = self.published_log.prove_leaf(position.leaf_index);
        let (proof, ()) = futures_util::future::join(proving, slot.release_after_yield()).await;
        let proof = proof.map_err(|error| match error {
            TileError::NotCheckpointed { .. } | TileError::NotRecorded => {
                ApiError::NotReady("no checkpoint covers this audit event yet")
            }
            error => super::audit::tile_error("the audit event", error),
        })?;
        let leaf = Leaf::decode(proof.extra.as_slice()).unwrap_or_default();
        let got_by = leaf.issuance.map(|issuance| issuance.agent);
        if leaf.subject != agent.id.as_str() && got_by.as_deref() != Some(agent.id.as_str()) {
            Err(no_leaf())?;
        }
        Ok(Response::new(wire::ProveIssuanceResponse {
            proof: proof.to_string(),
        }))
    }
}

impl MintmarkAgentService {
    /// Returns a tracing span that carries the entry's SPIFFE ID.
    fn about(&self, entry_id: Option<&str>) -> Span {
        let id = entry_id.and_then(|id| EntryId::parse(id).ok());
        let spiffe_id = id.and_then(|id| {
            let consensus = &self.guard.consensus;
            consensus.read(|state| Some(state.entry(&id)?.spiffe_id.to_string()))
        });
        tracing::error_span!("svid", spiffe_id)
    }

    /// Checks that an agent's attestation method allows renewal by key.
    ///
    /// # Errors
    /// Returns [`ApiError::MustReattest`] otherwise.
    pub(super) fn check_may_renew_without_attesting(
        &self,
        agent: &SpiffeId,
    ) -> Result<(), ApiError> {
        let method = self.guard.consensus.read(|state| {
            let node = state.agent_record(agent);
            node.map(|node| node.attestation_type.clone())
        });
        let grace = self
            .attestors
            .max_time_without_reattestation(&method.unwrap_or_default());
        self.guard.check_may_renew_without_attesting(agent, grace)
    }

    /// Rate-limits an attempt to resume this agent.
    fn attempt(&self, caller: &Caller, agent_id: &str) -> Result<(), ApiError> {
        let agent = SpiffeId::parse(agent_id).ok();
        let known = agent.filter(|agent| {
            let consensus = &self.guard.consensus;
            consensus.read(|state| state.agent_record(agent).is_some())
        });
        self.guard
            .rate_limit_anonymous_attempt(caller, known.as_ref().map(SpiffeId::as_str))
    }
}

/// Builds the entry reference. Revision 0 accepts the current revision.
fn wanted(entry_id: &str, revision: u64) -> RequestedEntry<'_> {
    RequestedEntry {
        entry_id,
        revision: Some(revision).filter(|revision| *revision > 0),
        on_behalf_of: "",
    }
}

fn exporter<T>(request: &Request<T>) -> Option<[u8; 32]> {
    request
        .extensions()
        .get::<ConnectionInfo>()
        .and_then(|info| info.tls_exporter)
}

fn leaf(position: LeafPosition) -> wire::LeafPosition {
    wire::LeafPosition {
        epoch: position.epoch,
        leaf_index: position.index,
    }
}

fn issued(signed: SignedX509) -> wire::IssuedX509 {
    wire::IssuedX509 {
        chain: signed.chain,
        leaf: Some(leaf(signed.leaf)),
        not_after_ms: signed.validity.not_after.unix_millis(),
    }
}

/// Builds the batch response. If every item failed due to a problem with this server, such as clock skew or loss of
/// quorum, the whole call fails so that the agent fails over.
fn answered(
    mut outcomes: Vec<Result<SignedX509, ApiError>>,
    about: impl Fn(usize) -> Span,
) -> Result<Vec<wire::issue_x509_response::Item>, ApiError> {
    let is_of_server = |outcome: &Result<SignedX509, ApiError>| {
        let error = outcome.as_ref().err();
        error.is_some_and(|error| {
            matches!(
                error.error_and_grpc_codes().1,
                Code::Unavailable | Code::DeadlineExceeded
            )
        })
    };
    // A retry hint can only be attached to the call's status, not to individual items.
    let is_shed = matches!(outcomes.as_slice(), [Err(ApiError::Overloaded(_))]);
    if (is_shed || outcomes.iter().all(is_of_server))
        && let Some(Err(error)) = outcomes.pop()
    {
        return Err(error);
    }
    let items = outcomes.into_iter().enumerate();
    let item = |(index, outcome): (usize, Result<SignedX509, ApiError>)| match outcome {
        Ok(signed) => item(Ok(signed)),
        refused => about(index).in_scope(|| item(refused)),
    };
    Ok(items.map(item).collect())
}

fn item(outcome: Result<SignedX509, ApiError>) -> wire::issue_x509_response::Item {
    match outcome {
        Ok(signed) => wire::issue_x509_response::Item {
            svid: Some(issued(signed)),
            ..Default::default()
        },
        Err(error) => {
            let status = error.to_item_status();
            wire::issue_x509_response::Item {
                svid: None,
                code: status.code,
                message: status.message,
            }
        }
    }
}

/// Returns the point from which an agent wants to resume.
fn resume_point(begin: &wire::agent_message::Begin) -> Option<update::ResumePoint> {
    Some(update::ResumePoint {
        position: update::position_from_wire(begin.resume_from.as_ref()?),
        history_fingerprint: begin.history_fingerprint,
    })
}
