//! Keeps operators from enlarging the cluster's bundle beyond the size that every message can carry.

use mintmark_identity::bundle::{Bundle, BundleCertificate, JwtAuthority};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};
use mintmark_proto::size_limits::BUNDLE_GROWTH_BYTES_MAX;
use mintmark_state::State;
use prost::Message;

use super::RequestGuard;
use super::error::ApiError;

impl RequestGuard {
    /// Checks that the bundle may grow, counting the foreign authorities that are about to be `appended`.
    ///
    /// # Errors
    /// If the bundle is full.
    pub fn check_bundle_has_room(&self, appended: &[Authority]) -> Result<(), ApiError> {
        let size = self.consensus.read(|state| bundle_size(state, appended));
        if size <= Some(BUNDLE_GROWTH_BYTES_MAX) {
            return Ok(());
        }
        let problem = format!(
            "cannot grow beyond {BUNDLE_GROWTH_BYTES_MAX} bytes: wait until old authorities expire, or remove them \
             with `mintmark authority rotate`, without `--keep-old`"
        );
        Err(ApiError::invalid("the bundle", problem))
    }
}

fn bundle_size(state: &State, appended: &[Authority]) -> Option<usize> {
    let mut addition = Bundle::empty(state.trust_domain()?.clone());
    for authority in appended {
        if authority.kind() == AuthorityKind::X509 {
            addition.x509.extend(BundleCertificate::try_from(authority));
        } else {
            addition.jwt.extend(JwtAuthority::try_from(authority));
        }
    }
    // Partners receive a form that also has the public key of each ML-DSA root.
    let for_partners = state.trust_bundle()?.to_post_quantum_document();
    let document =
        state.bundle_document()?.len().max(for_partners.len()) + addition.to_document().len();
    // Under an upstream CA, only this list grows with each rotation.
    let authorities = state.public_bundle_authorities();
    Some(document.max(authorities.iter().map(Message::encoded_len).sum()))
}
