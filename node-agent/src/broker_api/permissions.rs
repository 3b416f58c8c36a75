//! Who is a broker, and for whom it may ask.
//!
//! Responsible for: what the configuration allows to each broker. Always holds: what is not named is not allowed; a
//! broker never gets an identity with rights over the trust domain. Not here: who is asking (`guard`), and whether that
//! process still has the identity that it showed (`local_api::represented_workload`).

use std::{collections::BTreeSet, path::PathBuf};

use mintmark_identity::{entry::RegistrationEntry, scope::Scope, spiffe_id::SpiffeId};
use tonic::Status;

use super::reference::{ReferenceKind, WorkloadReference};
use crate::grpc_status;

/// The socket for brokers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerOptions {
    pub socket_path: PathBuf,
    /// At least one.
    pub brokers: Vec<BrokerPermission>,
}

/// What one broker may do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerPermission {
    pub spiffe_id: SpiffeId,
    /// Where the identities are that it may fetch.
    pub workload_scopes: Vec<Scope>,
    /// How it may name workloads.
    pub references: BTreeSet<ReferenceKind>,
}

impl BrokerPermission {
    /// Whether it may have the identity of this entry.
    #[must_use]
    pub fn allows_entry(&self, entry: &RegistrationEntry) -> bool {
        let has_rights = entry.admin || entry.downstream;
        let is_in = |scope: &Scope| scope.contains_id(&entry.spiffe_id);
        !has_rights && self.workload_scopes.iter().any(is_in)
    }

    /// Refuses references of a kind that is not allowed.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub fn check_reference(&self, reference: &WorkloadReference) -> Result<(), Status> {
        if self.references.contains(&reference.kind()) {
            return Ok(());
        }
        let text = format!(
            "{} may not name workloads in this way: see `references` of this broker in the agent's configuration",
            self.spiffe_id
        );
        Err(grpc_status::broker_not_allowed(&text))
    }
}
