//! Renews the agent's SVID and validates the result. `resume` handles an SVID that has already expired.
//!
//! A new SVID is used only if it verifies, matches the agent's key, and has the same agent ID.

use std::sync::Arc;

use mintmark_identity::{
    entropy::draw_u64, rotation::renewal_time_after_receipt, secret::SecretBytes,
    svid::x509::X509Svid,
};
use mintmark_proto::mintmark::agent::v1::IssueX509Request;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::error_text;
use rustls_pki_types::CertificateDer;

use super::{AgentSvidManager, AttemptFailure, store::StoredIdentity};
use crate::{
    code,
    connection::agent_client,
    csr::KeyWithCsr,
    grpc_status::{agent_denial, is_svid_rejected},
    issuer::IssueError,
    remote_issuer::{issued_chain, with_urgency},
    verify,
};

impl AgentSvidManager {
    /// Returns the key for the next request: a new one, or the current one if a new key cannot be saved.
    ///
    /// All requests to replace a given SVID use the same key. A server may process an earlier request after a later one
    /// has completed. It then identifies the agent by the earlier request's key, so that key must still exist.
    pub(super) async fn key_for_next_request(
        &mut self,
        identity: &StoredIdentity,
    ) -> Result<KeyWithCsr, AttemptFailure> {
        let id = Some(identity.svid.spiffe_id());
        let serial = identity.svid.serial().to_string();
        let can_recertify = self.can_recertify(identity);
        if self.recertified_serial.as_ref() != Some(&serial) || !can_recertify {
            self.recertified_serial = None;
            let (algorithm, id) = (self.key_algorithm(), id.cloned());
            let next_key = self
                .store
                .run(move |store| store.next_key(algorithm, id.as_ref()));
            let error = match next_key.await {
                Err(error) if can_recertify => error,
                key => return Ok(key?),
            };
            tracing::error!(
                code = %code::DISK, error = error_text::describe_with_causes(&error),
                "failed to save the agent's next key; renewing the SVID with the current key"
            );
            self.recertified_serial = Some(serial);
        }
        KeyWithCsr::from_pkcs8(identity.svid.private_key().expose(), id)
            .map_err(|error| AttemptFailure::Retryable(error.to_string()))
    }

    /// Renews the SVID, authenticating with the current one.
    pub(super) async fn renew(
        &mut self,
        identity: &StoredIdentity,
        urgency: Urgency,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let key = self.key_for_next_request(identity).await?;
        let request = IssueX509Request {
            items: Vec::new(),
            agent_csr: key.csr.clone(),
        };
        let response = self.call(urgency, |connection| {
            let mut client = agent_client(connection.channel);
            let request = with_urgency(tonic::Request::new(request.clone()), urgency);
            async move { client.issue_x509(request).await }
        });
        let issued = match response.await {
            Ok(response) => response
                .into_inner()
                .agent
                .ok_or_else(|| IssueError::invalid_answer("the response contains no agent SVID"))
                .and_then(issued_chain),
            Err(status) => match agent_denial(&status) {
                Some(denial) => return Err(self.handle_denial(denial, &status)),
                // Either the agent restarted after using an SVID that it could not save, or the servers lost the
                // authority that signed the current SVID.
                None if is_svid_rejected(&status) => return self.resume(identity).await,
                None => return Err(AttemptFailure::from_status(&status)),
            },
        };
        let issued = issued.map_err(|error| AttemptFailure::Retryable(error.to_string()))?;
        let fresh = self
            .verify_issued_chain(issued.chain, key, identity.evidence_fingerprint.clone())
            .await?;
        self.audit_log_checks
            .add_own_svid(&fresh.chain, issued.leaf);
        ensure_same_agent(identity, fresh)
    }

    /// Verifies an issued chain against the request's key.
    pub(super) async fn verify_issued_chain(
        &self,
        chain: Vec<Vec<u8>>,
        key: KeyWithCsr,
        evidence_fingerprint: String,
    ) -> Result<StoredIdentity, AttemptFailure> {
        // The authority may have rotated while the agent was offline. If this fails, so does the verification.
        if verify::own_svid_authority_id(
            &chain,
            &self.trust.current_authorities(),
            self.host.clock.now(),
        )
        .is_none()
        {
            self.update_bundle().await.ok();
        }
        let now = self.host.clock.now();
        let accepted =
            verify::verify_own_chain(chain, &key, &self.trust.current_authorities(), now)
                .map_err(|error| AttemptFailure::Retryable(error.to_string()))?;
        let id = &accepted.spiffe_id;
        if !id.is_agent() || !id.is_member_of(&self.trust_domain) {
            let reason = format!("the server issued {id}, which is not an agent ID");
            return Err(AttemptFailure::Retryable(reason));
        }
        let certificates: Vec<CertificateDer<'static>> = accepted
            .chain
            .iter()
            .map(|der| CertificateDer::from(der.clone()))
            .collect();
        let svid = X509Svid::new(certificates, SecretBytes::from(key.pkcs8))
            .map_err(|error| AttemptFailure::Retryable(error.to_string()))?;
        let jitter_seed = draw_u64(self.host.entropy.as_ref());
        let renew_at = renewal_time_after_receipt(accepted.validity, now, jitter_seed);
        let own = StoredIdentity {
            svid: Arc::new(svid),
            chain: accepted.chain,
            renew_at,
            jitter_seed,
            evidence_fingerprint,
        };
        Ok(own)
    }
}

/// Rejects an SVID with a different agent ID.
pub(super) fn ensure_same_agent(
    identity: &StoredIdentity,
    new_identity: StoredIdentity,
) -> Result<StoredIdentity, AttemptFailure> {
    if identity.svid.spiffe_id() == new_identity.svid.spiffe_id() {
        return Ok(new_identity);
    }
    let (was, is) = (identity.svid.spiffe_id(), new_identity.svid.spiffe_id());
    Err(AttemptFailure::Retryable(format!(
        "the server renewed {was} as {is}"
    )))
}
