#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Mutex;

use async_trait::async_trait;

use super::*;
use crate::workload::attestor::{
    AttestationSlot, AttestedPod, AttestedProcess, PodKey, WorkloadAttestor,
};

/// A node with one pod that is always called the same, whose UID changes.
#[derive(Clone, Debug)]
struct RecreatedPodAttestor(Arc<Mutex<String>>);

#[async_trait]
impl WorkloadAttestor for RecreatedPodAttestor {
    fn kind(&self) -> &'static str {
        "k8s"
    }

    async fn attest(
        &self,
        _pid: u32,
        _slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        Err(AttestError::ProcessExited)
    }

    async fn attest_pod(
        &self,
        pod: &PodReference,
        _age_max: Duration,
    ) -> Option<Result<AttestedPod, PodNotAttested>> {
        let uid = self.0.lock().unwrap().clone();
        let is_meant = pod.uid.as_ref().is_none_or(|meant| *meant == uid);
        let selectors = Selectors::default();
        let attested = AttestedPod { uid, selectors };
        Some(is_meant.then_some(attested).ok_or(PodNotAttested::NotFound))
    }
}

#[tokio::test(start_paused = true)]
async fn bra_46_a_pod_that_was_named_is_not_followed_by_its_successor() {
    let node = RecreatedPodAttestor(Arc::new(Mutex::new("first".to_owned())));
    let workload_attestors = WorkloadAttestors::new(vec![Box::new(node.clone())]);
    let mut pod = PodReference {
        uid: None,
        key: Some(PodKey {
            namespace: "shop".to_owned(),
            name: "web-1".to_owned(),
        }),
    };
    attest_pod(&mut pod, &workload_attestors).await.unwrap();
    let watching = ResolvedWorkload::Pod(pod.clone());
    let ended = watching.wait_until_ended(&workload_attestors);
    let ended = tokio::time::timeout(Duration::from_secs(60), ended).await;
    assert!(ended.is_err(), "it is still there");
    "second".clone_into(&mut node.0.lock().unwrap());
    let begun = tokio::time::Instant::now();
    watching.wait_until_ended(&workload_attestors).await;
    assert!(begun.elapsed() < Duration::from_secs(5));
    let again = attest_pod(&mut pod, &workload_attestors).await.unwrap_err();
    assert_eq!(again.code(), Code::NotFound);
}
