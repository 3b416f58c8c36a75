//! Building and verifying X.509-SVIDs (X509-SVID, RFC 5280).
//!
//! This module encodes authority, leaf and cluster peer certificates, as well as their signing requests. Building and
//! signing are separate steps, so a certificate's hash is known before any key is used. Every verifier in the system,
//! including TLS, goes through [`verify_x509_svid_with_policy`].

pub mod anchor;
pub mod authority;
pub mod certificate;
pub mod csr;
pub mod names;
pub mod peer_certificate;
pub mod portability;
pub mod prepare;
mod profile;
pub mod serial;
pub mod structure;
pub mod subject;
pub mod usability;
pub mod verify;
#[cfg(feature = "tls-no-provider")]
pub mod x509_svid;

pub use authority::{CaCertificate, self_signed_authority};
pub use certificate::Certificate;
pub use csr::VerifiedCsr;
pub use prepare::{LeafRequest, PreparedTbs, prepare_leaf, svid_hash_of_certificate};
pub use serial::Serial;
pub use subject::{CaSubject, LeafSubject};
pub use verify::{
    Usage, VerificationPolicy, VerifiedX509Svid, X509SvidError, verify_own_x509_svid,
    verify_x509_svid, verify_x509_svid_with_policy,
};
#[cfg(feature = "tls-no-provider")]
pub use x509_svid::X509Svid;
