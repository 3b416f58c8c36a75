//! Types of other crates that appear in this crate's signatures, so that applications need no further dependency.

#[cfg(any(feature = "axum", feature = "tonic"))]
pub use hyper::body::Incoming;
/// The types that those of this module use in turn.
pub use mintmark_identity as identity;
pub use mintmark_identity::bundle::{Bundle, BundleSet};
pub use mintmark_identity::clock::{Clock, ManualClock, SystemClock, Timestamp};
pub use mintmark_identity::entropy::{Entropy, SystemEntropy};
#[cfg(feature = "testing")]
pub use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
pub use mintmark_identity::secret::SecretBytes;
pub use mintmark_identity::spiffe_id::SpiffeIdError;
pub use mintmark_identity::svid::jwt::{AudienceError, JwtSvidError, VerifiedJwtSvid};
pub use mintmark_identity::svid::x509::verify::{Usage, VerifiedX509Svid, X509SvidError};
pub use mintmark_identity::svid::x509::x509_svid::X509Svid;
pub use mintmark_identity::tls::TlsConfigError;
pub use mintmark_identity::validity::Validity;
/// The messages of the Workload and Broker APIs.
pub use mintmark_proto::spiffe as wire;
#[cfg(feature = "reqwest")]
pub use reqwest;
pub use rustls_pki_types::CertificateDer;
pub use {http, hyper_util, prost_types, serde_json, tokio, tonic, tower};
