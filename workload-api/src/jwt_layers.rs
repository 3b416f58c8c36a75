//! Tower layers that attach and verify JWT-SVIDs, for HTTP and gRPC. Both keep working while the agent restarts.

mod attach;
mod cache;
mod require;

pub use attach::{AttachJwt, AttachJwtLayer};
#[cfg(any(feature = "axum", feature = "tonic"))]
pub(crate) use require::is_grpc;
pub use require::{RequireJwt, RequireJwtLayer};
