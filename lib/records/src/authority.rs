//! Names, validity periods and deadlines of authority records.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::{CaCertificate, Certificate};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};

/// How long before expiry an authority from an offline CA needs a successor, capped at a quarter of its lifetime. The
/// lead time is long because a signing ceremony can take weeks to arrange.
pub const IMPORT_LEAD_TIME: Duration = Duration::from_hours(60 * 24);

/// Returns the name of an authority kind, as used in audit leaves and messages.
#[must_use]
pub fn authority_kind_name(kind: AuthorityKind) -> &'static str {
    match kind {
        AuthorityKind::Unspecified => "unspecified",
        AuthorityKind::X509 => "x509",
        AuthorityKind::Jwt => "jwt",
        AuthorityKind::Wit => "wit",
    }
}

/// Returns an authority's validity period.
#[must_use]
pub fn authority_validity(authority: &Authority) -> Validity {
    Validity {
        not_before: Timestamp::from_unix_millis(authority.not_before_ms),
        not_after: Timestamp::from_unix_millis(authority.not_after_ms),
    }
}

/// Returns the SPIFFE ID in a CA certificate if it belongs to a trust domain other than `own`. Upstream roots usually
/// have no SPIFFE ID.
#[must_use]
pub fn other_trust_domain_of(certificate: &[u8], own: &TrustDomain) -> Option<String> {
    let names = Certificate::parse(certificate).ok()?.content.names;
    let is_other = |uri: &&str| {
        let uri = uri.to_ascii_lowercase();
        let rest = uri.strip_prefix("spiffe://");
        rest.is_some_and(|rest| rest.split('/').next() != Some(own.as_str()))
    };
    names.uris.into_iter().find(is_other).map(str::to_owned)
}

/// Returns when the successor of an authority from an offline CA becomes due.
#[must_use]
pub fn import_due_at(authority: &Authority) -> Timestamp {
    let validity = authority_validity(authority);
    let lead_time = IMPORT_LEAD_TIME.min(validity.lifetime() / 4);
    validity.not_after.saturating_sub(lead_time)
}

/// Returns true if this server may still need the authority's private key.
#[must_use]
pub fn is_private_key_needed(authority: &Authority) -> bool {
    use AuthorityState::{Active, Old, Prepared, Published};
    matches!(authority.state(), Prepared | Published | Active | Old)
}

/// Returns the period in which a CA certificate and all of its issuers are valid.
///
/// # Errors
/// If an issuer is not a CA certificate.
pub fn chain_validity(own: &CaCertificate, issuers: &[Vec<u8>]) -> Result<Validity, String> {
    issuers.iter().try_fold(own.validity(), |validity, der| {
        let issuer = CaCertificate::parse(der).map_err(|error| error.to_string())?;
        Ok(validity.intersection(issuer.validity()))
    })
}
