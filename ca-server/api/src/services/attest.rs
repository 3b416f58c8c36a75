//! `AttestAgent`: how an agent gets its first SVID.
//!
//! Per-address limits and admission control are checked first, then the CSR's proof of possession,
//! then the evidence. A single command consumes the token for that key, so only the same key can
//! retry after a lost response. The command contains the token, in the agent's path, so it is
//! proposed only if it will consume the token.
//!
//! Evidence is verified in `mintmark_attestation`.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_access::{Action, Caller, Permit};
use mintmark_attestation::{AttestationError, AttestingNode, NodeEvidence, Verified, join_token};
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_proto::code;
use mintmark_proto::convert::ids::selectors_to_state;
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::mintmark::raft::v1::{AttestNode, Refusal, command};
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::types::AttestationData;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_runtime::work_queue::WorkSlot;
use mintmark_signer::issuance::release::SignedX509;
use mintmark_state::FORMAT_TOKENLESS_JOINS;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Request, Status, Streaming};

use super::agent::AgentService;
use super::svid::x509_to_wire;
use crate::issuance::admission::{AgentWork, Turn};
use crate::request::audit_subject_if_agent_known;
use crate::request::caller::verified_svid;
use crate::request::error::ApiError;
use crate::request::rate_limits::PendingAttempt;

/// Evidence is small; a larger message is refused before it is looked at.
const PAYLOAD_MAX: usize = 64 * 1024;
/// Challenges in one attestation. SPIRE's attestors have one.
const ROUNDS_MAX: usize = 8;
/// For everything that a node shows, with all that is asked to confirm it.
const EXCHANGE_MAX: Duration = Duration::from_secs(15);
/// How long a background attestation keeps its slot. Most of its cost follows the challenge, but a node that never
/// responds must not hold up the others.
const BACKGROUND_HOLD_MAX: Duration = Duration::from_secs(1);

impl AgentService {
    /// Answers one call of `AttestAgent`.
    ///
    /// # Errors
    /// Fails if the caller exceeds the rate limit.
    pub(super) async fn attest(
        self,
        request: Request<Streaming<wire::AttestAgentRequest>>,
    ) -> Result<BoxStream<wire::AttestAgentResponse>, Status> {
        let (metadata, extensions, mut messages) = request.into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        let (caller, _) = self.guard.authorize(&head, Action::AttestAgent).await?;
        Ok(Box::pin(async_stream::try_stream! {
            let first = messages.next().await.transpose()?;
            let params = match first.and_then(|message| message.step) {
                Some(wire::attest_agent_request::Step::Params(params)) => params,
                _ => Err(ApiError::invalid("params", "are required in the first message"))?,
            };
            let (mut node, mut challenges) = StreamedNode::new(Box::pin(messages), caller.rate_limit_address());
            let mut attesting = Box::pin(self.attest_in_turn(&head, params, &mut node));
            let attested = loop {
                let asked = tokio::select! {
                    Some(challenge) = challenges.recv() => challenge,
                    attested = &mut attesting => break attested,
                };
                let step = Some(wire::attest_agent_response::Step::Challenge(asked));
                yield wire::AttestAgentResponse { step };
            };
            let (signed, reattestable) = attested?;
            let svid = Some(x509_to_wire(signed));
            let result = wire::attest_agent_response::Result { svid, reattestable };
            let step = Some(wire::attest_agent_response::Step::Result(result));
            yield wire::AttestAgentResponse { step };
        }))
    }

