//! The core types and rules of a SPIFFE trust domain.
//!
//! This crate defines SPIFFE IDs, selectors, registration entries, trust bundles, authorities, X.509- and JWT-SVIDs,
//! hybrid signatures and rotation schedules, as well as the interfaces for time and randomness.
//!
//! It performs no I/O, spawns no tasks and reads no global state. External input is validated once, when it is parsed
//! into a type. Wire formats are in `mintmark-proto`, sockets and files in `mintmark-runtime`, and roles and approvals in
//! `mintmark-governance`.

pub mod authority_key;
pub mod bundle;
pub mod clock;
pub mod cluster_trust;
pub mod duration;
pub mod entropy;
pub mod entry;
pub mod federation;
pub mod hybrid;
pub mod jose;
pub mod json;
pub mod key_manager;
pub mod node_attestors;
pub mod partner_bundle;
pub mod pem;
pub mod random_id;
pub mod rotation;
pub mod scope;
pub mod secret;
pub mod selector;
mod serde_text;
pub mod spiffe_id;
pub mod statement;
pub mod svid;
pub mod text;
#[cfg(feature = "tls-no-provider")]
pub mod tls;
pub mod trust_domain;
pub mod validity;
pub mod workload_selectors;
pub mod x509pop;
