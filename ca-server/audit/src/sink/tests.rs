#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::sync::Mutex;

use mintmark_identity::entropy::SeededEntropy;
use mintmark_runtime::task::Tasks;
use tokio::sync::watch;

use super::*;
use crate::tail::fake::FakeLog;

/// The retry delay that a recording sink requests on its last failure.
const WANTED_PAUSE: Duration = Duration::from_secs(600);

/// The events that a recording sink received, and its configured behaviour.
#[derive(Debug)]
struct Record {
    got: watch::Sender<Vec<u64>>,
    fail: Mutex<u32>,
    start: SinkPosition,
    resumed: watch::Sender<u32>,
    /// The logs that it was asked about.
    logs: Mutex<Vec<String>>,
}

#[derive(Debug, Clone)]
struct Recorder(Arc<Record>);

impl Recorder {
    fn new(start: SinkPosition) -> Self {
        Self(Arc::new(Record {
            got: watch::Sender::new(Vec::new()),
            fail: Mutex::new(0),
            start,
            resumed: watch::Sender::new(0),
            logs: Mutex::default(),
        }))
    }

    async fn has(&self, count: usize) -> Vec<u64> {
        let mut got = self.0.got.subscribe();
        got.wait_for(|got| got.len() >= count)
            .await
            .unwrap()
            .clone()
    }
}

#[async_trait]
impl AuditSink for Recorder {
    fn name(&self) -> &str {
        "recorder"
    }

    async fn resume(&mut self, origin: &str) -> Result<SinkPosition, SinkError> {
        self.0.logs.lock().unwrap().push(origin.to_owned());
        self.0.resumed.send_modify(|count| *count += 1);
        let next = self
            .0
            .got
            .borrow()
            .last()
            .map_or(self.0.start.next, |last| last + 1);
        Ok(SinkPosition {
            next,
            last: self.0.start.last.clone(),
            is_from_pre_restore_log: self.0.start.is_from_pre_restore_log,
        })
    }

    async fn deliver(&mut self, leaves: Vec<SinkLeaf>) -> Result<(), SinkError> {
        assert!(leaves.len() as u64 <= BATCH_LEAVES_MAX);
        {
            let mut fail = self.0.fail.lock().unwrap();
            if *fail > 0 {
                *fail -= 1;
                let (resource, source) = ("recorder".to_owned(), "no".into());
                return Err(match *fail {
                    0 => SinkError::Busy {
                        resource,
                        retry_after: WANTED_PAUSE,
                        source,
                    },
                    _ => SinkError::Failed { resource, source },
                });
            }
        }
        self.0
            .got
            .send_modify(|got| got.extend(leaves.iter().map(|leaf| leaf.index)));
        Ok(())
    }
}

struct Running {
    tasks: Tasks,
    metrics: SinkMetrics,
    lag: Gauge,
    failures: Counter,
}

fn start(leaves: &Arc<FakeLog>, sink: &Recorder) -> Running {
    let (tasks, metrics) = (Tasks::new(), SinkMetrics::default());
    let leaves: Arc<dyn CommittedLeaves> = Arc::<FakeLog>::clone(leaves);
    let entropy = Arc::new(SeededEntropy::new(1));
    let task = SinkTask::new(leaves, Box::new(sink.clone()), entropy, &metrics);
    let (lag, failures) = (task.lag.clone(), task.failures.clone());
    tasks.spawn("sink", task.run(tasks.cancellation_token()));
    Running {
        tasks,
        metrics,
        lag,
        failures,
    }
}

#[tokio::test(start_paused = true)]
async fn a_sink_gets_every_leaf_once_and_in_order() {
    let leaves = FakeLog::new(BATCH_LEAVES_MAX + 5);
    let sink = Recorder::new(SinkPosition::default());
    let running = start(&leaves, &sink);
    let count = usize::try_from(BATCH_LEAVES_MAX).unwrap() + 5;
    sink.has(count).await;
    tokio::time::sleep(LINGER).await;
    assert_eq!(running.lag.get(), 0, "also while nothing else happens");
    leaves.append(2);
    let got = sink.has(count + 2).await;
    assert!(got.iter().copied().eq(0..BATCH_LEAVES_MAX + 7), "{got:?}");
    assert!(
        running
            .tasks
            .shutdown(Duration::from_secs(1))
            .await
            .is_empty()
    );
    assert_eq!(running.lag.get(), 0);
    assert_eq!(*sink.0.logs.lock().unwrap(), ["example.org/audit/1"]);
}

