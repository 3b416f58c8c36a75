//! Adds foreign authorities, which belong to a SPIRE server in the same trust domain, to the trust bundle.
//!
//! Authorities that are already in the bundle are not proposed again, so the call is idempotent.
//! `mintmark_state::foreign_authorities` defines what they are trusted for.

use mintmark_access::Permit;
use mintmark_identity::bundle::{BundleCertificate, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::svid::x509::portability::check_portable_anchor;
use mintmark_proto::convert::bundle::anchors_from_spire;
use mintmark_proto::mintmark::raft::v1::{AppendAuthorities, command};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};
use mintmark_proto::spire::bundle as wire;
use mintmark_state::{FORMAT_GUARDS, State};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Adds the request's authorities to the bundle.
pub(super) async fn append(
    guard: &RequestGuard,
    permit: &Permit,
    request: &wire::AppendBundleRequest,
) -> Result<(), ApiError> {
    if let Some(body) = append_command(guard, permit, request)? {
        guard.propose(permit.proposer(), body, None).await?;
    }
    Ok(())
}

/// Validates the request's authorities. Returns `None` if the bundle already has them.
pub(in crate::services) fn append_command(
    guard: &RequestGuard,
    permit: &Permit,
    request: &wire::AppendBundleRequest,
) -> Result<Option<command::Body>, ApiError> {
    if !request.wit_authorities.is_empty() {
        return Err(ApiError::invalid(
            "wit_authorities",
            "cannot be added: WIT-SVIDs are not supported",
        ));
    }
    let mut offered = Vec::new();
    for certificate in &request.x509_authorities {
        let anchors = anchors_from_spire(certificate);
        let anchors = anchors
            .map_err(|error| ApiError::Convert(error.with_parent_field("x509_authorities")))?;
        for anchor in &anchors {
            offered.push(x509_authority(anchor)?);
        }
    }
    for key in &request.jwt_authorities {
        let authority = JwtAuthority::try_from(key);
        let authority = authority
            .map_err(|error| ApiError::Convert(error.with_parent_field("jwt_authorities")))?;
        offered.push(jwt_authority(&authority));
    }
    if offered.is_empty() {
        return Err(ApiError::invalid(
            "x509_authorities",
            "contains nothing to add",
        ));
    }
    let now = guard.host.clock.now();
    let mut authorities = guard
        .consensus
        .read(|state| state.new_foreign_authorities(offered, now));
    if authorities.is_empty() {
        return Ok(None);
    }
    guard.check_bundle_has_room(&authorities)?;
    // These certificates are delivered to workloads along with their SVIDs, so a non-portable certificate would cause a
    // strict parser to reject the whole response.
    let certificates = authorities.iter().map(|one| &one.certificate);
    for certificate in certificates.filter(|certificate| !certificate.is_empty()) {
        check_portable_anchor(certificate)
            .map_err(|error| ApiError::invalid("x509_authorities", error))?;
    }
    // Older cluster formats do not check this in `apply()`.
    guard
        .consensus
        .read(|state| state.check_authorities_are_local(&authorities))
        .map_err(|problem| ApiError::invalid("the bundle", format!("is refused: {problem}")))?;
    if let Some(import) = permit.import()
        && guard.consensus.read(State::format_version) >= FORMAT_GUARDS
    {
        for authority in &mut authorities {
            authority.imported_from.clone_from(&import.source);
        }
    }
    let body = command::Body::AppendAuthorities(AppendAuthorities { authorities });
    Ok(Some(body))
}

fn x509_authority(anchor: &BundleCertificate) -> Result<Authority, ApiError> {
    if anchor.is_post_quantum() {
        return Err(ApiError::invalid(
            "x509_authorities",
            "an ML-DSA root cannot be appended to the cluster's own bundle",
        ));
    }
    let certificate = Certificate::parse(&anchor.certificate)
        .map_err(|error| ApiError::invalid("x509_authorities", error))?;
    let validity = certificate.content.validity;
    Ok(Authority {
        id: anchor.id().to_owned(),
        kind: AuthorityKind::X509.into(),
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        certificate: anchor.certificate.clone(),
        public_key_spki: certificate.parts.tbs.spki.to_vec(),
        ..Authority::default()
    })
}

fn jwt_authority(authority: &JwtAuthority) -> Authority {
    Authority {
        id: authority.kid().to_owned(),
        kind: AuthorityKind::Jwt.into(),
        not_after_ms: authority.expires_at.map_or(0, Timestamp::unix_millis),
        public_key_spki: authority.public_key_spki().to_vec(),
        ..Authority::default()
    }
}