    /// Attests a node, after parking the request if it is an agent's background renewal.
    async fn attest_in_turn(
        &self,
        head: &Request<()>,
        params: wire::attest_agent_request::Params,
        node: &mut StreamedNode,
    ) -> Result<(SignedX509, bool), ApiError> {
        let guard = &self.guard;
        let (caller, permit, turn) = guard
            .authorize_work(head, Action::AttestAgent, AgentWork::OwnSvid)
            .await?;
        let connection = head.extensions().get::<ConnectionInfo>();
        let presented = verified_svid(connection, &guard.consensus, guard.host.clock.now())
            .map(|svid| spki_sha256(&svid.public_key_spki));
        let urgency = match turn {
            Turn::Pending(urgency) => urgency,
            Turn::Granted(_) => Urgency::Normal,
        };
        // Boxed, so that a parked request does not reserve its memory.
        let mut attesting =
            Box::pin(self.attest_node(&caller, permit, urgency, presented, params, node));
        if let Turn::Granted(mut slot) = turn {
            slot.yield_cpu().await;
            if let Ok(attested) = tokio::time::timeout(BACKGROUND_HOLD_MAX, &mut attesting).await {
                return attested;
            }
        }
        attesting.await
    }

    async fn attest_node(
        &self,
        caller: &Caller,
        permit: Permit,
        urgency: Urgency,
        presented_key: Option<[u8; 32]>,
        params: wire::attest_agent_request::Params,
        node: &mut StreamedNode,
    ) -> Result<(SignedX509, bool), ApiError> {
        let (slot, mut attempt) = self
            .admit_attestation(caller, urgency, params.data.as_ref())
            .await?;
        let data = params
            .data
            .ok_or_else(|| ApiError::invalid("params.data", "is missing"))?;
        let csr = params
            .params
            .ok_or_else(|| ApiError::invalid("params.params", "is missing"))?
            .csr;
        if data.payload.len() > PAYLOAD_MAX {
            return Err(ApiError::TooLarge {
                item_name: "the attestation payload",
                limit: PAYLOAD_MAX,
            });
        }
        let csr = VerifiedCsr::verify(&csr).map_err(ApiError::Csr)?;
        // Not held while the node answers a challenge: a slow node would look like load.
        let release = slot.release_after_yield();
        match &mut attempt {
            Some(attempt) => attempt.excused_during(release).await,
            None => release.await,
        }
        let key_sha256 = csr.spki_sha256();
        let node = CountedNode {
            node,
            attempt,
            key_sha256,
        };
        let evidence = self.verify_evidence(caller, &data, node).await?;
        let count_failure = |error: &ApiError| self.count_if_unproven(caller, &evidence, error);
        if evidence.join_token_sha256.is_none() {
            let limited = self.guard.rate_limit_attested_node(&evidence.agent_id);
            limited.inspect_err(count_failure)?;
        }
        self.guard
            .check_attestation_key(&evidence.agent_id, csr.public_key_spki())?;
        let outcome = self
            .admit(caller, &evidence, &key_sha256, presented_key)
            .await;
        if !matches!(outcome, Err(ApiError::Overloaded(_))) {
            let metrics = &self.guard.metrics;
            metrics.count_attestation(evidence.method, outcome.is_ok());
        }
        let agent = outcome.inspect_err(count_failure)?;
        let asked = self
            .svid_requests
            .issue_first_agent_svid(permit, agent.clone(), csr);
        let signed = self.guard.record_issuance(SvidKind::X509, asked).await?;
        self.warn_about_node_name_conflict(&agent);
        Ok((signed, evidence.can_reattest))
    }

    /// Applies the attempt limit and admission control. A join token is looked up, so an unknown one counts as a failure
    /// at once, and a known one has a limit of its own. Other evidence counts only if its verification fails.
    async fn admit_attestation(
        &self,
        caller: &Caller,
        urgency: Urgency,
        data: Option<&AttestationData>,
    ) -> Result<(WorkSlot, Option<PendingAttempt<'_>>), ApiError> {
        let guard = &self.guard;
        if data.is_some_and(|data| data.r#type != join_token::METHOD) {
            let (slot, attempt) = guard.admit_attempt(caller, urgency).await?;
            return Ok((slot, Some(attempt)));
        }
        let token = data.and_then(|data| join_token::hash_if_join_token(&data.payload));
        let token = token.filter(|token| {
            let consensus = &guard.consensus;
            consensus.read(|state| state.join_token_by_hash(token).is_some())
        });
        guard.rate_limit_anonymous_attempt(caller, token.map(hex::encode).as_deref())?;
        Ok((
            guard.admission.admit_enrolment(caller, urgency).await?,
            None,
        ))
    }

