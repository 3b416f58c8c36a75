#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use futures_util::StreamExt;
use mintmark_identity::selector::Selector;
use mintmark_runtime::{
    drain::{DrainTrigger, drain},
    rate::Rate,
    unix::ProcessLiveness,
};

use prometheus_client::metrics::gauge::Gauge;
use tonic::Code;

use super::*;
use crate::{
    cache::{
        entries::CachedEntry,
        state::{AgentDenial, ServerPosition, ServerUpdate},
    },
    issuer::{IssueError, IssuedChain, IssuedToken, X509Request},
    testing::{at_second, cached_svid, entry, put_svid, state},
    workload::attestor::{AttestError, AttestationSlot, AttestedProcess, WorkloadAttestor},
};

mod late_selectors;
mod outages;

#[test]
fn one_user_cannot_take_the_streams_of_another() {
    let counted = Gauge::default();
    let streams = StreamLimiter::new(2, counted.clone());
    let first = streams.open("uid 1").unwrap();
    let _second = streams.open("uid 1").unwrap();
    let refused = streams.open("uid 1").unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(
        grpc_status::mintmark_error_code(&refused)
            .unwrap()
            .to_string(),
        "MM-2006"
    );
    let other = streams.open("uid 2").unwrap();
    drop(first);
    let _again = streams.open("uid 1").unwrap();
    drop(other);
    assert_eq!((streams.count(), counted.get()), (2, 2));
}

/// A process that can simulate executing another program.
#[derive(Clone, Debug, Default)]
struct Process {
    other_program: Arc<AtomicBool>,
    dead: Arc<AtomicBool>,
}

impl ProcessLiveness for Process {
    fn is_alive(&self) -> bool {
        !self.dead.load(Ordering::SeqCst)
    }
}

#[async_trait]
impl WorkloadAttestor for Process {
    fn kind(&self) -> &'static str {
        "unix"
    }

    async fn attest(
        &self,
        _pid: u32,
        _turn: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        let other = self.other_program.load(Ordering::SeqCst);
        let path = if other {
            "unix:path:/other"
        } else {
            "unix:path:/app"
        };
        let selectors = [path, "unix:uid:7"].map(|text| Selector::parse(text).unwrap());
        Ok(AttestedProcess {
            selectors: selectors.into(),
            ..AttestedProcess::default()
        })
    }
}

#[derive(Debug)]
struct Nobody;

#[async_trait]
impl SvidIssuer for Nobody {
    async fn issue_x509(
        &self,
        _items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError> {
        Err(IssueError::no_answer())
    }
    async fn issue_jwt(
        &self,
        _held: &CachedEntry,
        _audience: &mintmark_identity::svid::jwt::Audience,
        _person: Option<&mintmark_identity::spiffe_id::SpiffeId>,
        _urgency: mintmark_proto::urgency::Urgency,
    ) -> Result<IssuedToken, IssueError> {
        Err(IssueError::no_answer())
    }
}

fn serials(identities: &[WorkloadIdentity]) -> Vec<String> {
    let svids = identities
        .iter()
        .filter_map(|identity| identity.svid.as_ref());
    svids.map(|svid| svid.serial.clone()).collect()
}

/// Shows serials of SVIDs, and the number of bundles.
struct Serials;

impl MessageRenderer for Serials {
    type Message = (Vec<String>, usize);
    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status> {
        let serials = serials(identities);
        Ok((!serials.is_empty()).then(|| (serials, state.bundles.len())))
    }
    fn needs_svids(&self) -> bool {
        true
    }
}

struct Scene {
    process: Process,
    surface: LocalApiState,
    drain: DrainTrigger,
    clock: Arc<mintmark_identity::clock::ManualClock>,
}

impl Scene {
    /// One entry for `/app`, with an SVID from second 100 to 1100; it is second 150.
    fn new() -> Self {
        let process = Process::default();
        let (drain, watch) = drain();
        let clock = Arc::new(mintmark_identity::clock::ManualClock::new(at_second(150)));
        let host = Host {
            clock: Arc::<mintmark_identity::clock::ManualClock>::clone(&clock),
            ..Host::os()
        };
        let app = entry("app", "/app", &["unix:path:/app"]);
        let mut state = state(vec![app.clone()]);
        put_svid(&mut state, cached_svid(&app, 100, 500, 1_100));
        let cache = AgentCache::new(state);
        let surface = LocalApiState {
            node_reporter: NodeReporter::new(
                &*host.entropy,
                crate::server_clock::ServerClock::new(Arc::clone(&host.clock)),
                Arc::default(),
                tokio::sync::watch::channel(None).1,
                Default::default(),
            ),
            host,
            cache: cache.clone(),
            jwt_svid_cache: JwtSvidCache::new(1, cache, mintmark_runtime::task::Tasks::new()),
            issuer: Arc::new(Nobody),
            token_rate_limiter: Arc::new(RateLimiter::new(Rate {
                burst: 2,
                per_second: 1,
            })),
            caller_log_limiter: CallerLogLimiter::default(),
            workload_attestors: WorkloadAttestors::new(vec![Box::new(process.clone())]),
            streams: StreamLimiter::new(10, Gauge::default()),
            push_splay: Duration::ZERO,
            started_at: tokio::time::Instant::now(),
            drain: watch,
            metrics: Arc::default(),
        };
        Self {
            process,
            surface,
            drain,
            clock,
        }
    }

