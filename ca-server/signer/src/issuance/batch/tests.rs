#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::sync::Mutex;

use futures_util::future::join_all;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::intent::{PodSubject, Subject};
use mintmark_runtime::work_queue::{Priority, QueueWaits, WorkQueue};
use tokio::time::sleep;

use super::*;
use crate::testing::{FixedBackoff, TestSigner};

const MS: Duration = Duration::from_millis(1);
const TTL: Duration = Duration::from_secs(300);
const WAN: Duration = Duration::from_millis(300);

struct TestIntent(Intent);

impl PreparedSvid for TestIntent {
    fn intent(&self) -> &Intent {
        &self.0
    }
}

/// A batcher in front of a log that accepts everything after a fixed latency.
struct TestBatcher {
    batcher: IntentBatcher,
    /// The number of intents in each command.
    commands: Arc<Mutex<Vec<usize>>>,
    _tasks: Tasks,
}

impl TestBatcher {
    async fn new(latency: Duration) -> Self {
        let server = TestSigner::new().await;
        let commands = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&commands);
        let propose = move |batch: IssueBatch, _| -> Proposal {
            recorded.lock().unwrap().push(batch.intents.len());
            Box::pin(async move {
                sleep(latency).await;
                Ok(CommandResult {
                    items: vec![ItemResult::default(); batch.intents.len()],
                    ..CommandResult::default()
                })
            })
        };
        let tasks = server.tasks;
        let batcher = IntentBatcher::start_with(
            Box::new(propose),
            server.consensus,
            Arc::new(FixedBackoff),
            &server.host,
            &tasks,
        );
        Self {
            batcher,
            commands,
            _tasks: tasks,
        }
    }

    /// Commits `count` intents, and returns how long that took.
    async fn commit(&self, actor: Option<Actor>, count: usize) -> Result<Duration, CommitError> {
        let started = Instant::now();
        let intents = (0..count).map(|_| TestIntent(Intent::default())).collect();
        for outcome in self.batcher.commit(actor, intents, None).await {
            drop(outcome?);
        }
        Ok(started.elapsed())
    }

    /// Commits one background intent after `pause`, and returns how long the commit took.
    async fn renew(&self, pause: Duration, ttl: Duration) -> Duration {
        sleep(pause).await;
        let started = Instant::now();
        let validity = Validity::issued_at(Timestamp::from_unix_secs(1_700_000_000), ttl);
        let intent = TestIntent(Intent {
            not_before_ms: validity.not_before.unix_millis(),
            not_after_ms: validity.not_after.unix_millis(),
            ..Intent::default()
        });
        let queue = WorkQueue::new(QueueWaits::default());
        let mut slot = queue.admit(Priority::Background, "", 1).await.unwrap();
        let outcomes = self
            .batcher
            .commit(None, vec![intent], Some(&mut slot))
            .await;
        assert!(outcomes[0].is_ok());
        started.elapsed()
    }

    fn commands(&self) -> Vec<usize> {
        self.commands.lock().unwrap().clone()
    }
}

