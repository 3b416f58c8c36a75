//! Tracks the process or pod that a broker represents, and decides which of its identities the broker may fetch.
//!
//! Both the broker and the workload are attested, and every response is authorized against the current state. A broker
//! that loses its own identity can no longer fetch any identities.

use std::{io, sync::Arc, time::Duration};

use mintmark_identity::{clock::Timestamp, selector::Selectors};
use mintmark_runtime::{disk::Disk, unix::UnixPeer};
use tonic::{Code, Status};

use super::{
    ATTESTATION_AGE_MAX, AttestedCaller, LocalApiState,
    attestation::{Subject, Wait},
    undecided::find_undecided,
};
use crate::{
    broker_api::{permissions::BrokerPermission, reference::WorkloadReference},
    cache::state::{AgentState, WorkloadIdentity},
    code, grpc_status,
    workload::{
        SLOW_ATTESTOR_WAIT, WorkloadAttestors,
        attestor::{
            AttestError, AttestedProcess, PodNotAttested, PodReference, UncheckedSelectors,
        },
        k8s,
    },
};

/// Polling interval for detecting that a process has exited.
const PROCESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Polling interval for detecting that a pod has been removed from the kubelet's pod list.
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age of the cached pod list, which can be a megabyte on a busy node.
const POD_LIST_AGE_MAX: Duration = Duration::from_secs(4);

/// A specific process or pod, unaffected by later reuse of its PID or name.
#[derive(Clone, Debug)]
pub enum ResolvedWorkload {
    Process(UnixPeer),
    /// Includes the pod's UID.
    Pod(PodReference),
}

/// A workload, and the broker's permission to represent it.
#[derive(Clone, Debug)]
pub(super) struct RepresentedWorkload {
    pub workload: ResolvedWorkload,
    pub process: AttestedProcess,
    permission: Arc<BrokerPermission>,
}

impl ResolvedWorkload {
    /// Resolves a broker's workload reference.
    async fn resolve(
        reference: WorkloadReference,
        broker: &UnixPeer,
        disk: &dyn Disk,
    ) -> Result<Self, Status> {
        let pid = match reference {
            WorkloadReference::Process(pid) => pid,
            WorkloadReference::Pod(pod) => return Ok(Self::Pod(pod)),
        };
        let broker = broker.clone();
        let found = disk.run(move || {
            if broker.shares_pid_namespace() {
                UnixPeer::from_pid(pid).map(Some)
            } else {
                Ok(None)
            }
        });
        match found.await.and_then(|found| found) {
            Ok(Some(process)) => Ok(Self::Process(process)),
            Ok(None) => Err(grpc_status::broker_not_allowed(
                "the broker and the agent are in different PID namespaces: run the broker in the host's PID \
                 namespace, or use pod references",
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(
                grpc_status::workload_not_found(&format!("there is no process {pid}")),
            ),
            Err(error) => Err(not_attested(&error.to_string())),
        }
    }

    pub async fn wait_until_ended(&self, workload_attestors: &WorkloadAttestors) {
        loop {
            let has_ended = match self {
                Self::Process(process) => {
                    tokio::time::sleep(PROCESS_CHECK_INTERVAL).await;
                    !process.is_alive()
                }
                Self::Pod(pod) => {
                    tokio::time::sleep(POD_CHECK_INTERVAL).await;
                    let attested = workload_attestors.attest_pod(pod, POD_LIST_AGE_MAX).await;
                    attested == Err(PodNotAttested::NotFound)
                }
            };
            if has_ended {
                return;
            }
        }
    }
}

/// Attests a pod, which is pinned to its UID from then on.
async fn attest_pod(
    pod: &mut PodReference,
    workload_attestors: &WorkloadAttestors,
) -> Result<AttestedProcess, Status> {
    let attested = workload_attestors
        .attest_pod(pod, ATTESTATION_AGE_MAX)
        .await;
    let attested = attested.map_err(|error| match error {
        PodNotAttested::NotFound => grpc_status::workload_not_found(&error.to_string()),
        PodNotAttested::Ambiguous => grpc_status::reference_invalid(&error.to_string()),
        PodNotAttested::Unavailable(_) => not_attested(&error.to_string()),
    })?;
    pod.uid = Some(attested.uid);
    Ok(AttestedProcess {
        selectors: attested.selectors,
        ..AttestedProcess::default()
    })
}

fn process_not_attested(error: AttestError) -> Status {
    match error {
        AttestError::ProcessExited => grpc_status::workload_not_found("it has exited"),
        AttestError::CredentialsChanged => not_attested("its user or group has changed"),
        error => not_attested(&error.to_string()),
    }
}

/// Returns the retryable status for a failed workload attestation.
fn not_attested(reason: &str) -> Status {
    let text = format!("cannot attest the workload: {reason}");
    grpc_status::status_with_code(Code::Unavailable, code::CALLER_NOT_ATTESTED, &text)
}

impl RepresentedWorkload {
    pub(super) async fn reattest(
        &self,
        local_api: &LocalApiState,
        wait: Wait,
    ) -> Result<AttestedProcess, Status> {
        let mut pod = match &self.workload {
            ResolvedWorkload::Process(peer) => {
                let attested =
                    local_api.attest_process(Subject::Represented, peer, Some(&self.process), wait);
                return attested.await.map_err(process_not_attested);
            }
            ResolvedWorkload::Pod(pod) => pod.clone(),
        };
        let is_provisional = tokio::select! {
            biased;
            attested = attest_pod(&mut pod, &local_api.workload_attestors) => match attested {
                Err(status) if status.code() == Code::Unavailable => false,
                attested => return attested,
            },
            () = tokio::time::sleep(SLOW_ATTESTOR_WAIT), if wait != Wait::ForAll => true,
        };
        let mut found = AttestedProcess {
            is_provisional,
            ..AttestedProcess::default()
        };
        found.add_unchecked(k8s::SELECTOR_KIND, "the kubelet is unavailable");
        found.carry_over(&self.process);
        Ok(found)
    }

    /// Returns the cause if the broker's own identity, or one that it may fetch, depends on unchecked selectors.
    pub(super) fn find_undecided<'a>(
        &'a self,
        state: &AgentState,
        broker: &'a AttestedCaller,
        now: Timestamp,
    ) -> Option<&'a UncheckedSelectors> {
        if !self.is_broker(state, &broker.process.selectors, now) {
            return find_undecided(state, &broker.process, now, |held| {
                held.entry.spiffe_id == self.permission.spiffe_id
            });
        }
        find_undecided(state, &self.process, now, |held| {
            let (entry, privileged) = (&held.entry, &state.privileged_ids);
            // The requirement restricts the roots even if the broker may not fetch its entry.
            broker.served.depends_on(held)
                && (entry.require_post_quantum || self.permission.allows_entry(entry, privileged))
        })
    }

