//! Workload attestation: runs the attestors for the process behind a connection, and binds the resulting selectors to
//! that process. `cache` matches them against entries.
//!
//! The process must be alive both before and after it is inspected, so a reused PID yields no selectors. It must still
//! have the user and group that it connected with, so it cannot gain selectors by executing a set-user-ID program. A
//! pod's socket serves only processes in that pod.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use mintmark_identity::selector::Selector;
use mintmark_identity::workload_selectors::SELECTOR_KINDS;
use mintmark_runtime::unix::UnixPeer;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::attestor::{
    AttestError, AttestationSlot, AttestedPod, AttestedProcess, AttestorDependency, ContainerName,
    PodNotAttested, PodReference, UnreadableSelector, WorkloadAttestor,
};
use self::control_groups::strip_uid_separators;

pub mod attestor;
pub mod control_groups;
pub mod docker;
pub mod executable;
pub mod k8s;
pub mod path_lookup;
pub mod procfs;
pub mod registry;
pub mod systemd;
pub mod unix;

/// Maximum number of concurrent attestations per user. An executable may be large or on an unresponsive file system,
/// which must not block other users.
const ATTESTATIONS_PER_USER_MAX: usize = 4;

/// How long an attestation waits for a slot.
const SLOT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Semaphores per user, and per user and process.
type AttestationSlots = BTreeMap<(u32, Option<u32>), Arc<Semaphore>>;

/// All workload attestors of this agent.
#[derive(Clone, Debug)]
pub struct WorkloadAttestors {
    attestors: Arc<Vec<Box<dyn WorkloadAttestor>>>,
    attestation_slots: Arc<Mutex<AttestationSlots>>,
}

impl WorkloadAttestors {
    /// Combines these attestors.
    #[must_use]
    pub fn new(attestors: Vec<Box<dyn WorkloadAttestor>>) -> Self {
        Self {
            attestors: Arc::new(attestors),
            attestation_slots: Arc::default(),
        }
    }

    /// Acquires the per-process slot first, and then a per-user slot. A process that makes the attestors hang therefore
    /// occupies only one of its user's slots.
    async fn turn(&self, uid: u32, pid: u32) -> Result<AttestationSlot, AttestError> {
        let places = [
            self.places((uid, Some(pid)), 1),
            self.places((uid, None), ATTESTATIONS_PER_USER_MAX),
        ];
        let waiting = async {
            let mut permits = Vec::with_capacity(places.len());
            for places in places {
                // The semaphore is never closed.
                permits.extend(places.acquire_owned().await);
            }
            AttestationSlot::new(permits)
        };
        let turn = tokio::time::timeout(SLOT_WAIT_TIMEOUT, waiting).await;
        turn.map_err(|_| AttestError::Busy)
    }

    fn places(&self, whose: (u32, Option<u32>), count: usize) -> Arc<Semaphore> {
        let mut turns = self.attestation_slots.lock();
        turns.retain(|_, places| Arc::strong_count(places) > 1);
        let places = turns.entry(whose);
        Arc::clone(places.or_insert_with(|| Arc::new(Semaphore::new(count))))
    }

    /// Attests the process behind a connection.
    ///
    /// # Errors
    /// Fails if the process has exited or is not visible, if it fails the consistency checks, or if an error leaves it
    /// with no selectors.
    pub async fn attest_peer(&self, peer: &UnixPeer) -> Result<AttestedProcess, AttestError> {
        let pid = peer.pid.ok_or(AttestError::OtherPidNamespace)?;
        let turn = self.turn(peer.uid, pid).await?;
        if !peer.is_alive() {
            return Err(AttestError::ProcessExited);
        }
        let attested = self.look(pid, turn).await;
        // This check is the only proof that `pid` referred to the same process throughout.
        if !peer.is_alive() {
            return Err(AttestError::ProcessExited);
        }
        let attested = attested?;
        if let Some(owner) = &peer.socket_pod_uid
            && attested.pod != Some(strip_uid_separators(owner))
        {
            return Err(AttestError::SocketOfOtherPod);
        }
        match attested.uid_and_gid {
            Some(ids) if ids != (peer.uid, peer.gid) => Err(AttestError::CredentialsChanged),
            _ => Ok(attested),
        }
    }

