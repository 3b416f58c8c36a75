//! Faults that a machine applies itself: firewall rules and failing workload attestors.

use std::collections::BTreeSet;

use tokio::sync::watch;

/// How a dependency of workload attestation fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttestorFault {
    /// The kubelet does not respond.
    Stalled,
    /// The kubelet refuses connections.
    Down,
    /// User and group lookups fail.
    UserDatabase,
}

#[derive(Debug, Default)]
pub struct LocalFaults {
    /// The machines that this one cannot connect to. They can still connect to it.
    pub rejected_hosts: BTreeSet<String>,
    /// If any, the first server's address leads to a load balancer for these servers, and no other can be dialled.
    pub balancer_backends: Vec<String>,
    pub attestor: Option<AttestorFault>,
}

pub type SharedLocalFaults = watch::Sender<LocalFaults>;
