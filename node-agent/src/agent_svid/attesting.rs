//! Node attestation: when the agent presents its evidence, and how it handles the response.
//!
//! Single-use evidence is not presented again after a denial. An agent that can re-attest does so for every SVID, so
//! that servers see the node's current state. It renews by key only while its evidence cannot be confirmed.

use std::sync::OnceLock;

use tonic::{Code, Status};

use mintmark_identity::{key_manager::KeyAlgorithm, node_attestors::AttestorKind};
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::grpc::status::describe_with_causes;

use super::{
    AgentSvidManager, AttemptFailure, FatalAgentError, IdentityStep,
    denial::fatal_error_for_denial, store::StoredIdentity,
};
use crate::{
    attestation::{NodeAttestor, attest, collect_evidence},
    cache::state::AgentDenial,
    code,
    connection::failure::Failure,
    csr::KeyWithCsr,
    grpc_status::{agent_denial, is_classical_key_refused, mintmark_error_code},
};

impl AgentSvidManager {
    pub(super) fn can_reattest(&self) -> bool {
        let attestor = self.attestor.as_ref();
        attestor.is_some_and(|attestor| attestor.can_reattest())
    }

    /// The stored identity outlives the agent's pod and the node's registration, so a starting pod attests again.
    pub(super) fn renew_if_in_pod(&self, identity: Option<&mut StoredIdentity>) {
        let method = self.attestor.as_ref().map(|attestor| attestor.method());
        if let Some(own) = identity.filter(|_| method == Some(AttestorKind::K8sPsat.name())) {
            own.renew_at = self.host.clock.now();
        }
    }

    /// Re-attests for the next SVID, falling back to renewal if the evidence cannot be confirmed now.
    pub(super) async fn reattest_or_renew(
        &mut self,
        step: IdentityStep,
        identity: &StoredIdentity,
        urgency: Urgency,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let method = self.attestor.as_ref().map(|attestor| attestor.method());
        // Without a valid SVID, only the same key shows servers that this agent has not been replaced.
        let key = if step == IdentityStep::Resume
            && method.is_some_and(is_binding_method)
            && self.can_recertify(identity)
        {
            let (pkcs8, id) = (identity.svid.private_key(), identity.svid.spiffe_id());
            KeyWithCsr::from_pkcs8(pkcs8.expose(), Some(id))
                .map_err(|error| AttemptFailure::Retryable(error.to_string()))?
        } else {
            self.key_for_next_request(identity).await?
        };
        let reason = match self.attest(Some(key), urgency).await {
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
            self.renew(identity, urgency).await
        }
    }

    /// Attests with the key of a renewal, or else with a new key.
    pub(super) async fn attest(
        &self,
        renewal: Option<KeyWithCsr>,
        urgency: Urgency,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let Some(attestor) = &self.attestor else {
            return Err(AttemptFailure::Fatal(self.nothing_to_attest_with()));
        };
        let evidence = attestor.fingerprint();
        // A join token is single-use, so presenting it after a denial would fail. A VM may have been readmitted.
        if !attestor.can_reattest() && !is_binding_method(attestor.method()) {
            self.check_not_denied(&evidence)?;
        }
        // Single-use evidence is bound to the first key that it is sent with, so that key must be one that the cluster
        // certifies even if its setting changes before a retry.
        let algorithm = if attestor.can_reattest() {
            self.key_algorithm()
        } else {
            KeyAlgorithm::EcP256
        };
        let mut key = match renewal {
            Some(key) => key,
            None => {
                self.store
                    .run(move |store| store.next_key(algorithm, None))
                    .await?
            }
        };
        let attestor: &dyn NodeAttestor = attestor.as_ref();
        let mut attested = attest_on_any_server(attestor, self, &key, urgency).await;
        // Servers refuse a classical key before they bind the evidence to it. If the response to the second request
        // is lost, single-use evidence stays bound to the ML-DSA key, even after the cluster lifts its requirement.
        let needs_ml_dsa = |status: &Status| {
            is_classical_key_refused(status)
                || is_final(status) && !attestor.can_reattest() && self.store.has_next_ml_dsa_key()
        };
        if self.key_algorithm() == KeyAlgorithm::MlDsa65
            && attested.as_ref().is_err_and(needs_ml_dsa)
        {
            key = self
                .store
                .run(|store| store.next_key(KeyAlgorithm::MlDsa65, None))
                .await?;
            attested = attest_on_any_server(attestor, self, &key, urgency).await;
        }
        match attested {
            Ok(chain) => self.verify_issued_chain(chain, key, evidence).await,
            // Never fatal: the evidence may be accepted later, and stopping would deprive workloads of their SVIDs.
            Err(status) if attestor.can_reattest() => Err(self.refused_for_now(&status)),
            Err(status) if is_final(&status) => {
                let reason = describe_with_causes(&status);
                Err(AttemptFailure::Fatal(FatalAgentError::Refused { reason }))
            }
            Err(status) => Err(AttemptFailure::from_status(&status)),
        }
    }

