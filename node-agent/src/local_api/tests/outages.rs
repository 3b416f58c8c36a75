//! Streams and new callers while an attestor's dependency is slow or down.

use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::workload::attestor::UNLISTED_CARRY_OVER_MAX;

const UNIT: &str = "systemd:id:web.service";
/// How long a failing request takes: refused at once, or timed out.
const OUTAGES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(4)];
/// A response that omits the process.
const UNLISTED: &str = "";
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
struct Systemd {
    /// The response time, and the unit or `None` for a failure.
    response: Arc<Mutex<(Duration, Option<&'static str>)>>,
    requests: Arc<AtomicUsize>,
}

impl Systemd {
    fn fail_after(&self, delay: Duration) {
        *self.response.lock() = (delay, None);
    }

    fn recover(&self) {
        *self.response.lock() = (Duration::ZERO, Some("web.service"));
    }
}

#[async_trait]
impl WorkloadAttestor for Systemd {
    fn kind(&self) -> &'static str {
        "systemd"
    }

    async fn attest(
        &self,
        _pid: u32,
        slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        drop(slot);
        self.requests.fetch_add(1, Ordering::SeqCst);
        let (delay, unit) = *self.response.lock();
        sleep(delay).await;
        let mut found = AttestedProcess::default();
        match unit {
            Some(UNLISTED) => found.add_unlisted("systemd", "the unit is not listed"),
            Some(unit) => found.add("systemd", "id", unit),
            None => found.add_unchecked("systemd", "the bus is down"),
        }
        Ok(found)
    }
}

fn scene() -> (Scene, Systemd) {
    let (mut scene, systemd) = (Scene::new(), Systemd::default());
    systemd.recover();
    scene.surface.workload_attestors = WorkloadAttestors::new(vec![
        Box::new(scene.process.clone()),
        Box::new(systemd.clone()),
    ]);
    (scene, systemd)
}

pub(super) fn issue(scene: &Scene, id: &str, selectors: &[&str], from: i64) {
    let entry = entry(id, "/web", selectors);
    scene.surface.cache.update(|state| {
        state.put_entry(entry.clone(), Some(false), at_second(150));
        put_svid(state, cached_svid(&entry, from, 500, 1_100));
    });
}

pub(super) fn delete(scene: &Scene, id: &str) {
    let id = EntryId::parse(id).unwrap();
    scene.surface.cache.update(|state| state.remove_entry(&id));
}

#[tokio::test(start_paused = true)]
async fn an_open_stream_keeps_its_svids_and_gets_renewals_and_withdrawals() {
    for delay in OUTAGES {
        let (scene, systemd) = scene();
        issue(&scene, "a", &[UNIT], 100);
        let mut stream = scene.stream().await;
        assert_eq!(next(&mut stream).await.unwrap().0, ["a-100", "app-100"]);
        systemd.fail_after(delay);
        issue(&scene, "a", &[UNIT], 120);
        assert_eq!(next(&mut stream).await.unwrap().0, ["a-120", "app-100"]);
        assert!(timeout(10 * SECOND, stream.next()).await.is_err());
        let problem = &scene.surface.workload_attestors.recent_problem;
        assert!(problem.description().unwrap().contains("the bus is down"));
        let begun = Instant::now();
        delete(&scene, "app");
        assert_eq!(next(&mut stream).await.unwrap().0, ["a-120"]);
        delete(&scene, "a");
        assert_eq!(
            next(&mut stream).await.unwrap_err().code(),
            Code::PermissionDenied
        );
        assert!(begun.elapsed() < SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_caller_gets_the_cause_instead_of_a_partial_set() {
    for (delay, selectors) in OUTAGES
        .into_iter()
        .zip([&[UNIT][..], &[UNIT, "unix:uid:7"][..]])
    {
        let (scene, systemd) = scene();
        issue(&scene, "a", selectors, 100);
        systemd.fail_after(delay);
        let refused = next(&mut scene.stream().await).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        assert!(refused.message().contains("the bus is down"), "{refused}");
        systemd.recover();
        assert_eq!(
            next(&mut scene.stream().await).await.unwrap().0,
            ["a-100", "app-100"]
        );
        assert_eq!(
            scene
                .surface
                .workload_attestors
                .recent_problem
                .description(),
            None
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_attestor_is_ignored_until_an_entry_depends_on_it() {
    for delay in OUTAGES {
        let (scene, systemd) = scene();
        issue(&scene, "other", &[UNIT, "unix:uid:8"], 100);
        systemd.fail_after(delay);
        let begun = Instant::now();
        let mut stream = scene.stream().await;
        assert_eq!(next(&mut stream).await.unwrap().0, ["app-100"]);
        assert!(begun.elapsed() < SECOND);
        assert!(timeout(60 * SECOND, stream.next()).await.is_err());
        assert_eq!(systemd.requests.load(Ordering::SeqCst), 1, "no polling");
        issue(&scene, "a", &[UNIT], 100);
        assert!(timeout(60 * SECOND, stream.next()).await.is_err());
        systemd.recover();
        assert_eq!(next(&mut stream).await.unwrap().0, ["a-100", "app-100"]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecided_entry_does_not_hide_a_withdrawal() {
    let (scene, systemd) = scene();
    systemd.fail_after(Duration::ZERO);
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    issue(&scene, "a", &[UNIT], 100);
    delete(&scene, "app");
    assert_eq!(
        next(&mut stream).await.unwrap_err().code(),
        Code::PermissionDenied
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_that_does_not_match_still_withdraws_the_identity() {
    let (scene, systemd) = scene();
    issue(&scene, "a", &[UNIT], 100);
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    *systemd.response.lock() = (2 * SECOND, Some("other.service"));
    scene.renew(120);
    assert_eq!(next(&mut stream).await.unwrap().0, ["a-100", "app-120"]);
    assert_eq!(next(&mut stream).await.unwrap().0, ["app-120"]);
}

#[tokio::test(start_paused = true)]
async fn kept_selectors_expire_only_if_the_process_stays_unlisted() {
    for delay in OUTAGES {
        let (scene, systemd) = scene();
        issue(&scene, "a", &[UNIT], 100);
        let mut stream = scene.stream().await;
        next(&mut stream).await.unwrap();
        let responses = [
            Some(UNLISTED),
            Some("web.service"),
            Some(UNLISTED),
            None,
            None,
        ];
        for (from, response) in (101..).zip(responses) {
            *systemd.response.lock() = (delay, response);
            issue(&scene, "a", &[UNIT], from);
            assert_eq!(next(&mut stream).await.unwrap().0[0], format!("a-{from}"));
            assert!(
                timeout(UNLISTED_CARRY_OVER_MAX, stream.next())
                    .await
                    .is_err()
            );
        }
        *systemd.response.lock() = (delay, Some(UNLISTED));
        issue(&scene, "a", &[UNIT], 120);
        if !delay.is_zero() {
            // A push does not wait for a slow attestor.
            next(&mut stream).await.unwrap();
        }
        let end = next(&mut stream).await.unwrap_err();
        assert_eq!(end.code(), Code::Unavailable);
        assert!(end.message().contains("not listed"), "{end}");
    }
}
