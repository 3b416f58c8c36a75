//! Readmits agents whose SVIDs were issued in a time that a restore lost.
//!
//! Always: what they show is an SVID that an authority of this trust domain signed, so the cluster gave it once; no
//! agent loses its identity because the servers lost it. After a restore that an operator has confirmed, its SVID
//! is taken over; before that, issuing is held.
//!
//! Not here: which SVIDs the state lost, and which it forgot on purpose (`state::unknown_agents`).

use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::{Serial, Usage, VerifiedX509Svid};
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::raft::v1::{Actor, AdoptAgent, HoldIssuing, Refusal, command};
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_runtime::grpc::ConnectionInfo;
use rustls_pki_types::CertificateDer;

use super::error::ApiError;
use super::{RequestGuard, caller};
use crate::policy::{AccessDenied, AgentDenial};
use crate::state::{FORMAT_EPOCHS, State, UnknownAgentAction};

/// Certificates of one SVID, and their bytes.
const CHAIN_MAX: usize = 4;

/// An agent's SVID that verified and that the state may have lost.
#[derive(Debug, Clone)]
pub struct UnrecordedAgentSvid(AdoptAgent);

impl UnrecordedAgentSvid {
    /// `None` when it is not an agent's.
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

    /// Out of a chain that may have expired: it counts as it stood when it was new. The trust-domain key vouches for
    /// authorities that the state has lost. `None` when it does not verify, or is not for this key.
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
        // Authorities that are out of use signed what may still be about; none that was withdrawn did.
        let trust = state.trust_from_authorities(|one| !one.tainted, vouched_authorities)?;
        let svid = trust.verify(&chain, at, Usage::Client).ok()?;
        let is_proven = svid.public_key_spki == proven_spki;
        is_proven.then(|| Self::new(&svid)).flatten()
    }
}

impl RequestGuard {
    /// What a caller shows that the state may have lost, when it is refused for an SVID that is not the agent's present one.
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

    /// What an agent hears that is not taken back. It discards its identity when it hears that it is not attested, so a
    /// state that may have lost it says that only of an agent that was denied.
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
        let is_denied = |state: &State| {
            let in_lost_time = state.epoch_start().is_none_or(|rebirth| {
                let denied = &rebirth.denied_agents;
                denied.iter().any(|one| one == agent.as_str())
            });
            in_lost_time || state.was_evicted(agent)
        };
        if !is_unknown || self.consensus.read(is_denied) {
            return original_error;
        }
        ApiError::InvalidResumeProof(
            "the servers were restored from a backup that does not know this agent, nor who signed its last SVID"
                .into(),
        )
    }

    /// Takes over an SVID of the lost time, or holds issuing. Returns whether the state knows it now; if not, whatever
    /// was refused stays refused.
    ///
    /// # Errors
    /// When an operator has to confirm a restore first: the agent keeps what it has, and asks again.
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
        let by_server = Actor::server(self.consensus.node_id());
        let agent = lost.0.agent_id.clone();
        let body = command::Body::AdoptAgent(lost.0);
        match self.propose(by_server, body, None).await {
            Ok(_) => {
                tracing::info!(agent, "an agent was taken back after the restore");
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
        let by_server = Actor::server(self.consensus.node_id());
        let body = command::Body::HoldIssuing(HoldIssuing {
            agent_id: lost.0.agent_id,
            serial: lost.0.serial,
            issued_at_ms: lost.0.issued_at_ms,
            not_after_ms: lost.0.not_after_ms,
        });
        match self.propose(by_server, body, None).await {
            // It came from another server a moment ago, and is known now.
            Err(ApiError::Refused { .. }) => Ok(true),
            Err(error) => Err(error),
            Ok(_) => Err(ApiError::IssuanceHeld),
        }
    }
}