fn assert_overloaded(error: CommitError) {
    assert!(matches!(error, CommitError::Overloaded(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn beyond_the_queue_a_server_says_at_once_that_it_is_overloaded() {
    const BEYOND: usize = 100;
    let bed = TestBatcher::new(MS).await;
    // The worker runs only when this task waits, so that everything is asked for before it looks.
    let (mut overloaded, mut waiting) = (0, Vec::new());
    for _ in 0..QUEUE_MAX + BEYOND {
        let mut call = Box::pin(bed.commit(None, 1));
        match futures_util::poll!(&mut call) {
            std::task::Poll::Pending => waiting.push(call),
            std::task::Poll::Ready(outcome) => {
                assert_overloaded(outcome.unwrap_err());
                overloaded += 1;
            }
        }
    }
    assert_eq!(overloaded, BEYOND);
    for call in waiting {
        call.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_burst_waits_for_no_timer() {
    let bed = TestBatcher::new(MS).await;
    for callers in [1, 1, 8, 1, 64, 8, 1] {
        for took in join_all((0..callers).map(|_| bed.commit(None, 1))).await {
            assert_eq!(took.unwrap(), MS, "{callers} callers");
        }
    }
    assert_eq!(bed.commands(), [1, 1, 8, 1, 64, 8, 1]);
}

#[tokio::test(start_paused = true)]
async fn steady_callers_share_each_command_and_a_lone_caller_is_not_delayed() {
    // Groups grow only by callers that arrive during a commit, and the paused clock has steps of 1 ms.
    let latency = MS * 2;
    let bed = TestBatcher::new(latency).await;
    let call_repeatedly = async |pause: u32| {
        for _ in 0..100 {
            sleep(MS * pause).await;
            bed.commit(None, 1).await.unwrap();
        }
    };
    let started = Instant::now();
    join_all([1, 1, 1, 2, 2, 2, 3, 3].map(call_repeatedly)).await;
    // The slowest caller needs 500 ms by itself.
    assert!(started.elapsed() < MS * 700, "{:?}", started.elapsed());
    let commands = bed.commands();
    assert!(commands.len() < 150, "{commands:?}");
    bed.commit(None, 1).await.unwrap();
    for count in (1..40).rev() {
        assert_eq!(bed.commit(None, count).await.unwrap(), latency);
    }
}

#[tokio::test(start_paused = true)]
async fn over_a_wan_commands_are_pipelined_and_grow_with_the_load() {
    let mut commands = Vec::new();
    // One request every millisecond, for 3 s: 1,000 and 10,000 SVIDs a second.
    for size in [1, 10] {
        let bed = TestBatcher::new(WAN).await;
        let request = async |number: u32| {
            sleep(MS * number).await;
            bed.commit(None, size).await.unwrap()
        };
        let slowest = join_all((0..3_000).map(request)).await.into_iter().max();
        assert!(slowest.unwrap() < WAN + WAN / 10, "{slowest:?}");
        commands.push(bed.commands().len());
    }
    assert!(commands.iter().all(|count| *count < 250), "{commands:?}");
}

#[tokio::test(start_paused = true)]
async fn callers_that_cannot_share_a_command_do_not_split_the_batches_of_others() {
    let bed = TestBatcher::new(WAN).await;
    let calls = (0..100).map(|caller| bed.commit(Some(Actor::server(caller % 2 + 1)), 1));
    for took in join_all(calls).await {
        assert_eq!(took.unwrap(), WAN);
    }
    assert_eq!(bed.commands(), [50, 50]);
}

#[tokio::test(start_paused = true)]
async fn intents_behind_a_stalled_pipeline_are_shed_and_never_proposed() {
    let bed = TestBatcher::new(Duration::from_secs(4)).await;
    let late = async {
        sleep(MS).await;
        let started = Instant::now();
        assert_overloaded(bed.commit(None, 1).await.unwrap_err());
        assert_eq!(started.elapsed(), INTENT_WAIT_MAX);
    };
    let (admitted, ()) = tokio::join!(bed.commit(None, IN_FLIGHT_INTENTS_MAX), late);
    admitted.unwrap();
    assert_eq!(bed.commands().iter().sum::<usize>(), IN_FLIGHT_INTENTS_MAX);
}

#[tokio::test(start_paused = true)]
async fn intents_of_a_caller_that_has_gone_are_not_proposed() {
    let bed = TestBatcher::new(MS).await;
    assert!(futures_util::poll!(Box::pin(bed.commit(None, 7))).is_pending());
    bed.commit(None, 1).await.unwrap();
    assert_eq!(bed.commands(), [1]);
}

#[tokio::test(start_paused = true)]
async fn an_intent_that_reaches_the_leader_too_late_is_overload_without_an_audit_event() {
    let server = TestSigner::new().await;
    let batcher = IntentBatcher::start(
        server.consensus.clone(),
        Arc::new(FixedBackoff),
        &server.host,
        &server.tasks,
    );
    let validity = Validity::issued_at(server.host.clock.now(), Duration::from_secs(3_600));
    let intent = Intent {
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        ..Intent::default()
    };
    sleep(Duration::from_secs(6)).await;
    let events = server.consensus.read(State::audit_size);
    let mut outcomes = batcher.commit(None, vec![TestIntent(intent)], None).await;
    assert_overloaded(outcomes.remove(0).err().unwrap());
    assert_eq!(server.consensus.read(State::audit_size), events);
}

#[tokio::test(start_paused = true)]
async fn a_fresh_intent_that_the_leader_sheds_is_a_clock_fault_that_makes_agents_fail_over() {
    let server = TestSigner::new().await;
    let host = server.host;
    let shed = |_, _| -> Proposal { Box::pin(async { Err(ProposeError::Overloaded) }) };
    let batcher = IntentBatcher::start_with(
        Box::new(shed),
        server.consensus,
        Arc::new(FixedBackoff),
        &host,
        &server.tasks,
    );
    let validity = Validity::issued_at(host.clock.now(), Duration::from_secs(3_600));
    let intent = Intent {
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        ..Intent::default()
    };
    let mut outcomes = batcher.commit(None, vec![TestIntent(intent)], None).await;
    let error = outcomes.remove(0).err().unwrap();
    assert!(
        matches!(
            error,
            CommitError::Refused {
                kind: Refusal::Clock,
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_intent_of_a_newer_format_is_refused_without_its_neighbours() {
    let bed = TestBatcher::new(MS).await;
    let for_pod = Intent {
        subject: Some(Subject::Pod(PodSubject::default())),
        ..Intent::default()
    };
    let intents = [Intent::default(), for_pod, Intent::default()];
    let outcomes = bed
        .batcher
        .commit(None, intents.map(TestIntent).into(), None)
        .await;
    let is_premature = |error: &CommitError| {
        matches!(
            error,
            CommitError::Refused {
                kind: Refusal::Format,
                ..
            }
        )
    };
    assert!(matches!(&outcomes[..], [Ok(_), Err(error), Ok(_)] if is_premature(error)));
    assert_eq!(bed.commands(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_trickle_of_background_requests_shares_one_commit_per_second() {
    let bed = TestBatcher::new(MS).await;
    let delays = join_all((0..21).map(|number| bed.renew(MS * 150 * number, TTL))).await;
    assert_eq!(delays.into_iter().max(), Some(BACKGROUND_DELAY_MAX + MS));
    assert_eq!(bed.commands(), [7, 7, 7]);
}

#[tokio::test(start_paused = true)]
async fn background_requests_join_a_waiting_caller_without_delaying_it() {
    let bed = TestBatcher::new(MS).await;
    tokio::join!(bed.renew(MS, TTL), async {
        sleep(MS * 100).await;
        assert_eq!(bed.commit(None, 1).await.unwrap(), MS);
    });
    assert_eq!(bed.commands(), [2]);
}

#[tokio::test(start_paused = true)]
async fn background_requests_are_not_held_if_they_are_many_short_lived_or_cancelled() {
    let bed = TestBatcher::new(MS).await;
    let delays = join_all((0..GroupCommit::FULL_SIZE).map(|_| bed.renew(MS, TTL))).await;
    assert_eq!(delays.into_iter().max(), Some(MS));
    assert!(bed.renew(MS, Duration::from_secs(2)).await < MS * 50);
    tokio::time::timeout(MS * 100, bed.renew(MS, TTL))
        .await
        .unwrap_err();
    sleep(INTENT_WAIT_MAX).await;
    assert_eq!(bed.commands(), [GroupCommit::FULL_SIZE, 1]);
}