    async fn stream(&self) -> MessageStream<(Vec<String>, usize)> {
        let peer = UnixPeer::new(Some(1), 7, 7, Arc::new(self.process.clone()));
        let caller = self.surface.attest(&peer).await.unwrap();
        let slot = self.surface.streams.open("uid 7").unwrap();
        self.surface.stream_messages(caller, slot, Serials)
    }

    fn renew(&self, from: i64) {
        let app = entry("app", "/app", &["unix:path:/app"]);
        self.surface
            .cache
            .update(|state| put_svid(state, cached_svid(&app, from, 500, 1_100)));
    }
}

async fn next(
    stream: &mut MessageStream<(Vec<String>, usize)>,
) -> Result<(Vec<String>, usize), Status> {
    let waited = tokio::time::timeout(Duration::from_secs(5), stream.next()).await;
    waited
        .expect("a message is due")
        .expect("the stream goes on")
}

async fn is_silent(stream: &mut MessageStream<(Vec<String>, usize)>) -> bool {
    futures_util::poll!(stream.next()).is_pending()
}

#[tokio::test]
async fn a_change_is_sent_once_and_what_stays_equal_never() {
    let scene = Scene::new();
    let mut stream = scene.stream().await;
    assert_eq!(
        next(&mut stream).await.unwrap(),
        (vec!["app-100".to_owned()], 1)
    );
    assert!(is_silent(&mut stream).await);
    scene.renew(200);
    assert_eq!(next(&mut stream).await.unwrap().0, ["app-200"]);
    let update = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 9 },
        ..ServerUpdate::default()
    };
    scene
        .surface
        .cache
        .try_update(|state| state.apply(update, at_second(160)))
        .unwrap();
    assert!(
        is_silent(&mut stream).await,
        "nothing that this caller sees has changed"
    );
}

