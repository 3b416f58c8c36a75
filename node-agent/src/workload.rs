//! Workload attestation: runs the attestors for the process behind a connection, and binds the resulting selectors to
//! that process. `cache` matches them against entries.
//!
//! The process must be alive both before and after it is inspected, so a reused PID yields no selectors. It must still
//! have the user and group that it connected with, so it cannot gain selectors by executing a set-user-ID program. A
//! pod's socket serves only processes in that pod.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mintmark_identity::selector::Selector;
use mintmark_identity::workload_selectors::SELECTOR_KINDS;
use mintmark_runtime::unix::UnixPeer;
use tokio::sync::watch;

use self::attestor::{
    AttestError, AttestationSlot, AttestedPod, AttestedProcess, AttestorDependency, ContainerName,
    PodNotAttested, PodReference, UnreadableSelector, WorkloadAttestor,
};
use self::control_groups::{hyphenate_uid, strip_uid_separators};
use self::lookups::Lookups;
use self::recent_problem::RecentProblem;
use self::slots::{SLOTS_PER_QUOTA, Slots};

mod account_names;
pub mod attestor;
pub mod control_groups;
pub mod docker;
pub mod executable;
pub mod k8s;
pub mod lookups;
pub mod path_lookup;
pub(crate) mod pod_quotas;
pub mod procfs;
pub mod recent_problem;
pub mod registry;
mod slots;
pub mod systemd;
pub mod unix;

/// How long slow attestors can delay a response that does not depend on them. A withdrawal must take less than 1 s.
pub const SLOW_ATTESTOR_WAIT: Duration = Duration::from_millis(400);

/// Limits attestors that have no timeout of their own. It exceeds the wait for the kubelet to list a new container.
const ATTESTATION_TIMEOUT: Duration = Duration::from_secs(35);

/// How long an attestation waits for a slot.
const SLOT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides whether a provisional result is enough, so that the remaining attestors can be abandoned.
pub type IsSufficient<'a> = &'a (dyn Fn(&AttestedProcess) -> bool + Sync);

/// The latest result of each attestor.
type Findings = Vec<Result<AttestedProcess, AttestError>>;

/// All workload attestors of this agent.
#[derive(Clone, Debug)]
pub struct WorkloadAttestors {
    attestors: Arc<Vec<Box<dyn WorkloadAttestor>>>,
    process_slots: Arc<Slots<u32>>,
    quota_slots: Arc<Slots<String>>,
    pub recent_problem: Arc<RecentProblem>,
}

impl WorkloadAttestors {
    /// Combines these attestors.
    #[must_use]
    pub fn new(attestors: Vec<Box<dyn WorkloadAttestor>>) -> Self {
        Self {
            attestors: Arc::new(attestors),
            process_slots: Slots::new(1),
            quota_slots: Slots::new(SLOTS_PER_QUOTA),
            recent_problem: Arc::default(),
        }
    }

    /// Charges a process to its pod, if it has one. The socket's owner takes precedence, because a process can exit
    /// before its cgroups are read, and leave the connection to a child.
    pub async fn assign_pod_quota(&self, peer: &mut UnixPeer) {
        let mut pod = peer.socket_pod_uid.as_deref().map(strip_uid_separators);
        for attestor in self.attestors.iter() {
            if pod.is_none()
                && let Some(pid) = peer.pid
            {
                pod = attestor.pod_of(pid).await.filter(|_| peer.is_alive());
            }
        }
        peer.quota_pod_uid = pod.map(|digits| hyphenate_uid(&digits).into());
    }

    /// Acquires the per-process permit first. A process that makes the attestors hang therefore occupies only one slot
    /// of its pod or user.
    async fn acquire_slot(
        &self,
        peer: &UnixPeer,
        pid: u32,
    ) -> Result<AttestationSlot, AttestError> {
        let waiting = async {
            let process = self.process_slots.acquire(pid).await;
            let quota = self.quota_slots.acquire(peer.quota_key()).await;
            AttestationSlot::new(process.into_iter().chain(quota).collect())
        };
        let slot = tokio::time::timeout(SLOT_WAIT_TIMEOUT, waiting).await;
        let mut slot = slot.map_err(|_| AttestError::Busy)?;
        slot.quota_key = Some(peer.quota_key());
        Ok(slot)
    }

    /// Attests the process behind a connection.
    ///
    /// # Errors
    /// Fails if the process has exited or is not visible, if it fails the consistency checks, or if an error leaves it
    /// with no selectors.
    pub async fn attest_peer(&self, peer: &UnixPeer) -> Result<AttestedProcess, AttestError> {
        self.attest_peer_until(peer, None, &Lookups::new(), &|_| false)
            .await
    }

