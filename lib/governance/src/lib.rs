//! The types and rules that govern access to a trust domain.
//!
//! This crate defines operators, roles, grants, API keys, approvals, WebAuthn assertions, ID tokens, token issuers,
//! OpenID discovery documents and workload secrets. It is separate from `mintmark-identity` so that applications that
//! only consume SVIDs do not have to build it. It performs no I/O.

pub mod api_key;
pub mod approval;
pub mod grant;
pub mod id_token;
pub mod incident;
pub mod openid;
pub mod operator;
pub mod permitted_scopes;
pub mod role;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod token_issuer;
pub mod webauthn;
pub mod workload_secret;