    /// Counts a rejection against the caller's address if anyone could have presented the evidence. A TPM can be made up
    /// and a document replayed, and each attempt costs a read index or a call to the cloud.
    fn count_if_unproven(&self, caller: &Caller, evidence: &NodeEvidence, error: &ApiError) {
        let is_replayable = evidence.instance.is_some() && !evidence.can_reattest;
        let is_unproven = match error {
            ApiError::Refused { kind, .. } => is_replayable || *kind == Refusal::NotEnrolled,
            ApiError::RateLimited { .. } => is_replayable,
            _ => false,
        };
        if is_unproven {
            // The next attempt reports an exhausted limit.
            let _ = self.guard.rate_limit_anonymous_attempt(caller, None);
        }
    }

    /// Warns that the node has the name of another one, which suggests that its join command was run on the wrong node.
    fn warn_about_node_name_conflict(&self, agent: &SpiffeId) {
        let now = self.guard.host.clock.now();
        let conflicts = self
            .guard
            .consensus
            .read(|state| state.node_name_conflicts(agent, now));
        if let Some(first) = conflicts.first() {
            tracing::warn!(
                code = %code::NAMESAKE, %agent, name = %first.name, other = %first.agent,
                "a node joined with the name of another node, so both serve that name's entries"
            );
        }
    }

    async fn verify_evidence(
        &self,
        caller: &Caller,
        data: &AttestationData,
        mut node: CountedNode<'_>,
    ) -> Result<Verified<NodeEvidence>, ApiError> {
        let consensus = &self.guard.consensus;
        let domain = consensus.read(|state| state.trust_domain().cloned());
        let domain = domain.ok_or(ApiError::NotReady("the cluster is not initialized"))?;
        let attestor = self.attestors.get(&data.r#type)?;
        // An unfinished upgrade is not the node's fault, and no reason to call a cloud.
        if is_binding_method(attestor.method())
            && let Err(error) = self.guard.check_cluster_format(FORMAT_TOKENLESS_JOINS)
        {
            node.attempt.into_iter().for_each(PendingAttempt::excuse);
            return Err(error);
        }
        let verifying = attestor.attest(&domain, &data.payload, &mut node);
        let verified = tokio::time::timeout(EXCHANGE_MAX, verifying).await;
        // A verifier that is down is not the node's fault.
        if let Ok(Ok(_) | Err(AttestationError::VerifierUnavailable(_))) = &verified
            && let Some(attempt) = node.attempt
        {
            attempt.excuse();
        }
        let verified = verified.unwrap_or_else(|_| {
            let limit = EXCHANGE_MAX.as_secs();
            let problem = format!("the attestation took more than {limit} s: try again");
            Err(AttestationError::VerifierUnavailable(problem))
        });
        if let Err(AttestationError::Refused(_)) = &verified {
            self.guard
                .metrics
                .count_attestation(attestor.method(), false);
            self.guard.record_failed_attestation(caller);
        }
        Ok(verified?)
    }

    /// Uses up evidence that works once, records the node, and returns its agent ID.
    async fn admit(
        &self,
        caller: &Caller,
        evidence: &Verified<NodeEvidence>,
        csr_spki_sha256: &[u8],
        presented_key: Option<[u8; 32]>,
    ) -> Result<SpiffeId, ApiError> {
        let method = evidence.method;
        let instance = evidence.instance.as_ref();
        let records_key = is_binding_method(method)
            || self
                .guard
                .consensus
                .read(mintmark_state::State::format_version)
                >= mintmark_state::FORMAT_KEPT_ACKNOWLEDGEMENTS;
        let presented_key = presented_key.filter(|_| records_key);
        let presented_key_sha256 = presented_key.map(Vec::from).unwrap_or_default();
        let keys = [csr_spki_sha256, &presented_key_sha256];
        let consensus = &self.guard.consensus;
        let agent = consensus.read(|state| state.stable_agent_id(&evidence.agent_id, keys));
        let body = command::Body::AttestNode(AttestNode {
            agent_id: agent.to_string(),
            attestation_type: evidence.method.to_owned(),
            selectors: selectors_to_state(&evidence.selectors),
            csr_spki_sha256: csr_spki_sha256.to_vec(),
            join_token_sha256: evidence
                .join_token_sha256
                .map(|hash| hash.to_vec())
                .unwrap_or_default(),
            can_reattest: evidence.can_reattest,
            evidence_sha256: evidence.evidence_sha256.to_vec(),
            instance: instance.map_or_else(String::new, |name| format!("{method}:{name}")),
            ek_sha256: evidence.ek_sha256.map(Vec::from).unwrap_or_default(),
            presented_key_sha256,
        });
        let subject = audit_subject_if_agent_known(&agent);
        self.guard
            .propose_for_anonymous(caller, body, subject)
            .await?;
        Ok(agent)
    }
}

/// A node whose attempt counts against its address if it fails, but not if it leaves a challenge unanswered.
///
/// Agents abandon a call to a slow server and try another one. Counting that would limit all agents behind one address to
/// the rate of failed attempts just when the cluster is busy.
struct CountedNode<'a> {
    node: &'a mut StreamedNode,
    attempt: Option<PendingAttempt<'a>>,
    key_sha256: [u8; 32],
}