#[tokio::test]
async fn wla_n9_a_process_that_became_another_program_gets_no_push() {
    let scene = Scene::new();
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    scene.process.other_program.store(true, Ordering::SeqCst);
    assert!(
        is_silent(&mut stream).await,
        "it is looked at before a push, not all the time"
    );
    scene.renew(200);
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(end.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn wle_17_a_process_that_died_gets_no_push() {
    let scene = Scene::new();
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    scene.process.dead.store(true, Ordering::SeqCst);
    scene.renew(200);
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(end.code(), Code::Unavailable);
    assert_eq!(
        grpc_status::mintmark_error_code(&end).unwrap().to_string(),
        "MM-2004"
    );
}

#[tokio::test(start_paused = true)]
async fn wla_n6_a_push_without_a_new_svid_waits_for_its_splay_and_one_with_it_does_not() {
    let mut scene = Scene::new();
    scene.surface.push_splay = Duration::from_secs(60);
    let mut stream = scene.stream().await;
    let begun = tokio::time::Instant::now();
    next(&mut stream).await.unwrap();
    scene.renew(200);
    next(&mut stream).await.unwrap();
    assert_eq!(
        begun.elapsed(),
        Duration::ZERO,
        "neither the first nor a rotation waits"
    );
    let partner = mintmark_identity::trust_domain::TrustDomain::parse("partner.test").unwrap();
    let bundle = Arc::new(mintmark_identity::bundle::Bundle::empty(partner));
    let bundles = vec![crate::cache::state::BundleChange {
        bundle,
        sequence: 1,
    }];
    let update = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 9 },
        bundles,
        ..ServerUpdate::default()
    };
    scene
        .surface
        .cache
        .try_update(|state| state.apply(update, at_second(160)))
        .unwrap();
    let pushed = tokio::time::timeout(Duration::from_secs(61), stream.next()).await;
    assert_eq!(pushed.unwrap().unwrap().unwrap().1, 2);
    assert!(begun.elapsed() > Duration::ZERO, "spread");
}

#[tokio::test(start_paused = true)]
async fn a_first_message_waits_for_missing_svids_but_not_for_ever() {
    let scene = Scene::new();
    let late = entry("late", "/late", &["unix:uid:7"]);
    let position = ServerPosition { epoch: 1, index: 9 };
    let update = ServerUpdate {
        position,
        entries: vec![late.clone()],
        ..ServerUpdate::default()
    };
    scene
        .surface
        .cache
        .try_update(|state| state.apply(update, at_second(160)))
        .unwrap();
    let mut patient = scene.stream().await;
    assert!(is_silent(&mut patient).await);
    assert!(
        scene.surface.cache.requested_entries().contains(&late.id),
        "the stream wants it"
    );
    let mut impatient = scene.stream().await;
    let begun = tokio::time::Instant::now();
    let end = impatient.next().await.unwrap().unwrap_err();
    assert_eq!(end.code(), Code::Unavailable, "never a partial set");
    assert_eq!(begun.elapsed(), FIRST_MESSAGE_TIMEOUT);
    scene
        .surface
        .cache
        .update(|state| put_svid(state, cached_svid(&late, 170, 500, 1_100)));
    assert_eq!(next(&mut patient).await.unwrap().0, ["app-100", "late-170"]);
    drop((patient, impatient));
    assert!(scene.surface.cache.requested_entries().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_process_that_died_before_its_first_message_gets_none() {
    let scene = Scene::new();
    let late = entry("late", "/late", &["unix:uid:7"]);
    let update = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 9 },
        entries: vec![late.clone()],
        ..ServerUpdate::default()
    };
    scene
        .surface
        .cache
        .try_update(|state| state.apply(update, at_second(160)))
        .unwrap();
    let mut stream = scene.stream().await;
    assert!(is_silent(&mut stream).await, "it waits for the late SVID");
    scene.process.dead.store(true, Ordering::SeqCst);
    tokio::time::advance(Duration::from_millis(1_500)).await;
    scene
        .surface
        .cache
        .update(|state| put_svid(state, cached_svid(&late, 170, 500, 1_100)));
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(
        grpc_status::mintmark_error_code(&end).unwrap().to_string(),
        "MM-2004"
    );
}

