//! The configured permissions of each broker.
//!
//! Anything not listed is denied, and a broker never receives an identity that confers privileges. `guard`
//! authenticates the broker, and `local_api::represented_workload` checks that the broker's process still has the
//! identity that it presented.

use std::{collections::BTreeSet, path::PathBuf};

use mintmark_identity::{entry::RegistrationEntry, scope::Scope, spiffe_id::SpiffeId};
use tonic::Status;

use super::reference::{ReferenceKind, WorkloadReference};
use crate::grpc_status;

/// The configuration of the broker socket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerOptions {
    pub socket_path: PathBuf,
    /// The allowed brokers; never empty.
    pub brokers: Vec<BrokerPermission>,
}

/// The permissions of one broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerPermission {
    pub spiffe_id: SpiffeId,
    /// The scopes of the identities that it may fetch.
    pub workload_scopes: Vec<Scope>,
    /// The kinds of workload references that it may use.
    pub references: BTreeSet<ReferenceKind>,
}

impl BrokerPermission {
    /// Returns true if the broker may fetch this entry's identity.
    #[must_use]
    pub fn allows_entry(
        &self,
        entry: &RegistrationEntry,
        privileged_ids: &BTreeSet<SpiffeId>,
    ) -> bool {
        // Release 0.3 servers do not report privileged IDs, but their entries carry these flags.
        let has_rights =
            entry.admin || entry.downstream || privileged_ids.contains(&entry.spiffe_id);
        let is_in = |scope: &Scope| scope.contains_id(&entry.spiffe_id);
        !has_rights && !entry.has_claims_or_subject() && self.workload_scopes.iter().any(is_in)
    }

    /// Checks that the broker may use this kind of reference.
    ///
    /// # Errors
    /// `PermissionDenied` if the broker is not allowed to use this kind of reference.
    pub fn check_reference(&self, reference: &WorkloadReference) -> Result<(), Status> {
        if self.references.contains(&reference.kind()) {
            return Ok(());
        }
        let text = format!(
            "{} is not allowed to use this type of workload reference: see the broker's `references` in the \
             agent's configuration",
            self.spiffe_id
        );
        Err(grpc_status::broker_not_allowed(&text))
    }
}
