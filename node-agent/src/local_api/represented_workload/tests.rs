#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Mutex;

use async_trait::async_trait;
use mintmark_identity::entry::KeyType;

use super::*;
use crate::local_api::undecided::ServedEntries;
use crate::testing::{at_second, entry, state};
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

#[tokio::test]
async fn an_undecided_post_quantum_requirement_counts_outside_the_brokers_scope() {
    let own = entry("broker", "/broker", &["unix:uid:1"]);
    let peer = UnixPeer::from_pid(std::process::id()).unwrap();
    let mut broker = AttestedCaller {
        peer: peer.clone(),
        process: AttestedProcess::default(),
        served: ServedEntries::default(),
        looked_at: tokio::time::Instant::now(),
        represents: None,
    };
    broker.process.add("unix", "uid", "1");
    let mut workload = RepresentedWorkload {
        workload: ResolvedWorkload::Process(peer),
        process: AttestedProcess::default(),
        permission: Arc::new(BrokerPermission {
            spiffe_id: own.spiffe_id.clone(),
            workload_scopes: vec!["/shop".parse().unwrap()],
            references: [].into(),
        }),
    };
    workload.process.add_unchecked("systemd", "the bus is down");
    for is_required in [false, true] {
        let mut other = entry("other", "/other", &["systemd:id:web.service"]);
        (other.key_type, other.require_post_quantum) = (KeyType::MlDsa65, is_required);
        let state = state(vec![own.clone(), other]);
        let cause = workload.find_undecided(&state, &broker, at_second(150));
        assert_eq!(cause.is_some(), is_required);
    }
}
