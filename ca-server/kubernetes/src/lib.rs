//! Controllers for the Kubernetes cluster in the configuration file, and for each connected cluster.
//!
//! Except for `publication`, the controllers run only on the leader, and perform a full resync after a leader change.
//! They rely on the API server and never trust a pod's own claims. Node attestation is implemented in
//! `mintmark_attestation`, and the bundle ConfigMap in `publication`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod clusters;
mod controllers;
mod deletion_brake;
pub mod entries;
mod events;
mod federated_domains;
mod leader_job;
mod object_stream;
pub mod publication;
mod resource_actor;
mod resource_problems;
mod scheduled_pod;
pub mod settings;
mod signer;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod trust_bundles;
mod unassigned;

pub use self::controllers::Controllers;
pub use self::leader_job::spawn_while_leading;
pub use self::object_stream::Watcher;
pub use self::scheduled_pod::to_scheduled_pod;
pub use self::signer::PodIssuer;
