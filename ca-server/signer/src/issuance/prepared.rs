//! SVIDs that are fully encoded, but not yet committed or signed.
//!
//! The subject comes from the replicated state, and the key comes from a verified proof of possession. The intent
//! contains the hash of the exact bytes to be signed. This module cannot sign.

use std::sync::Arc;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::{JwtClaims, JwtSigningInput, jwt_signing_input_with};
use mintmark_identity::svid::x509::csr::AllowedKeyType;
use mintmark_identity::svid::x509::{
    CaCertificate, LeafRequest, LeafSubject, PreparedTbs, Serial, VerifiedCsr, prepare_leaf,
};
use mintmark_identity::validity::{SVID_BACKDATE, Validity};
use mintmark_proto::mintmark::raft::v1::{Intent, intent};
use mintmark_state::POST_QUANTUM_PROFILE_VERSION;

use super::IssueError;
use super::subject::{POD_SVID_TTL_MIN, ResolvedSubject};

/// Version of the certificate and token profiles, recorded with every SVID.
const PROFILE_VERSION: u32 = 1;

/// An SVID that is ready to be proposed.
pub(crate) trait PreparedSvid: Send + 'static {
    /// Returns the intent that the replicated state accepts or rejects.
    fn intent(&self) -> &Intent;
}

/// The authority that will sign.
#[derive(Debug, Clone)]
pub(super) struct IssuingAuthority {
    pub authority_id: String,
    /// Its unsealed key.
    pub key: Arc<AuthorityKey>,
    /// The certificates between an SVID and the root. Empty if the authority is the root.
    pub intermediates: Vec<Vec<u8>>,
}

/// An X.509-SVID that is not committed yet.
#[derive(Debug)]
pub(super) struct PreparedX509 {
    pub(super) intent: Intent,
    pub(super) tbs: PreparedTbs,
    pub(super) issuing_authority: IssuingAuthority,
    pub(super) spiffe_id: SpiffeId,
    pub(super) serial: Serial,
    pub(super) public_key_spki: Vec<u8>,
    pub(super) validity: Validity,
    pub(super) hint: String,
}

impl PreparedSvid for PreparedX509 {
    fn intent(&self) -> &Intent {
        &self.intent
    }
}

impl PreparedX509 {
    /// Builds the certificate for `resolved` and the key in `csr`.
    ///
    /// # Errors
    /// Fails if the certificate would violate the profile, or if the authority expires too soon for a pod certificate.
    pub(super) fn build(
        resolved: &ResolvedSubject,
        csr: &VerifiedCsr,
        issuing_authority: IssuingAuthority,
        authority: &CaCertificate,
        serial: Serial,
    ) -> Result<Self, IssueError> {
        resolved.check_key(csr)?;
        // If this server's clock is slightly behind, the SVID could otherwise become valid before a newly created
        // authority does.
        let validity = resolved.validity.intersection(authority.validity());
        // Without this check, every retry would log and sign a certificate that Kubernetes then rejects.
        let is_for_pod = matches!(&resolved.subject, intent::Subject::Pod(pod) if !pod.for_proxy);
        if is_for_pod && validity.lifetime() < POD_SVID_TTL_MIN {
            return Err(IssueError::PodAuthorityEndsSoon {
                not_before: authority.validity().not_before,
                not_after: authority.validity().not_after,
            });
        }
        let request = LeafRequest {
            spiffe_id: resolved.spiffe_id.clone(),
            public_key_spki: csr.public_key_spki().to_vec(),
            serial,
            validity,
            dns_names: resolved.dns_names.clone(),
            subject: LeafSubject::for_entry(&resolved.x509_subject, &resolved.dns_names),
        };
        let tbs = prepare_leaf(&request, authority).map_err(IssueError::Profile)?;
        let intent = Intent {
            kind: intent::Kind::X509.into(),
            subject: Some(resolved.subject.clone()),
            spiffe_id: resolved.spiffe_id.to_string(),
            requesting_agent: resolved.requesting_agent.clone(),
            spki_sha256: csr.spki_sha256().to_vec(),
            serial: serial.as_bytes().to_vec(),
            svid_hash: tbs.svid_hash().to_vec(),
            profile_version: match csr.key_type() {
                AllowedKeyType::MlDsa65 => POST_QUANTUM_PROFILE_VERSION,
                _ => PROFILE_VERSION,
            },
            authority_id: issuing_authority.authority_id.clone(),
            not_before_ms: validity.not_before.unix_millis(),
            not_after_ms: validity.not_after.unix_millis(),
            audience_sha256: Vec::new(),
            on_behalf_of: String::new(),
        };
        Ok(Self {
            intent,
            tbs,
            issuing_authority,
            spiffe_id: request.spiffe_id,
            serial,
            public_key_spki: request.public_key_spki,
            validity,
            hint: resolved.hint.clone(),
        })
    }
}

/// A JWT-SVID that is not committed yet.
#[derive(Debug)]
pub(super) struct PreparedJwt {
    pub(super) intent: Intent,
    pub(super) signing_input: JwtSigningInput,
    pub(super) issuing_authority: IssuingAuthority,
    pub(super) claims: JwtClaims,
    pub(super) hint: String,
}

impl PreparedSvid for PreparedJwt {
    fn intent(&self) -> &Intent {
        &self.intent
    }
}

impl PreparedJwt {
    /// Builds the token for `resolved` with these claims.
    ///
    /// # Errors
    /// Fails if the claims are invalid.
    pub(super) fn build(
        resolved: &ResolvedSubject,
        claims: JwtClaims,
        issuing_authority: IssuingAuthority,
    ) -> Result<Self, IssueError> {
        let algorithm = match issuing_authority.key.native().algorithm() {
            KeyAlgorithm::Rsa2048 => JwsAlgorithm::Rs256,
            _ => JwsAlgorithm::Es256,
        };
        // Some verifiers reject an `iat` that is ahead of their clock. The audit log and the response keep the real
        // time, from which agents schedule renewals.
        let backdated = JwtClaims {
            issued_at: claims.issued_at.saturating_sub(SVID_BACKDATE),
            ..claims.clone()
        };
        let signing_input = jwt_signing_input_with(
            &backdated,
            &resolved.jwt_claims,
            &issuing_authority.authority_id,
            algorithm,
        )
        .map_err(IssueError::Claims)?;
        let on_behalf_of = resolved.on_behalf_of.as_ref();
        let intent = Intent {
            kind: intent::Kind::Jwt.into(),
            subject: Some(resolved.subject.clone()),
            spiffe_id: resolved.spiffe_id.to_string(),
            requesting_agent: resolved.requesting_agent.clone(),
            spki_sha256: Vec::new(),
            serial: Vec::new(),
            svid_hash: signing_input.svid_hash().to_vec(),
            profile_version: PROFILE_VERSION,
            authority_id: issuing_authority.authority_id.clone(),
            not_before_ms: claims.issued_at.unix_millis(),
            not_after_ms: claims.expires_at.unix_millis(),
            audience_sha256: claims.audience.sha256().to_vec(),
            on_behalf_of: on_behalf_of.map(ToString::to_string).unwrap_or_default(),
        };
        Ok(Self {
            intent,
            signing_input,
            issuing_authority,
            claims,
            hint: resolved.hint.clone(),
        })
    }
}
