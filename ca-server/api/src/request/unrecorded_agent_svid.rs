//! Readmits agents whose SVIDs were issued during a period that was lost in a restore.
//!
//! These SVIDs are signed by an authority of this trust domain, which proves that the cluster issued them. An agent
//! must not lose its identity just because the servers lost the record. The SVID is adopted once an operator has
//! confirmed the restore; until then, issuance is on hold. `mintmark_state::unknown_agents` distinguishes lost SVIDs
//! from those that were removed deliberately.

use mintmark_access::proposer::Proposer;
use mintmark_access::svid_status::{is_post_quantum, was_removed};
use mintmark_access::{AccessDenied, AgentDenial};
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::{Serial, Usage, VerifiedX509Svid};
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::raft::v1::{AdoptAgent, HoldIssuing, Refusal, command};
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_queries::compromise::is_distrusted;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_state::{FORMAT_EPOCHS, FORMAT_RELEASE_0_3, State, UnknownAgentAction};
use rustls_pki_types::CertificateDer;

use super::error::ApiError;
use super::{RequestGuard, caller};

/// Maximum number of certificates in an SVID's chain.
const CHAIN_MAX: usize = 4;

/// A verified agent SVID whose record may have been lost from the state.
#[derive(Debug, Clone)]
pub struct UnrecordedAgentSvid(AdoptAgent);

impl UnrecordedAgentSvid {
    /// Returns `None` if the SVID is not an agent's.
    fn new(svid: &VerifiedX509Svid) -> Option<Self> {
        let serial: Serial = svid.serial.parse().ok()?;
        let issued_at = svid.validity.not_before.saturating_add(SVID_BACKDATE);
        let shown = Self(AdoptAgent {
            agent_id: svid.spiffe_id.to_string(),
            key_spki_sha256: spki_sha256(&svid.public_key_spki).to_vec(),
            serial: serial.as_bytes().to_vec(),
            issued_at_ms: issued_at.unix_millis(),
            not_after_ms: svid.validity.not_after.unix_millis(),
        });
        svid.spiffe_id.is_agent().then_some(shown)
    }

    #[must_use]
    pub fn is_for(&self, agent: &SpiffeId) -> bool {
        self.0.agent_id == agent.as_str()
    }

    /// Verifies a possibly expired chain as of its issuance time. `vouched_authorities` are lost authorities from a
    /// statement signed by the trust-domain key. Returns `None` if the chain does not verify or is not for
    /// `proven_spki`.
    pub fn from_chain(
        chain: &[Vec<u8>],
        proven_spki: &[u8],
        vouched_authorities: &[Authority],
        state: &State,
    ) -> Option<Self> {
        let leaf = Certificate::parse(chain.first()?).ok()?;
        let at = leaf
            .content
            .validity
            .not_before
            .saturating_add(SVID_BACKDATE);
        let chain = chain.iter().take(CHAIN_MAX);
        let chain: Vec<_> = chain
            .map(|der| CertificateDer::from(der.as_slice()))
            .collect();
        // Inactive authorities may have signed SVIDs that are still in use.
        let trust =
            state.trust_from_authorities(|one| !is_distrusted(state, one), vouched_authorities)?;
        let svid = trust.verify(&chain, at, Usage::Client).ok()?;
        let is_proven = svid.public_key_spki == proven_spki;
        let is_accepted = !state.requires_post_quantum() || is_post_quantum(&svid, &trust);
        (is_proven && is_accepted)
            .then(|| Self::new(&svid))
            .flatten()
    }
}

impl RequestGuard {
    /// Returns the caller's SVID if it was rejected as unknown or not current, since its record may have been lost.
    pub(super) fn unrecorded_agent_svid(
        &self,
        info: Option<&ConnectionInfo>,
        denied: &AccessDenied,
    ) -> Option<UnrecordedAgentSvid> {
        let AccessDenied::Agent { source, .. } = denied else {
            return None;
        };
        if !matches!(source, AgentDenial::NotAttested | AgentDenial::NotActive) {
            return None;
        }
        let svid = caller::verified_svid(info, &self.consensus, self.host.clock.now())?;
        UnrecordedAgentSvid::new(&svid)
    }

    /// Chooses the error for an agent that is not readmitted. An agent discards its identity when told that it is not
    /// attested, so after a restore that error is reserved for agents that were explicitly denied.
    #[must_use]
    pub fn error_for_possibly_lost_agent(
        &self,
        agent: &SpiffeId,
        original_error: ApiError,
    ) -> ApiError {
        let is_unknown = matches!(
            original_error,
            ApiError::Refused {
                kind: Refusal::AgentNotAttested,
                ..
            }
        );
        if !is_unknown || self.consensus.read(|state| was_removed(agent, state)) {
            return original_error;
        }
        ApiError::InvalidResumeProof(
            "the servers were restored from a backup that contains neither this agent nor the authority that \
             signed its last SVID, or its record expired after more than 30 days offline"
                .into(),
        )
    }

    /// Adopts an SVID from the lost period, or puts issuance on hold. Returns true if the state now knows the SVID;
    /// otherwise the original rejection stands.
    ///
    /// # Errors
    /// Fails if an operator must first confirm the restore. In that case the agent keeps its identity and retries.
    pub async fn readmit_agent(&self, lost_svid: UnrecordedAgentSvid) -> Result<bool, ApiError> {
        let now = self.host.clock.now();
        let judged = |state: &State| {
            (
                state.decide_unknown_agent(&lost_svid.0, now),
                state.format_version(),
            )
        };
        match self.consensus.read(judged) {
            (UnknownAgentAction::Refuse, _) => Ok(false),
            (UnknownAgentAction::AwaitRestoreConfirmation, _) => Err(ApiError::IssuanceHeld),
            (UnknownAgentAction::Readmit, _) => self.adopt(lost_svid).await,
            (UnknownAgentAction::HoldIssuance, ..FORMAT_EPOCHS) => Err(ApiError::IssuanceHeld),
            (UnknownAgentAction::HoldIssuance, _) => self.hold(lost_svid).await,
        }
    }

    async fn adopt(&self, lost: UnrecordedAgentSvid) -> Result<bool, ApiError> {
        let by_server = Proposer::server(self.consensus.node_id());
        let agent = lost.0.agent_id.clone();
        let body = command::Body::AdoptAgent(lost.0);
        match self.propose(by_server, body, None).await {
            Ok(_) => {
                tracing::info!(agent, "readmitted an agent after the restore");
                Ok(true)
            }
            Err(ApiError::Refused {
                kind: Refusal::NotAuthorized | Refusal::Banned,
                ..
            }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn hold(&self, lost: UnrecordedAgentSvid) -> Result<bool, ApiError> {
        let by_server = Proposer::server(self.consensus.node_id());
        let (issued_at_ms, not_after_ms) = match self.consensus.read(State::format_version) {
            ..FORMAT_RELEASE_0_3 => (0, 0),
            _ => (lost.0.issued_at_ms, lost.0.not_after_ms),
        };
        let body = command::Body::HoldIssuing(HoldIssuing {
            agent_id: lost.0.agent_id,
            serial: lost.0.serial,
            issued_at_ms,
            not_after_ms,
        });
        match self.propose(by_server, body, None).await {
            // The SVID has just been replicated from another server, so it is known now.
            Err(ApiError::Refused { .. }) => Ok(true),
            Err(error) => Err(error),
            Ok(_) => Err(ApiError::IssuanceHeld),
        }
    }
}