    fn is_broker(&self, state: &AgentState, selectors: &Selectors, now: Timestamp) -> bool {
        let own = state.identities(selectors, now);
        own.iter()
            .any(|own| own.entry.entry.spiffe_id == self.permission.spiffe_id)
    }

    /// Returns the workload's identities that a broker with these selectors may currently fetch.
    pub(super) fn identities(
        &self,
        state: &AgentState,
        broker: &Selectors,
        now: Timestamp,
    ) -> Result<Vec<WorkloadIdentity>, Status> {
        let id = &self.permission.spiffe_id;
        if !self.is_broker(state, broker, now) {
            let text = format!(
                "no registration entry assigns {id} to the process that presented it: run `mintmark explain \
                 --pid PID` as root to see why"
            );
            return Err(grpc_status::broker_not_allowed(&text));
        }
        let mut identities = state.identities(&self.process.selectors, now);
        let privileged = &state.privileged_ids;
        identities.retain(|one| self.permission.allows_entry(&one.entry.entry, privileged));
        if identities.is_empty() {
            return Err(grpc_status::workload_not_entitled());
        }
        Ok(identities)
    }

    /// Returns the key for token rate limiting. It ensures that a workload cannot exhaust the quota of other workloads
    /// behind the same broker, or its own Workload API quota.
    pub(super) fn jwt_rate_limit_key(&self) -> String {
        let broker = &self.permission.spiffe_id;
        match &self.workload {
            ResolvedWorkload::Process(process) => format!("{broker} for {}", process.quota_key()),
            ResolvedWorkload::Pod(pod) => format!("{broker} for {pod}"),
        }
    }
}

impl LocalApiState {
    /// Attests the workload that a broker references, and returns a caller that represents it.
    ///
    /// # Errors
    /// Fails if the workload does not exist or cannot be attested.
    pub async fn attest_for_broker(
        &self,
        broker: AttestedCaller,
        permission: &Arc<BrokerPermission>,
        reference: WorkloadReference,
    ) -> Result<AttestedCaller, Status> {
        let disk = self.host.disk.as_ref();
        let mut workload = ResolvedWorkload::resolve(reference, &broker.peer, disk).await?;
        let process = match &mut workload {
            ResolvedWorkload::Process(peer) => {
                self.workload_attestors.assign_pod_quota(peer).await;
                let attested = self
                    .attest_process(Subject::Represented, peer, None, Wait::UntilDecided)
                    .await;
                attested.map_err(process_not_attested)?
            }
            ResolvedWorkload::Pod(pod) => attest_pod(pod, &self.workload_attestors).await?,
        };
        let represents = RepresentedWorkload {
            workload,
            process,
            permission: Arc::clone(permission),
        };
        Ok(AttestedCaller {
            represents: Some(Box::new(represents)),
            ..broker
        })
    }
}

#[cfg(test)]
mod tests;