    /// Attests a process, and takes the selectors that cannot be checked from its `earlier` attestation. After
    /// [`SLOW_ATTESTOR_WAIT`], it returns as soon as the result is sufficient.
    ///
    /// # Errors
    /// As for [`Self::attest_peer`].
    pub async fn attest_peer_until(
        &self,
        peer: &UnixPeer,
        earlier: Option<&AttestedProcess>,
        unneeded: &Lookups,
        is_sufficient: IsSufficient<'_>,
    ) -> Result<AttestedProcess, AttestError> {
        let pid = peer.pid.ok_or(AttestError::OtherPidNamespace)?;
        if !peer.is_alive() {
            return Err(AttestError::ProcessExited);
        }
        let can_stop =
            |found: &AttestedProcess| may_use_socket(peer, found) && is_sufficient(found);
        let attested = Box::pin(self.look(pid, Some(peer), earlier, unneeded, &can_stop)).await;
        // This check is the only proof that `pid` referred to the same process throughout.
        if !peer.is_alive() {
            return Err(AttestError::ProcessExited);
        }
        let attested = attested?;
        if !may_use_socket(peer, &attested) {
            let gap = attested
                .unchecked
                .iter()
                .find(|gap| attested.pod.is_none() && gap.covers(k8s::SELECTOR_KIND));
            return Err(gap.map_or(AttestError::SocketOfOtherPod, |gap| {
                AttestError::Unreadable {
                    pid,
                    reason: gap.to_string(),
                }
            }));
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
        self.look(pid, None, None, &Lookups::new(), &|_| false)
            .await
    }

    /// Runs the attestors until they finish or the result is sufficient. `caller` is `None` for diagnostics.
    async fn look(
        &self,
        pid: u32,
        caller: Option<&UnixPeer>,
        earlier: Option<&AttestedProcess>,
        unneeded: &Lookups,
        is_sufficient: IsSufficient<'_>,
    ) -> Result<AttestedProcess, AttestError> {
        let pending = self
            .attestors
            .iter()
            .map(|one| Ok(AttestedProcess::pending(one.kind())));
        let (findings, mut progress) = watch::channel::<Findings>(pending.collect());
        let sufficient = async {
            tokio::time::sleep(SLOW_ATTESTOR_WAIT).await;
            self.add_provisional_results(pid, &findings).await;
            let is_done = |all: &Findings| {
                self.combine(all, earlier)
                    .is_ok_and(|found| is_sufficient(&found))
            };
            let _ = progress.wait_for(is_done).await;
        };
        tokio::select! {
            biased;
            () = self.run_attestors(pid, caller, unneeded, &findings) => {}
            _ = tokio::time::timeout(ATTESTATION_TIMEOUT, sufficient) => {}
        }
        self.combine(&findings.borrow(), earlier)
    }

    /// Adds the facts that the unfinished attestors can supply without their dependencies.
    async fn add_provisional_results(&self, pid: u32, findings: &watch::Sender<Findings>) {
        for (index, attestor) in self.attestors.iter().enumerate() {
            let mut found = attestor.attest_provisionally(pid).await;
            found.is_provisional = true;
            findings.send_modify(|all| {
                if let Some(Ok(finding)) = all.get_mut(index)
                    && finding.is_provisional
                {
                    *finding = found;
                }
            });
        }
    }

    /// Runs all attestors concurrently, and replaces each provisional result when its attestor finishes.
    async fn run_attestors(
        &self,
        pid: u32,
        caller: Option<&UnixPeer>,
        unneeded: &Lookups,
        findings: &watch::Sender<Findings>,
    ) {
        let slot = match caller {
            Some(peer) => self.acquire_slot(peer, pid).await,
            None => Ok(AttestationSlot::default()),
        };
        let mut slot = match slot {
            Ok(slot) => slot,
            Err(busy) => {
                return findings.send_modify(|all| {
                    for gap in all.iter_mut().flatten().flat_map(|one| &mut one.unchecked) {
                        gap.reason = busy.to_string();
                    }
                });
            }
        };
        slot.unneeded.clone_from(unneeded);
        let mut running = Vec::new();
        for (index, attestor) in self.attestors.iter().enumerate() {
            let attesting = attestor.attest(pid, slot.clone());
            running.push(async move {
                let found = attesting.await;
                findings.send_modify(|all| {
                    if let Some(finding) = all.get_mut(index) {
                        *finding = found;
                    }
                });
            });
        }
        drop(slot);
        join_all(running).await;
    }

    /// Merges the attestors' results. A failure is fatal only if no selectors remain.
    fn combine(
        &self,
        findings: &Findings,
        earlier: Option<&AttestedProcess>,
    ) -> Result<AttestedProcess, AttestError> {
        let mut all = AttestedProcess::default();
        let mut failure = None;
        for (attestor, found) in self.attestors.iter().zip(findings.iter().cloned()) {
            match found {
                Ok(found) => all.merge(found),
                Err(AttestError::ProcessExited) => return Err(AttestError::ProcessExited),
                Err(error) => {
                    all.add_unchecked(attestor.kind(), error.to_string());
                    failure = failure.or(Some(error));
                }
            }
        }
        if let Some(earlier) = earlier {
            all.carry_over(earlier);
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

    /// See [`WorkloadAttestor::wait_for_pod_list`].
    pub(crate) async fn wait_for_pod_list(&self) {
        for attestor in self.attestors.iter() {
            attestor.wait_for_pod_list(&self.recent_problem).await;
        }
    }

    /// See [`WorkloadAttestor::follow_pod_list`].
    pub(crate) async fn follow_pod_list(&self) {
        join_all(self.attestors.iter().map(|one| one.follow_pod_list())).await;
    }

    pub(crate) fn is_csi_driver_in_use(&self, driver: &str) -> bool {
        self.attestors
            .iter()
            .any(|one| one.is_csi_driver_in_use(driver))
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
            all.merge(attestor.describe_user(uid).await);
        }
        all
    }
}

/// Returns false if the process uses a pod's socket, but is not known to be in that pod.
fn may_use_socket(peer: &UnixPeer, attested: &AttestedProcess) -> bool {
    let owner = peer.socket_pod_uid.as_deref();
    owner.is_none_or(|owner| attested.pod == Some(strip_uid_separators(owner)))
}

#[cfg(test)]
mod tests;
