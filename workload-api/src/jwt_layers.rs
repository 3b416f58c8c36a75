//! Tower layers that attach and verify JWT-SVIDs, for HTTP and gRPC. Both keep working while the agent restarts.

mod attach;
mod cache;
mod require;

pub use attach::{AttachJwt, AttachJwtLayer};
pub use require::{RequireJwt, RequireJwtLayer};