#[async_trait]
impl AttestingNode for CountedNode<'_> {
    fn rate_limit_address(&self) -> &str {
        &self.node.source_network
    }

    fn key_sha256(&self) -> [u8; 32] {
        self.key_sha256
    }

    fn set_queued(&mut self, is_queued: bool) {
        if let Some(attempt) = &mut self.attempt {
            attempt.set_excused(is_queued);
        }
    }

    async fn challenge(&mut self, challenge: Vec<u8>) -> Result<Vec<u8>, AttestationError> {
        let response = self.node.challenge(challenge);
        let Some(mut attempt) = self.attempt.take() else {
            return response.await;
        };
        let response = attempt.excused_during(response).await;
        match response {
            Ok(_) => self.attempt = Some(attempt),
            Err(_) => attempt.excuse(),
        }
        response
    }
}

/// A node whose answers come with the call.
struct StreamedNode {
    messages: BoxStream<wire::AttestAgentRequest>,
    challenges: mpsc::Sender<Vec<u8>>,
    rounds: usize,
    source_network: String,
}

impl StreamedNode {
    /// With the challenges that it has to answer.
    fn new(
        messages: BoxStream<wire::AttestAgentRequest>,
        source_network: String,
    ) -> (Self, mpsc::Receiver<Vec<u8>>) {
        let (challenges, asked) = mpsc::channel(1);
        let rounds = 0;
        let node = Self {
            messages,
            challenges,
            rounds,
            source_network,
        };
        (node, asked)
    }

    async fn challenge(&mut self, challenge: Vec<u8>) -> Result<Vec<u8>, AttestationError> {
        const GONE: AttestationError = AttestationError::Malformed("no response to a challenge");
        self.rounds = self.rounds.saturating_add(1);
        if self.rounds > ROUNDS_MAX {
            return Err(AttestationError::Malformed("it needs too many challenges"));
        }
        self.challenges.send(challenge).await.map_err(|_| GONE)?;
        let answer = self.messages.next().await.and_then(Result::ok);
        match answer.and_then(|message| message.step) {
            Some(wire::attest_agent_request::Step::ChallengeResponse(answer)) => {
                if answer.len() > PAYLOAD_MAX {
                    return Err(AttestationError::Malformed(
                        "a challenge response is too large",
                    ));
                }
                Ok(answer)
            }
            _ => Err(GONE),
        }
    }
}

#[cfg(test)]
mod tests;
