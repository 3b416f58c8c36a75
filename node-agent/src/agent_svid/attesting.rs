//! When the agent shows its evidence, and what follows from the answer.
//!
//! Always holds: evidence that works once is not shown again after it was denied. An agent that can attest whenever it
//! has to does so for every SVID, so that servers see what has become of its node; only while its evidence cannot be
//! confirmed does it get the next SVID by its key. Not here: the evidence (`attestation`).

use tonic::{Code, Status};

use super::{
    AgentSvidManager, AttemptFailure, FatalAgentError, IdentityStep,
    denial::fatal_error_for_denial, store::StoredIdentity,
};
use crate::{
    attestation::{NodeAttestor, attest},
    cache::state::AgentDenial,
    code,
    csr::KeyWithCsr,
    grpc_status::{SVID_SUPERSEDED_CODE, agent_denial, describe_with_causes, mintmark_error_code},
};

/// What a server says when whoever has to confirm evidence cannot be asked.
const EVIDENCE_UNCONFIRMED_CODE: &str = "MM-1327";

impl AgentSvidManager {
    /// Whether the agent can attest whenever it has to.
    pub(super) fn can_reattest(&self) -> bool {
        let attestor = self.attestor.as_ref();
        attestor.is_some_and(|attestor| attestor.can_reattest())
    }

    /// Attests for the next SVID, or renews the present one if nobody can say now whether the evidence is good.
    pub(super) async fn reattest_or_renew(
        &mut self,
        step: IdentityStep,
        identity: &StoredIdentity,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let key = self.key_for_next_request(identity)?;
        let reason = match self.attest(Some(key)).await {
            Err(AttemptFailure::EvidenceUnconfirmed(reason)) => reason,
            attested => return attested,
        };
        tracing::warn!(
            reason,
            "the agent cannot attest again now, so it renews its SVID with its key"
        );
        if step == IdentityStep::Resume {
            self.resume(identity).await
        } else {
            self.renew(identity).await
        }
    }

    /// Attests, with this key or a new one.
    pub(super) async fn attest(
        &self,
        key: Option<KeyWithCsr>,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let Some(attestor) = &self.attestor else {
            return Err(AttemptFailure::Fatal(self.nothing_to_attest_with()));
        };
        let evidence = attestor.fingerprint();
        // A join token works once: after a denial, showing it again would only fail.
        if !attestor.can_reattest() {
            self.check_not_denied(&evidence)?;
        }
        let (key, servers) = match key {
            Some(key) => (key, self.servers.clone()),
            None => (self.store.next_key(None)?, self.servers.for_enrolment()),
        };
        let attestor: &dyn NodeAttestor = attestor.as_ref();
        let chain =
            servers.call(|address| attest(attestor, servers.channel(&address), key.csr.clone()));
        match chain.await {
            Ok(chain) => self.verify_issued_chain(chain, key, evidence),
            // Never final: the evidence may be accepted later, and ending the agent would take its workloads' SVIDs
            // away.
            Err(status) if attestor.can_reattest() => Err(self.refused_for_now(&status).await),
            Err(status) if is_final(&status) => {
                let reason = describe_with_causes(&status);
                Err(AttemptFailure::Fatal(FatalAgentError::Refused { reason }))
            }
            Err(status) => Err(AttemptFailure::from_status(&status)),
        }
    }

    /// The trust domain may have denied the agent that had this evidence.
    fn check_not_denied(&self, evidence: &str) -> Result<(), AttemptFailure> {
        let denied = self.store.load_denial()?;
        match denied.filter(|denied| denied.evidence == evidence) {
            Some(denied) => Err(AttemptFailure::Fatal(fatal_error_for_denial(
                denied.denial(),
                denied.agent_id,
            ))),
            None => Ok(()),
        }
    }

    /// Evidence that can be shown again may be accepted later: somebody corrects a configuration, or a token is
    /// renewed. Only a ban is final.
    async fn refused_for_now(&self, status: &Status) -> AttemptFailure {
        if agent_denial(status) == Some(AgentDenial::Banned) {
            return self.handle_denial(AgentDenial::Banned, status).await;
        }
        match mintmark_error_code(status).as_deref() {
            Some(EVIDENCE_UNCONFIRMED_CODE) => {
                AttemptFailure::EvidenceUnconfirmed(describe_with_causes(status))
            }
            Some(code) if code == code::NOTHING_TO_ATTEST_WITH.to_string() => {
                AttemptFailure::EvidenceUnconfirmed(status.message().to_owned())
            }
            _ => AttemptFailure::from_status(status),
        }
    }

    fn nothing_to_attest_with(&self) -> FatalAgentError {
        match self.store.load_denial() {
            Ok(Some(denied)) => fatal_error_for_denial(denied.denial(), denied.agent_id),
            _ => FatalAgentError::NothingToAttestWith,
        }
    }
}

/// Whether the server's refusal of evidence stands: the same evidence will not be accepted later. It
/// does not when another server was asked too and has just accepted it.
fn is_final(status: &Status) -> bool {
    let code = mintmark_error_code(status);
    let passes = |code: &str| code.starts_with("MM-13") || code == SVID_SUPERSEDED_CODE;
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::PermissionDenied
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Unauthenticated
    ) && !code.as_deref().is_some_and(passes)
}