#[tokio::test]
async fn a_denied_agent_an_ended_entry_and_a_stopping_agent_end_streams() {
    let scene = Scene::new();
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    scene
        .surface
        .cache
        .update(|state| state.deny(AgentDenial::Banned));
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(
        (
            end.code(),
            grpc_status::mintmark_error_code(&end)
                .unwrap()
                .to_string()
                .as_str()
        ),
        (Code::PermissionDenied, "MM-2011")
    );

    let scene = Scene::new();
    let mut ending = entry("app", "/app", &["unix:path:/app"]);
    ending.expires_at = Some(at_second(300));
    ending.revision = 1;
    let position = ServerPosition { epoch: 1, index: 9 };
    let update = ServerUpdate {
        position,
        entries: vec![ending],
        ..ServerUpdate::default()
    };
    scene
        .surface
        .cache
        .try_update(|state| state.apply(update, at_second(160)))
        .unwrap();
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    scene.clock.set(at_second(300));
    scene
        .surface
        .cache
        .mark_entry_expiries_notified(at_second(300));
    assert_eq!(
        next(&mut stream).await.unwrap_err().code(),
        Code::PermissionDenied
    );

    let scene = Scene::new();
    let mut stream = scene.stream().await;
    next(&mut stream).await.unwrap();
    assert!(is_silent(&mut stream).await);
    scene.drain.start(Duration::from_secs(1));
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(
        grpc_status::mintmark_error_code(&end).unwrap().to_string(),
        "MM-2014"
    );
}

#[tokio::test(start_paused = true)]
async fn a_process_that_cannot_be_attested_does_not_fill_the_log() {
    let scene = Scene::new();
    let peer = UnixPeer::new(Some(1), 7, 7, Arc::new(scene.process.clone()));
    scene.process.dead.store(true, Ordering::SeqCst);
    let (log, _guard) = mintmark_runtime::testing::CapturedLog::start();
    for _ in 0..1_000 {
        scene.surface.attest(&peer).await.unwrap_err();
    }
    let text = log.text();
    assert_eq!(text.lines().count(), 1, "{text}");
    assert_eq!(scene.surface.metrics.attestations_failed.get(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn a_first_message_waits_for_the_default_identity_unless_servers_reject_it() {
    let scene = Scene::new();
    let mut oldest = entry("oldest", "/oldest", &["unix:uid:7"]);
    oldest.created_at = at_second(1);
    let cache = &scene.surface.cache;
    cache.update(|state| state.put_entry(oldest.clone(), Some(true), at_second(160)));
    let mut stream = scene.stream().await;
    let early = tokio::time::timeout(6 * FAILURE_CHECK_INTERVAL, stream.next()).await;
    assert!(early.is_err());
    cache.update(|state| put_svid(state, cached_svid(&oldest, 170, 500, 1_100)));
    let both = next(&mut stream).await.unwrap().0;
    assert_eq!(both, ["oldest-170", "app-100"]);

    cache.update(|state| state.drop_svid(&oldest.id));
    let failure = crate::cache::rotation_plan::FailedIssuance {
        failures: REJECTIONS_MIN,
        is_renewal: false,
        failed_at: at_second(150),
        retry_at: at_second(151),
        problem: String::new(),
        is_temporary: false,
        arrival_number: 0,
    };
    cache.with_progress(|progress| progress.attempts.insert(oldest.id, failure));
    let mut rejected = scene.stream().await;
    assert_eq!(next(&mut rejected).await.unwrap().0, ["app-100"]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_without_any_svid_learns_why_issuance_keeps_failing() {
    let scene = Scene::new();
    let (cache, app) = (&scene.surface.cache, EntryId::parse("app").unwrap());
    let mut served = scene.stream().await;
    next(&mut served).await.unwrap();
    cache.update(|state| state.drop_svid(&app));
    let failure = crate::cache::rotation_plan::FailedIssuance {
        failures: 1,
        is_renewal: false,
        failed_at: at_second(150),
        retry_at: at_second(151),
        problem: "no leader".to_owned(),
        is_temporary: true,
        arrival_number: 0,
    };
    cache.with_progress(|progress| progress.attempts.insert(app, failure));
    let mut stream = scene.stream().await;
    let early = tokio::time::timeout(6 * FAILURE_CHECK_INTERVAL, stream.next()).await;
    assert!(early.is_err(), "a short outage is waited out");
    let end = next(&mut stream).await.unwrap_err();
    assert_eq!(end.code(), Code::Unavailable);
    assert!(end.message().ends_with("no leader (MM-2009)"), "{end:?}");
    assert!(
        is_silent(&mut served).await,
        "established streams stay open"
    );
}
