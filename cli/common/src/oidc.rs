//! Naming rules and limits for external services that accept JWT-SVIDs.

use mintmark_identity::spiffe_id::SpiffeId;

/// Maximum subject length in bytes that Google accepts.
pub const GOOGLE_SUBJECT_BYTES_MAX: usize = 127;

/// Derives a role or client name from a SPIFFE ID: `a-web` for the path `/a/web`. Using only the last segment would let
/// `/b/web` overwrite the role of `/a/web`.
pub fn role_name(spiffe_id: &SpiffeId) -> String {
    let path = spiffe_id.path().trim_start_matches('/');
    path.replace('/', "-")
}
