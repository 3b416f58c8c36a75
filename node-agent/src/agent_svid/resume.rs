//! Resuming after the agent's SVID expired.
//!
//! Responsible for: proving to a server that this is still the same agent, by its last key over
//! a nonce that is bound to the TLS connection. Always holds: the proof is of no use on another
//! connection; the key of the next SVID is on disk before it is sent. Not here: when.

use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::digest;
use mintmark_identity::{
    key_manager::{KeyAlgorithm, SigningKey},
    secret::SecretBytes,
};
use mintmark_proto::mintmark::agent::v1::{
    GetResumeNonceRequest, IssuedX509, ResumeRequest, agent_client::AgentClient,
};
use mintmark_runtime::{
    grpc::{ChannelOptions, DialTarget, create_channel},
    network::Address,
};
use tonic::{Code, Status};

use super::{
    AgentSvidManager, AttemptFailure, refusal::RefusalReason, renewing::ensure_same_agent,
    store::StoredIdentity,
};
use crate::{
    attestation::join_token::JoinTokenAttestor,
    csr::KeyWithCsr,
    grpc_status::{SVID_SUPERSEDED_CODE, agent_denial, describe_with_causes, mintmark_error_code},
};

/// Begins what the proof signs, so that the signature fits no other protocol.
const SIGNATURE_CONTEXT: &[u8] = b"mintmark-resume-v1\0";

impl AgentSvidManager {
    /// Resumes with whichever server answers and whichever of the agent's keys it knows.
    pub(super) async fn resume(
        &mut self,
        identity: &StoredIdentity,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let key = self.key_for_next_request(identity)?;
        let mut refused = None;
        // A server may have certified a new key although its answer was lost, so it may know any of these.
        for last in self.store.current_and_next_keys()? {
            let asked = self
                .servers
                .call(|address| self.ask(address, identity, &last, &key));
            match asked.await {
                Ok(issued) => {
                    let fresh = self.verify_issued_chain(
                        issued.chain,
                        key,
                        identity.evidence_fingerprint.clone(),
                    )?;
                    self.audit_log_checks
                        .add_own_svid(&fresh.chain, issued.leaf);
                    return ensure_same_agent(identity, fresh);
                }
                Err(status) => {
                    if let Some(denial) = agent_denial(&status) {
                        return Err(self.handle_denial(denial, &status).await);
                    }
                    // Nothing was said about the key: another one would fare no better now.
                    if !is_refusal(&status) {
                        return Err(AttemptFailure::from_status(&status));
                    }
                    refused = Some(status);
                }
            }
        }
        let reason = refused.map_or_else(
            || "its keys are gone".to_owned(),
            |s| describe_with_causes(&s),
        );
        self.attest_instead(identity, reason).await
    }

    /// No server knows this agent's keys. Evidence that was not used before is a way out; without, the agent asks again:
    /// the servers may have lost their data, and get them back.
    async fn attest_instead(
        &mut self,
        identity: &StoredIdentity,
        reason: String,
    ) -> Result<StoredIdentity, AttemptFailure> {
        if self.can_reattest() {
            // It has just tried to attest, and will try again.
            return Err(AttemptFailure::Refused(RefusalReason::temporary(reason)));
        }
        self.look_for_another_token();
        let fresh_evidence = self
            .attestor
            .as_ref()
            .is_some_and(|attestor| attestor.fingerprint() != identity.evidence_fingerprint);
        let reason = if fresh_evidence {
            tracing::warn!(reason, "attesting again with a new join token");
            match self.attest(None).await {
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

    /// Somebody may have put another token in the file since the agent started.
    fn look_for_another_token(&mut self) {
        if let Ok(Some(token)) = self.evidence.token(self.host.disk.as_ref()) {
            self.attestor = Some(Box::new(JoinTokenAttestor::new(token)));
        }
    }

    async fn ask(
        &self,
        address: Address,
        identity: &StoredIdentity,
        last: &SecretBytes,
        key: &KeyWithCsr,
    ) -> Result<IssuedX509, Status> {
        let exporter = Arc::new(Mutex::new(None));
        let heard = Arc::clone(&exporter);
        let options = ChannelOptions {
            on_connected: Some(Arc::new(move |connected| {
                *heard.lock().unwrap_or_else(PoisonError::into_inner) = connected.tls_exporter;
            })),
            ..ChannelOptions::default()
        };
        let target = DialTarget::Tcp {
            address,
            tls: Some(Arc::clone(&self.tls.0)),
        };
        let mut client = AgentClient::new(create_channel(
            Arc::clone(&self.host.network),
            target,
            options,
        ));
        let agent_id = identity.svid.spiffe_id().to_string();
        let request = GetResumeNonceRequest {
            agent_id: agent_id.clone(),
        };
        let nonce = client.get_resume_nonce(request).await?.into_inner().nonce;
        // Should the connection be lost and made again from here on, the nonce is of no use
        // there, and the next attempt begins again.
        let bound = exporter
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .ok_or_else(|| Status::unavailable("the TLS connection has no exporter"))?;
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
        let response = client.resume(request).await?.into_inner();
        response
            .svid
            .ok_or_else(|| Status::data_loss("the answer has no SVID"))
    }
}

fn prove(
    last: &SecretBytes,
    exporter: &[u8; 32],
    nonce: &[u8],
    csr: &[u8],
) -> Result<(Vec<u8>, Vec<u8>), Status> {
    let broken = |_| Status::internal("the agent's key cannot sign");
    let key = SigningKey::from_pkcs8(KeyAlgorithm::EcP256, last.expose()).map_err(broken)?;
    let csr_hash = digest::digest(&digest::SHA256, csr);
    let message = [SIGNATURE_CONTEXT, exporter, nonce, csr_hash.as_ref()].concat();
    Ok((key.sign(&message).map_err(broken)?, key.spki_der().to_vec()))
}

/// Whether the server says that this key is not, or no longer, the agent's. A nonce that it
/// does not take is a lost connection, not a refusal; nor is it one that another server, which was
/// asked too, has just resumed the agent.
fn is_refusal(status: &Status) -> bool {
    let code = mintmark_error_code(status);
    let passes = matches!(code.as_deref(), Some("MM-1210" | SVID_SUPERSEDED_CODE));
    let codes = [
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::NotFound,
        Code::InvalidArgument,
    ];
    codes.contains(&status.code()) && !passes
}
