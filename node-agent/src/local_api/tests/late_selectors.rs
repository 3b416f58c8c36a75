//! Callers whose first attestation lacks selectors, because the container is starting or no entry needs them.

use std::sync::atomic::AtomicUsize;

use tokio::time::{Instant, sleep, timeout};

use super::{
    outages::{delete, issue},
    *,
};
use crate::{
    local_api::attestation::{Subject, Wait},
    workload::lookups::Lookup,
};

const POD: &str = "k8s:pod-uid:1";
const CONTAINER: &str = "k8s:container-name:web";
const HASH: &str = "unix:sha256:00";
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
struct Container {
    is_listed: Arc<AtomicBool>,
    hashes: Arc<AtomicUsize>,
    /// Delays the next hash. Later ones are cached.
    is_slow: Arc<AtomicBool>,
}

#[async_trait]
impl WorkloadAttestor for Container {
    fn kind(&self) -> &'static str {
        "k8s"
    }

    async fn attest(
        &self,
        _pid: u32,
        slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        let mut found = AttestedProcess::default();
        found.add("k8s", "pod-uid", "1");
        if self.is_listed.load(Ordering::SeqCst) {
            found.add("k8s", "container-name", "web");
        } else {
            found.awaits_container_status = true;
            found.add_unlisted(CONTAINER, "no status yet");
        }
        if slot.unneeded.contains(&Lookup::ExecutableHash) {
            found.skipped.insert(Lookup::ExecutableHash);
        } else {
            if self.is_slow.swap(false, Ordering::SeqCst) {
                sleep(2 * SECOND).await;
            }
            self.hashes.fetch_add(1, Ordering::SeqCst);
            found.add("unix", "sha256", "00");
        }
        Ok(found)
    }
}

fn scene() -> (Scene, Container) {
    let (mut scene, container) = (Scene::new(), Container::default());
    scene.surface.workload_attestors = WorkloadAttestors::new(vec![Box::new(container.clone())]);
    (scene, container)
}

#[tokio::test(start_paused = true)]
async fn a_starting_container_is_served_as_soon_as_its_pods_entry_arrives() {
    let ((scene, _), begun) = (scene(), Instant::now());
    let delay = Duration::from_millis(30);
    let (mut stream, ()) = tokio::join!(scene.stream(), async {
        sleep(delay).await;
        issue(&scene, "a", &[POD], 100);
    });
    assert_eq!(next(&mut stream).await.unwrap().0, ["a-100"]);
    assert!(begun.elapsed() < 2 * delay);
}

#[tokio::test(start_paused = true)]
async fn a_starting_container_never_gets_a_partial_set() {
    let (scene, container) = scene();
    issue(&scene, "a", &[POD, CONTAINER], 100);
    issue(&scene, "b", &[POD], 100);
    let refused = next(&mut scene.stream().await).await.unwrap_err();
    assert!(refused.message().contains("no status yet"), "{refused}");
    let (mut stream, ()) = tokio::join!(scene.stream(), async {
        sleep(3 * SECOND).await;
        container.is_listed.store(true, Ordering::SeqCst);
    });
    assert_eq!(next(&mut stream).await.unwrap().0, ["a-100", "b-100"]);
}

#[tokio::test(start_paused = true)]
async fn a_brokers_process_reference_needs_the_containers_status() {
    let (scene, container) = scene();
    let peer = UnixPeer::new(Some(1), 7, 7, Arc::new(scene.process.clone()));
    for is_listed in [false, true] {
        container.is_listed.store(is_listed, Ordering::SeqCst);
        let found =
            scene
                .surface
                .attest_process(Subject::Represented, &peer, None, Wait::UntilDecided);
        assert_eq!(found.await.unwrap().selectors.is_empty(), !is_listed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_survives_a_handover_to_an_entry_with_a_selector_that_it_lacked() {
    for (successor, selector) in [("a", HASH), ("b", HASH), ("a", CONTAINER), ("b", CONTAINER)] {
        let (scene, container) = scene();
        issue(&scene, "a", &[POD], 100);
        let mut stream = scene.stream().await;
        next(&mut stream).await.unwrap();
        container.is_listed.store(true, Ordering::SeqCst);
        assert!(timeout(60 * SECOND, stream.next()).await.is_err());
        container.is_slow.store(true, Ordering::SeqCst);
        delete(&scene, "a");
        issue(&scene, successor, &[POD, selector], 120);
        assert_eq!(
            next(&mut stream).await.unwrap().0,
            [format!("{successor}-120")]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn executables_are_hashed_only_for_diagnostics_and_while_an_entry_needs_it() {
    let (scene, container) = scene();
    let take_count = || container.hashes.swap(0, Ordering::SeqCst);
    container.is_listed.store(true, Ordering::SeqCst);
    issue(&scene, "a", &[POD], 100);
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    assert!(is_silent(&mut stream).await);
    assert_eq!(take_count(), 0);
    issue(&scene, "b", &[HASH], 100);
    assert_eq!(next(&mut stream).await.unwrap().0, ["a-100", "b-100"]);
    assert!(take_count() > 0);
    delete(&scene, "b");
    assert_eq!(next(&mut stream).await.unwrap().0, ["a-100"]);
    assert_eq!(take_count(), 0);
    scene
        .surface
        .workload_attestors
        .attest_pid(1)
        .await
        .unwrap();
    assert_eq!(take_count(), 1);
}
