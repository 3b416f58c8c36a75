//! A workload attestor that stands in for the kubelet, and the selectors of simulated workloads.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::selector::{Selector, Selectors};
use node_agent::workload::attestor::{
    AttestError, AttestationSlot, AttestedPod, AttestedProcess, PodNotAttested, PodReference,
    WorkloadAttestor,
};

use super::agent::{PIDS_PER_UID, UID_BASE};
use super::local_faults::{AttestorFault, SharedLocalFaults};

/// How long the attestor waits for a stalled kubelet.
const TIMEOUT: Duration = Duration::from_secs(5);
const KIND: &str = "k8s";
/// Each node has one pod, with the selectors of its first user.
pub const POD_UID: &str = "00000000-0000-4000-8000-000000000001";

/// Returns the selectors of a user's first entry. They depend on the kubelet or on the user database, while further
/// entries need only the UID, so a failed lookup could yield a partial set.
pub fn first_entry_selectors(uid: u32) -> Selectors {
    let selector = match uid.is_multiple_of(2) {
        true => Selector::new(KIND, format!("sa:user-{uid}")),
        false => Selector::new("unix", format!("user:user-{uid}")),
    };
    Selectors::from([selector.unwrap()])
}

#[derive(Debug)]
pub struct ServiceAttestor(pub SharedLocalFaults);

impl ServiceAttestor {
    async fn query(&self) -> Result<(), String> {
        let mut faults = self.0.subscribe();
        let responding = faults.wait_for(|faults| faults.attestor != Some(AttestorFault::Stalled));
        match tokio::time::timeout(TIMEOUT, responding).await {
            Ok(Ok(faults)) if faults.attestor != Some(AttestorFault::Down) => Ok(()),
            _ => Err("the service is unavailable".to_owned()),
        }
    }
}

#[async_trait]
impl WorkloadAttestor for ServiceAttestor {
    fn kind(&self) -> &'static str {
        KIND
    }

    async fn attest(
        &self,
        pid: u32,
        slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        drop(slot);
        self.query()
            .await
            .map_err(|reason| AttestError::Unreadable { pid, reason })?;
        let mut attested = AttestedProcess::default();
        attested.add(KIND, "sa", &format!("user-{}", pid / PIDS_PER_UID));
        Ok(attested)
    }

    async fn attest_pod(
        &self,
        _pod: &PodReference,
        _max_cache_age: Duration,
    ) -> Option<Result<AttestedPod, PodNotAttested>> {
        let result = self.query().await.map_err(PodNotAttested::Unavailable);
        Some(result.map(|()| AttestedPod {
            uid: POD_UID.to_owned(),
            selectors: first_entry_selectors(UID_BASE),
        }))
    }
}
