//! Builds the invitation that another trust domain needs to federate with this one. `mintmark federation invite`
//! encodes it as text.
//!
//! An invitation is sufficient to authenticate the endpoint until the last authority in it expires.

use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::federation::v1::Invitation;
use mintmark_state::State;

use crate::statement::pin_for_partners;

/// Returns the invitation for this endpoint, or `None` if there is no authority yet.
#[must_use]
pub fn build_invitation(state: &State, endpoint: &BundleEndpoint) -> Option<Invitation> {
    let bundle = state
        .trust_bundle()
        .filter(|bundle| !bundle.x509.is_empty())?;
    let invitation = Invitation {
        trust_domain: bundle.trust_domain.to_string(),
        endpoint: Some(endpoint.into()),
        ..Invitation::default()
    };
    if endpoint.profile == EndpointProfile::HttpsWeb {
        return Some(invitation);
    }
    let end = |anchor: &BundleCertificate| {
        let authority = CaCertificate::parse(&anchor.certificate).ok()?;
        Some(authority.validity().not_after)
    };
    let ends = bundle.x509.iter().filter_map(end);
    let authorities = bundle.x509.iter().map(|anchor| anchor.certificate.clone());
    Some(Invitation {
        authorities: authorities.collect(),
        valid_until_ms: ends.max().map_or(0, Timestamp::unix_millis),
        pin: pin_for_partners(state).map(Vec::from).unwrap_or_default(),
        ..invitation
    })
}
