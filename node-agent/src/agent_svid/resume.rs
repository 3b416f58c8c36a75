//! Resumes the agent's identity after its SVID has expired.
//!
//! The agent signs a nonce with its last key. The proof is bound to the TLS connection and cannot be replayed on
//! another connection. The next SVID's key is on disk before the request is sent.

use aws_lc_rs::digest;
use mintmark_identity::{key_manager::SigningKey, secret::SecretBytes};
use mintmark_proto::code;
use mintmark_proto::mintmark::agent::v1::{GetResumeNonceRequest, IssuedX509, ResumeRequest};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::grpc::status::describe_with_causes;
use tonic::{Code, Status};

use super::{
    AgentSvidManager, AttemptFailure, refusal::RefusalReason, renewing::ensure_same_agent,
    store::StoredIdentity,
};
use crate::{
    attestation::join_token::JoinTokenAttestor,
    connection::{Connection, agent_client},
    csr::KeyWithCsr,
    grpc_status::{agent_denial, is_classical_key_refused, is_too_large, mintmark_error_code},
};

/// Domain separator for the proof's signature.
const SIGNATURE_CONTEXT: &[u8] = b"mintmark-resume-v1\0";

impl AgentSvidManager {
    /// Resumes through any reachable server, trying each of the agent's keys.
    pub(super) async fn resume(
        &mut self,
        identity: &StoredIdentity,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let key = self.key_for_next_request(identity).await?;
        let mut refused = None;
        // A server may have certified the next key even though its response was lost.
        for last in self.store.current_and_next_keys()? {
            let asked = self.call(Urgency::Normal, |connection| {
                self.resume_on(connection, identity, &last, &key)
            });
            match asked.await {
                Ok(issued) => {
                    let fresh = self
                        .verify_issued_chain(
                            issued.chain,
                            key,
                            identity.evidence_fingerprint.clone(),
                        )
                        .await?;
                    self.audit_log_checks
                        .add_own_svid(&fresh.chain, issued.leaf);
                    return ensure_same_agent(identity, fresh);
                }
                Err(status) => {
                    if let Some(denial) = agent_denial(&status) {
                        return Err(self.handle_denial(denial, &status));
                    }
                    // The key itself was not rejected, so trying another would not help.
                    if !is_refusal(&status) {
                        return Err(AttemptFailure::from_status(&status));
                    }
                    // The first refusal is about the key that the servers should know.
                    refused.get_or_insert(status);
                }
            }
        }
        let reason = refused.map_or_else(
            || "its keys are missing".to_owned(),
            |s| describe_with_causes(&s),
        );
        self.attest_instead(identity, reason).await
    }

    /// Handles the case where all of the agent's keys were rejected. Attests again if there is unused evidence.
    /// Otherwise retries, since the servers may have lost data that will be restored.
    async fn attest_instead(
        &mut self,
        identity: &StoredIdentity,
        reason: String,
    ) -> Result<StoredIdentity, AttemptFailure> {
        if self.can_reattest() {
            // Attestation was just attempted, and will be retried.
            return Err(AttemptFailure::Refused(RefusalReason::temporary(reason)));
        }
        self.look_for_another_token();
        let fresh_evidence = self
            .attestor
            .as_ref()
            .is_some_and(|attestor| attestor.fingerprint() != identity.evidence_fingerprint);
        let reason = if fresh_evidence {
            tracing::warn!(reason, "attesting again with a new join token");
            match self.attest(None, Urgency::Normal).await {
                Err(AttemptFailure::Fatal(error)) => format!("{reason}; {error}"),
                attested => return attested,
            }
        } else {
            reason
        };
        let (state, agent) = (self.cache.current(), identity.svid.spiffe_id());
        let refused = RefusalReason::with_join_token_remedy(reason, &state, agent);
        Err(AttemptFailure::Refused(refused))
    }

    /// Rereads the token file, which an operator may have updated since startup.
    fn look_for_another_token(&mut self) {
        if let Ok(Some(token)) = self.evidence.token(self.host.disk.as_ref()) {
            self.attestor = Some(Box::new(JoinTokenAttestor::new(token)));
        }
    }

    async fn resume_on(
        &self,
        connection: Connection,
        identity: &StoredIdentity,
        last: &SecretBytes,
        key: &KeyWithCsr,
    ) -> Result<IssuedX509, Status> {
        let mut client = agent_client(connection.channel);
        let agent_id = identity.svid.spiffe_id().to_string();
        let request = GetResumeNonceRequest {
            agent_id: agent_id.clone(),
        };
        let nonce = client.get_resume_nonce(request).await?.into_inner().nonce;
        let bound = connection.tls.tls_exporter.ok_or_else(|| {
            Status::unavailable("cannot export keying material from the TLS connection")
        })?;
        let (signature, public_key_spki) = prove(last, &bound, &nonce, &key.csr)?;
        let request = ResumeRequest {
            agent_id,
            csr: key.csr.clone(),
            nonce,
            signature,
            public_key_spki,
            last_chain: identity.chain.iter().map(|one| one.to_vec()).collect(),
            known_statement: self.pinned_trust_domain_key.saved_statement(),
        };
        let response = match client.resume(request.clone()).await {
            Err(status) if is_too_large(&status) => {
                client
                    .resume(ResumeRequest {
                        known_statement: None,
                        ..request
                    })
                    .await
            }
            response => response,
        };
        response?
            .into_inner()
            .svid
            .ok_or_else(|| Status::data_loss("the response contains no SVID"))
    }
}

fn prove(
    last: &SecretBytes,
    exporter: &[u8; 32],
    nonce: &[u8],
    csr: &[u8],
) -> Result<(Vec<u8>, Vec<u8>), Status> {
    let broken = |_| Status::internal("failed to sign with the agent's key");
    let key = SigningKey::from_any_pkcs8(last.expose()).map_err(broken)?;
    let csr_hash = digest::digest(&digest::SHA256, csr);
    let message = [SIGNATURE_CONTEXT, exporter, nonce, csr_hash.as_ref()].concat();
    Ok((key.sign(&message).map_err(broken)?, key.spki_der().to_vec()))
}

/// Returns true if the server rejected the key. A rejected nonce only means that the connection was lost, and a
/// superseded SVID means that another server has just resumed the agent.
fn is_refusal(status: &Status) -> bool {
    let code = mintmark_error_code(status);
    let is_temporary = matches!(code, Some(code::NONCE_REFUSED | code::AGENT_NOT_ACTIVE));
    let codes = [
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::NotFound,
        Code::InvalidArgument,
    ];
    codes.contains(&status.code()) && !is_temporary || is_classical_key_refused(status)
}