#[tokio::test(start_paused = true)]
async fn a_sink_is_told_when_the_log_goes_on_in_a_new_epoch() {
    let leaves = FakeLog::new(3);
    let sink = Recorder::new(SinkPosition::default());
    let running = start(&leaves, &sink);
    sink.has(3).await;
    let epoch = "example.org/audit/2-0a0b0c0d";
    *leaves.origin.lock().unwrap() = Some(epoch.to_owned());
    leaves.append(1);
    assert_eq!(sink.has(4).await, [0, 1, 2, 3]);
    assert_eq!(*sink.0.logs.lock().unwrap(), ["example.org/audit/1", epoch]);
    assert_eq!(running.failures.get(), 0);
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_sink_goes_on_where_it_says() {
    let leaves = FakeLog::new(5);
    let sink = Recorder::new(SinkPosition {
        next: 3,
        last: None,
        ..SinkPosition::default()
    });
    let running = start(&leaves, &sink);
    assert_eq!(sink.has(2).await, [3, 4]);
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_is_asked_again_where_it_is_and_shows_its_lag() {
    let leaves = FakeLog::new(3);
    let sink = Recorder::new(SinkPosition::default());
    *sink.0.fail.lock().unwrap() = 4;
    let running = start(&leaves, &sink);
    let began = tokio::time::Instant::now();
    assert_eq!(sink.has(3).await, [0, 1, 2]);
    assert!(
        began.elapsed() >= PAUSE + WANTED_PAUSE,
        "it waits between attempts, and as long as it is asked to"
    );
    assert_eq!(*sink.0.resumed.borrow(), 5);
    assert_eq!(running.failures.get(), 4);
    let mut registry = Registry::default();
    running.metrics.register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("audit_sink_lag_leaves{sink=\"recorder\"}"),
        "{text}"
    );
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn operators_hear_of_a_sink_until_it_takes_leaves_again() {
    let (leaves, sink) = (FakeLog::new(3), Recorder::new(SinkPosition::default()));
    *sink.0.fail.lock().unwrap() = u32::MAX;
    let (tasks, problems) = (Tasks::new(), SinkProblems::default());
    let entropy = Arc::new(SeededEntropy::new(1));
    let metrics = SinkMetrics::default();
    let task = SinkTask::new(leaves, Box::new(sink.clone()), entropy, &metrics);
    tasks.spawn(
        "sink",
        task.with_problem_reporting(&problems)
            .run(tasks.cancellation_token()),
    );
    let mut resumed = sink.0.resumed.subscribe();
    resumed.wait_for(|count| *count > 1).await.unwrap();
    let told = problems.list();
    assert!(told[0].contains("recorder"), "{told:?}");
    *sink.0.fail.lock().unwrap() = 0;
    sink.has(3).await;
    tokio::time::sleep(LINGER).await;
    assert_eq!(problems.list(), [""; 0]);
    tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn lag_is_shown_while_a_sink_fails() {
    let leaves = FakeLog::new(7);
    let sink = Recorder::new(SinkPosition {
        next: 2,
        last: None,
        ..SinkPosition::default()
    });
    *sink.0.fail.lock().unwrap() = u32::MAX;
    let running = start(&leaves, &sink);
    sink.0
        .resumed
        .subscribe()
        .wait_for(|count| *count == 3)
        .await
        .unwrap();
    assert_eq!(running.lag.get(), 5);
    assert!(
        running
            .tasks
            .shutdown(Duration::from_secs(1))
            .await
            .is_empty(),
        "it can be ended"
    );
}

#[tokio::test(start_paused = true)]
async fn a_sink_that_has_another_log_gets_nothing() {
    let leaves = FakeLog::new(5);
    for (index, log_index, delivered) in [(2, 12, true), (2, 13, false), (3, 12, false)] {
        let time = "1970-01-01T00:00:01.002Z".to_owned();
        let last = Some(LastDeliveredLeaf {
            index,
            log_index,
            time,
        });
        let sink = Recorder::new(SinkPosition {
            next: index + 1,
            last,
            ..SinkPosition::default()
        });
        let running = start(&leaves, &sink);
        if delivered {
            assert_eq!(sink.has(2).await, [3, 4]);
        } else {
            sink.0
                .resumed
                .subscribe()
                .wait_for(|count| *count == 3)
                .await
                .unwrap();
            assert!(sink.0.got.borrow().is_empty());
        }
        running.tasks.shutdown(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_behind_its_sink_catches_up_first() {
    let leaves = FakeLog::new(1);
    let last = LastDeliveredLeaf {
        index: 2,
        log_index: 12,
        time: "1970-01-01T00:00:01.002Z".into(),
    };
    let sink = Recorder::new(SinkPosition {
        next: 3,
        last: Some(last),
        ..SinkPosition::default()
    });
    let running = start(&leaves, &sink);
    sink.0
        .resumed
        .subscribe()
        .wait_for(|count| *count == 1)
        .await
        .unwrap();
    leaves.append(3);
    assert_eq!(sink.has(1).await, [3]);
    assert_eq!(running.failures.get(), 0);
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn leaves_that_are_being_fetched_are_waited_for() {
    let leaves = FakeLog::new(4);
    leaves.set_missing_from(Some(0));
    let sink = Recorder::new(SinkPosition::default());
    let running = start(&leaves, &sink);
    sink.0
        .resumed
        .subscribe()
        .wait_for(|count| *count == 2)
        .await
        .unwrap();
    leaves.set_missing_from(None);
    assert_eq!(sink.has(4).await, [0, 1, 2, 3]);
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_delivered_before_the_log_has_a_name() {
    let leaves = FakeLog::new(0);
    let origin = leaves.origin.lock().unwrap().take();
    let sink = Recorder::new(SinkPosition::default());
    let running = start(&leaves, &sink);
    leaves.append(2);
    tokio::time::advance(PAUSE * 2).await;
    assert_eq!(*sink.0.resumed.borrow(), 0);
    *leaves.origin.lock().unwrap() = origin;
    assert_eq!(sink.has(2).await, [0, 1]);
    running.tasks.shutdown(Duration::from_secs(1)).await;
}

/// Servers of a cluster, of which one leads.
#[derive(Debug, Clone)]
struct Cluster {
    own: u32,
    leader: watch::Sender<u32>,
    told: Arc<Mutex<u64>>,
}

#[async_trait]
impl SinkCoordinator for Cluster {
    fn is_sender(&self) -> bool {
        *self.leader.borrow() == self.own
    }

    async fn wait_until_sender(&self) {
        let mut leader = self.leader.subscribe();
        leader.wait_for(|now| *now == self.own).await.unwrap();
    }

    fn next_leaf(&self, sink: &str, log: &str) -> u64 {
        assert_eq!((sink, log), ("recorder", "example.org/audit/1"));
        *self.told.lock().unwrap()
    }

    fn report_next_leaf(&self, _sink: &str, _log: &str, next: u64) {
        *self.told.lock().unwrap() = next;
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_delivers_and_the_next_one_goes_on() {
    let leaves = FakeLog::new(5);
    let leader = watch::Sender::new(1);
    let told = Arc::default();
    let tasks = Tasks::new();
    let sinks = [1, 2].map(|own| {
        let sink = Recorder::new(SinkPosition::default());
        let relay = Cluster {
            own,
            leader: leader.clone(),
            told: Arc::clone(&told),
        };
        let leaves: Arc<dyn CommittedLeaves> = Arc::<FakeLog>::clone(&leaves);
        let (entropy, metrics) = (Arc::new(SeededEntropy::new(1)), SinkMetrics::default());
        let task = SinkTask::new(leaves, Box::new(sink.clone()), entropy, &metrics);
        tasks.spawn(
            "sink",
            task.with_coordinator(Arc::new(relay))
                .run(tasks.cancellation_token()),
        );
        sink
    });
    assert_eq!(sinks[0].has(5).await, [0, 1, 2, 3, 4]);
    tokio::time::sleep(PROGRESS_SAVE_INTERVAL).await;
    leader.send_replace(2);
    leaves.append(2);
    assert_eq!(sinks[1].has(2).await, [5, 6]);
    leader.send_replace(1);
    leaves.append(1);
    assert_eq!(sinks[0].has(6).await, [0, 1, 2, 3, 4, 7]);
    assert!(tasks.shutdown(Duration::from_secs(1)).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_a_sink_goes_on_if_the_log_has_not_parted_before() {
    let leaves = FakeLog::new(5);
    for (log_index, first) in [(12, 3), (13, 0)] {
        let last = LastDeliveredLeaf {
            index: 2,
            log_index,
            time: "1970-01-01T00:00:01.002Z".to_owned(),
        };
        let sink = Recorder::new(SinkPosition {
            next: 3,
            last: Some(last),
            is_from_pre_restore_log: true,
        });
        let running = start(&leaves, &sink);
        let got = sink.has(usize::try_from(5 - first).unwrap()).await;
        assert!(got.iter().copied().eq(first..5), "{got:?}");
        running.tasks.shutdown(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_sink_starts_at_the_window_and_an_old_one_continues_from_the_archive() {
    for (next, first) in [(0, 512), (100, 256), (300, 300), (512, 512)] {
        let leaves = FakeLog::new(520);
        leaves.drop_before(256);
        leaves.release(512);
        let last = u64::checked_sub(next, 1).map(|index| {
            let document = LeafDocument::decode(index, &crate::tail::fake::leaf(index));
            LastDeliveredLeaf::from(&document.unwrap())
        });
        let sink = Recorder::new(SinkPosition {
            next,
            last,
            ..SinkPosition::default()
        });
        let running = start(&leaves, &sink);
        tokio::time::sleep(LINGER).await;
        assert_eq!(*sink.0.got.borrow(), Vec::from_iter(first..520), "{next}");
        assert_eq!(running.failures.get(), 0);
        assert_eq!(leaves.archive.requests(), u64::from(first < 512));
    }
}
