//! Mutual TLS for axum, tonic and reqwest, each behind the feature of that name.
//!
//! All their connections are [supervised](crate::MutualTls::supervised).

#[cfg(feature = "tonic")]
mod channel;
#[cfg(any(feature = "axum", feature = "tonic"))]
mod extract;
#[cfg(feature = "reqwest")]
mod http_client;
#[cfg(any(feature = "tonic", feature = "reqwest"))]
mod pool;
#[cfg(any(feature = "axum", feature = "tonic"))]
mod server;

#[cfg(feature = "tonic")]
pub use channel::Channel;
#[cfg(any(feature = "axum", feature = "tonic"))]
pub use extract::{PeerId, PeerJwt};
#[cfg(feature = "reqwest")]
pub use http_client::{HttpClient, RequestBuilder};
#[cfg(any(feature = "axum", feature = "tonic"))]
pub use server::{Retiring, Server};