    /// Fails if the agent that attested with this evidence was banned or evicted.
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

    /// Classifies a rejection of reusable evidence. Only a ban is final: a configuration fix or a renewed token may
    /// resolve anything else.
    fn refused_for_now(&self, status: &Status) -> AttemptFailure {
        if agent_denial(status) == Some(AgentDenial::Banned) {
            return self.handle_denial(AgentDenial::Banned, status);
        }
        match mintmark_error_code(status) {
            Some(code::EVIDENCE_UNCONFIRMED) => {
                AttemptFailure::EvidenceUnconfirmed(describe_with_causes(status))
            }
            Some(code::NOTHING_TO_ATTEST_WITH) => {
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

/// Attests on whichever server can. If none can and one has reported that the evidence is unconfirmed, that is the
/// error: another server's failure would hide that the agent can renew with its key.
async fn attest_on_any_server(
    attestor: &dyn NodeAttestor,
    manager: &AgentSvidManager,
    key: &KeyWithCsr,
    urgency: Urgency,
) -> Result<Vec<Vec<u8>>, Status> {
    let payload = &collect_evidence(attestor).await?;
    let unconfirmed = &OnceLock::new();
    let chain = manager.call(urgency, |connection| async move {
        let outcome = attest(attestor, payload, connection.channel, key, urgency).await;
        outcome.inspect_err(|status| {
            if mintmark_error_code(status) == Some(code::EVIDENCE_UNCONFIRMED) {
                unconfirmed.get_or_init(|| status.clone());
            }
        })
    });
    chain.await.map_err(|last| match unconfirmed.get() {
        Some(status) if Failure::classify(&last) == Failure::Unavailable => status.clone(),
        _ => last,
    })
}

/// Returns true if the same evidence will never be accepted. That stops the agent, so any code that is not listed,
/// including one from a newer server, leads to a retry.
fn is_final(status: &Status) -> bool {
    const FINAL_CODES: &[code::Code] = &[
        code::UNAUTHENTICATED,
        code::DENIED,
        code::AGENT_BANNED,
        code::AGENT_EXPIRED,
        code::AGENT_NOT_ATTESTED,
        code::CLASSICAL_CALLER,
        code::INVALID_ARGUMENT,
        code::NOT_FOUND,
        code::ALREADY_EXISTS,
        code::CONFLICT,
        code::CSR_REFUSED,
        code::TOKEN_USED,
        code::TOKEN_UNKNOWN,
        code::NOT_AUTHORIZED,
        code::EVIDENCE_REFUSED,
        code::EVIDENCE_USED,
        code::TPM_NOT_ENROLLED,
    ];
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::PermissionDenied
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Unauthenticated
    ) && mintmark_error_code(status).is_none_or(|code| FINAL_CODES.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc_status::tests::denied;

    #[test]
    fn a_temporary_or_unknown_code_does_not_stop_the_agent() {
        assert!(is_final(&denied("MM-1209")));
        // A concurrent success, an unfinished upgrade, a lagging server, no metadata service, and a newer server.
        for code in ["MM-1106", "MM-1219", "MM-1309", "MM-2029", "MM-1999"] {
            assert!(!is_final(&denied(code)), "{code}");
        }
    }
}