    /// Attests a referenced pod, using data no older than `max_cache_age`.
    ///
    /// # Errors
    /// Fails if the pod is not on this node, or if no attestor can look it up.
    pub async fn attest_pod(
        &self,
        pod: &PodReference,
        max_cache_age: Duration,
    ) -> Result<AttestedPod, PodNotAttested> {
        for attestor in self.attestors.iter() {
            if let Some(attested) = attestor.attest_pod(pod, max_cache_age).await {
                return attested;
            }
        }
        let reason = "the agent's configuration has no workload.k8s section";
        Err(PodNotAttested::Unavailable(reason.to_owned()))
    }

    /// Attests whichever process has this PID now. For diagnostics only.
    ///
    /// # Errors
    /// As for `Self::attest_peer`.
    pub async fn attest_pid(&self, pid: u32) -> Result<AttestedProcess, AttestError> {
        self.look(pid, AttestationSlot::default()).await
    }

    /// Runs all attestors concurrently, since some wait for external services. If an attestor fails, its selectors are
    /// omitted. The failure is fatal only if no selectors remain.
    async fn look(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        let attestors = self.attestors.iter();
        let looks: Vec<_> = attestors
            .map(|one| one.attest(pid, attestation_slot.clone()))
            .collect();
        drop(attestation_slot);
        let mut all = AttestedProcess::default();
        let mut failure = None;
        for (attestor, found) in self.attestors.iter().zip(join_all(looks).await) {
            match found {
                Ok(found) => {
                    all.uid_and_gid = found.uid_and_gid.or(all.uid_and_gid);
                    all.pod = found.pod.or(all.pod);
                    all.selectors.extend(found.selectors);
                    all.unreadable.extend(found.unreadable);
                }
                Err(AttestError::ProcessExited) => return Err(AttestError::ProcessExited),
                Err(error) => {
                    all.add_unreadable(attestor.kind(), error.to_string());
                    failure = failure.or(Some(error));
                }
            }
        }
        match failure {
            Some(error) if all.selectors.is_empty() => Err(error),
            _ => Ok(all),
        }
    }

    /// Returns the kinds among `missing` whose attestors exist but are not enabled.
    #[must_use]
    pub fn disabled_selectors<'a>(
        &self,
        missing: impl IntoIterator<Item = &'a Selector>,
    ) -> Vec<UnreadableSelector> {
        let is_on = |kind: &str| self.attestors.iter().any(|one| one.kind() == kind);
        let kinds: BTreeSet<&str> = missing.into_iter().map(Selector::kind).collect();
        let known = SELECTOR_KINDS.iter().map(|(kind, _)| *kind);
        let off = known.filter(|kind| kinds.contains(kind) && !is_on(kind));
        off.map(|kind| UnreadableSelector {
            selector: kind.to_owned(),
            reason: format!("the agent's configuration has no workload.{kind} section"),
        })
        .collect()
    }

    /// Checks the services that the attestors depend on.
    pub async fn dependencies(&self) -> Vec<AttestorDependency> {
        let sources = join_all(self.attestors.iter().map(|one| one.check_dependency())).await;
        sources.into_iter().flatten().collect()
    }

    /// Describes a container without inspecting its processes, or returns `None` if no attestor recognizes it. For
    /// diagnostics only.
    pub async fn describe_container(&self, container: &ContainerName) -> Option<AttestedProcess> {
        let attestors = self.attestors.iter();
        let looks = attestors.map(|one| one.describe_container(container));
        let mut described = join_all(looks).await.into_iter().flatten().next()?;
        described.add_unreadable(
            unix::SELECTOR_KIND,
            "these selectors apply only to processes",
        );
        Some(described)
    }

    /// Returns the selectors that any process of this user would have. For diagnostics only.
    pub async fn describe_user(&self, uid: u32) -> AttestedProcess {
        let mut all = AttestedProcess::default();
        for attestor in self.attestors.iter() {
            let found = attestor.describe_user(uid).await;
            all.selectors.extend(found.selectors);
            all.unreadable.extend(found.unreadable);
        }
        all
    }
}

#[cfg(test)]
mod tests;
