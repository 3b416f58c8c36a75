//! Removes keys from a foreign bundle if they would cause workloads to reject the entire message containing the bundle.

use super::{Bundle, JwtAuthority};
use crate::svid::x509::portability::{PortabilityError, check_portable_anchor, check_portable_key};

/// Maximum length of a key ID in a report, in characters. Key IDs are controlled by the federation partner.
const ID_CHARS_MAX: usize = 64;

/// A key that [`Bundle::remove_unportable_keys`] removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} authority {id:?} is incompatible with Go workloads: {reason}")]
pub struct UnportableKey {
    kind: &'static str,
    id: String,
    reason: PortabilityError,
}

impl Bundle {
    /// Removes and returns the authorities that Go's `crypto/x509` cannot parse.
    pub fn remove_unportable_keys(&mut self) -> Vec<UnportableKey> {
        let mut removed = Vec::new();
        let mut keep = |kind, id: &str, checked: Result<(), PortabilityError>| {
            removed.extend(checked.err().map(|reason| UnportableKey {
                kind,
                id: id.chars().take(ID_CHARS_MAX).collect(),
                reason,
            }));
            checked.is_ok()
        };
        for anchors in [&mut self.x509, &mut self.post_quantum] {
            anchors.retain(|one| keep("X.509", one.id(), check_portable_anchor(&one.certificate)));
        }
        let check = |key: &JwtAuthority| check_portable_key(key.public_key_spki());
        self.jwt.retain(|key| keep("JWT", key.kid(), check(key)));
        self.wit.retain(|key| keep("WIT", key.kid(), check(key)));
        removed
    }
}
