#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use mintmark_events::document::LeafDocument;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use mintmark_runtime::testing::disk::SimDisk;
use mintmark_runtime::testing::sample_or_exhaustive;

use super::*;
use crate::sink::{DeliveryProgress, SinkMetrics, SinkTask};
use crate::tail::CommittedLeaves;
use crate::tail::fake::{FakeLog, leaf};

const ORIGIN: &str = "example.org/audit/1-aa";

/// A backend that rejects batches with certain events, all batches, or those routed to a faulty
/// instance.
#[derive(Debug, Clone, Default)]
struct Picky(Arc<Mutex<Taste>>);

#[derive(Debug, Default)]
struct Taste {
    never: Vec<u64>,
    /// Not even placeholders.
    nothing_of: Vec<u64>,
    /// Events with an older timestamp are rejected.
    oldest: Option<Timestamp>,
    refuses_all: bool,
    /// Of so many back-ends that take turns, how many find fault with everything.
    back_ends: Option<(usize, usize)>,
    took: Vec<(u64, bool)>,
    asked: usize,
}

#[async_trait]
impl RecordReceiver for Picky {
    async fn deliver(&self, log_origin: &str, records: &[SinkRecord]) -> Result<(), DeliveryError> {
        assert_eq!(log_origin, ORIGIN);
        let mut taste = self.0.lock().unwrap();
        taste.asked += 1;
        let is_placeholder = |record: &SinkRecord| record.json.contains("omitted");
        let is_bad = |record: &SinkRecord| {
            taste.never.contains(&record.index) && !is_placeholder(record)
                || taste.nothing_of.contains(&record.index)
                || record.time.parse().ok() < taste.oldest
        };
        let is_at_bad = |(all, bad): (usize, usize)| taste.asked % all < bad;
        let refuses_all = taste.refuses_all || taste.back_ends.is_some_and(is_at_bad);
        if refuses_all || records.iter().any(is_bad) {
            let (resource, source) = ("it".to_owned(), "400".into());
            return Err(DeliveryError::RejectedRecords(SinkError::Failed {
                resource,
                source,
            }));
        }
        let took = records.iter().map(|one| (one.index, is_placeholder(one)));
        taste.took.extend(took);
        Ok(())
    }
}

fn sink(disk: &SimDisk, picky: &Picky, replaced: &Counter) -> RemoteSink {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let receiver = Box::new(picky.clone());
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
    RemoteSink::new(
        "siem".into(),
        receiver,
        SinkRecordFormatter::default(),
        disk,
        Path::new("/data"),
        machine.host().clock,
        replaced.clone(),
    )
}

fn batch(indices: Range<u64>) -> Vec<SinkLeaf> {
    let one = |index| SinkLeaf {
        index,
        document: LeafDocument::decode(index, &leaf(index)).unwrap(),
    };
    indices.map(one).collect()
}

impl Picky {
    /// Which leaves it has, whole or as placeholders.
    fn has(&self, as_placeholder: bool) -> BTreeSet<u64> {
        let taste = self.0.lock().unwrap();
        let such = taste.took.iter().filter(|(_, is)| *is == as_placeholder);
        such.map(|(index, _)| *index).collect()
    }
}

/// When a leaf was written.
fn time_of(index: u64) -> Option<Timestamp> {
    let document = LeafDocument::decode(index, &leaf(index)).unwrap();
    document.time().parse().ok()
}

/// Drives the sink as its task does while the log is idle.
async fn idle(sink: &mut RemoteSink, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        tokio::time::sleep(RETRY_PERIOD).await;
        let _ = sink.deliver(Vec::new()).await;
    }
}

const ALMOST_AN_HOUR: Duration = Duration::from_mins(56);

#[tokio::test(start_paused = true)]
async fn a_leaf_that_is_refused_for_an_hour_gets_a_placeholder_and_holds_up_no_other() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    let never = [0, 100, 101, 255];
    picky.0.lock().unwrap().never = never.to_vec();
    let mut sink = sink(&disk, &picky, &replaced);
    sink.resume(ORIGIN).await.unwrap();
    sink.deliver(batch(0..256)).await.unwrap();
    let others = (0..256).filter(|index| !never.contains(index));
    assert!(picky.has(false).into_iter().eq(others));
    assert_eq!(sink.undelivered_indexes(), never);
    assert_eq!(sink.resume(ORIGIN).await.unwrap().next, 256);

    idle(&mut sink, ALMOST_AN_HOUR).await;
    assert!(picky.has(true).is_empty());
    idle(&mut sink, Duration::from_mins(10)).await;
    assert!(picky.has(true).into_iter().eq(never));
    assert!(sink.undelivered_indexes().is_empty());
    assert_eq!(replaced.get(), 4);
    drop(sink);
    let mut next = self::sink(&disk, &picky, &replaced);
    assert_eq!(next.resume(ORIGIN).await.unwrap().next, 256);
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_refuses_what_is_old_gets_placeholders_of_now() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    picky.0.lock().unwrap().never = vec![3, 5];
    let mut sink = sink(&disk, &picky, &replaced);
    sink.resume(ORIGIN).await.unwrap();
    sink.deliver(batch(0..10)).await.unwrap();
    idle(&mut sink, ALMOST_AN_HOUR).await;
    picky.0.lock().unwrap().oldest = time_of(8);
    idle(&mut sink, Duration::from_mins(10)).await;
    assert!(picky.has(true).into_iter().eq([3, 5]));
    assert!(sink.undelivered_indexes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_leaf_that_was_refused_only_for_its_age_arrives_whole() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    picky.0.lock().unwrap().oldest = time_of(4);
    let mut sink = sink(&disk, &picky, &replaced);
    sink.resume(ORIGIN).await.unwrap();
    sink.deliver(batch(0..10)).await.unwrap();
    assert_eq!(sink.undelivered_indexes(), [0, 1, 2, 3]);
    idle(&mut sink, Duration::from_mins(66)).await;
    assert!(picky.has(false).into_iter().eq(0..10));
    assert_eq!(replaced.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_refused_placeholder_holds_up_no_other() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    {
        let mut taste = picky.0.lock().unwrap();
        (taste.never, taste.nothing_of) = (vec![5], vec![3]);
    }
    let mut sink = sink(&disk, &picky, &replaced);
    sink.resume(ORIGIN).await.unwrap();
    sink.deliver(batch(0..10)).await.unwrap();
    idle(&mut sink, Duration::from_mins(66)).await;
    assert!(picky.has(true).into_iter().eq([5]));
    assert!(sink.undelivered_indexes().is_empty());
    assert_eq!(replaced.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn one_refused_leaf_holds_up_no_other_once_all_that_was_taken_is_too_old() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    let mut sink = sink(&disk, &picky, &replaced);
    sink.resume(ORIGIN).await.unwrap();
    sink.deliver(batch(0..5)).await.unwrap();
    {
        let mut taste = picky.0.lock().unwrap();
        (taste.never, taste.oldest) = (vec![7], time_of(5));
    }
    sink.deliver(batch(5..10)).await.unwrap();
    assert!(
        picky
            .has(false)
            .into_iter()
            .eq((0..10).filter(|index| *index != 7))
    );
    assert_eq!(sink.undelivered_indexes(), [7]);
}

#[tokio::test(start_paused = true)]
async fn many_refused_leaves_do_not_hold_up_what_a_receiver_takes() {
    let first_good = 700;
    for is_age in [false, true] {
        let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
        if is_age {
            picky.0.lock().unwrap().oldest = time_of(first_good);
        } else {
            picky.0.lock().unwrap().never = (0..300).collect();
        }
        let mut sink = sink(&disk, &picky, &replaced);
        let end = Instant::now() + Duration::from_hours(1);
        let mut next = 0;
        while next < 1_000 {
            assert!(Instant::now() < end, "it stands at {next}");
            let _ = sink.resume(ORIGIN).await.unwrap();
            match sink.deliver(batch(next..1_000.min(next + 256))).await {
                Ok(()) => next = 1_000.min(next + 256),
                Err(_) => tokio::time::sleep(Duration::from_secs(30)).await,
            }
            assert!(sink.undelivered_indexes().len() < REJECTED_LEAVES_MAX * 2);
        }
        idle(&mut sink, Duration::from_hours(2)).await;
        assert!(sink.undelivered_indexes().is_empty());
        let replaced = if is_age { 0 } else { 300 };
        assert!(picky.has(true).into_iter().eq(0..replaced));
        assert!(picky.has(false).into_iter().eq(replaced..1_000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_refuses_everything_is_asked_little_and_gets_all_of_it_later() {
    for took_before in [0, 5] {
        let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
        let mut sink = sink(&disk, &picky, &replaced);
        sink.resume(ORIGIN).await.unwrap();
        sink.deliver(batch(0..took_before)).await.unwrap();
        picky.0.lock().unwrap().refuses_all = true;
        let end = Instant::now() + Duration::from_hours(sample_or_exhaustive(1, 3));
        while Instant::now() < end {
            let next = sink.resume(ORIGIN).await.unwrap().next;
            let before = picky.0.lock().unwrap().asked;
            let _ = sink.deliver(batch(next..next + 256)).await;
            let asked = picky.0.lock().unwrap().asked - before;
            assert!(asked <= CONSECUTIVE_REJECTIONS_MAX + 1, "{asked}");
            tokio::time::sleep(Duration::from_secs(30)).await;
        }
        picky.0.lock().unwrap().refuses_all = false;
        idle(&mut sink, RETRY_PERIOD * 2).await;
        let next = sink.resume(ORIGIN).await.unwrap().next;
        sink.deliver(batch(next..1_000)).await.unwrap();
        assert!(picky.has(false).into_iter().eq(0..1_000));
        assert!(picky.has(true).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn bad_back_ends_behind_a_balancer_cost_no_leaf() {
    for (all, bad) in [(2, 1), (3, 1), (3, 2), (4, 2), (5, 4), (8, 7)] {
        let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
        let mut sink = sink(&disk, &picky, &replaced);
        sink.resume(ORIGIN).await.unwrap();
        sink.deliver(batch(0..1)).await.unwrap();
        picky.0.lock().unwrap().back_ends = Some((all, bad));
        let mut next = 1;
        while next < 4 {
            let _ = sink.deliver(batch(next..4)).await;
            next = sink.resume(ORIGIN).await.unwrap().next;
        }
        idle(&mut sink, Duration::from_hours(6)).await;
        assert!(picky.has(false).into_iter().eq(0..4), "{bad} of {all}");
        assert!(picky.has(true).is_empty(), "{bad} of {all}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_asks_again_for_what_was_refused() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    picky.0.lock().unwrap().never = vec![7];
    let mut first = sink(&disk, &picky, &replaced);
    first.resume(ORIGIN).await.unwrap();
    for leaves in [0..5, 5..10, 10..15] {
        first.deliver(batch(leaves)).await.unwrap();
    }
    drop(first);
    let mut second = sink(&disk, &picky, &replaced);
    assert_eq!(second.resume(ORIGIN).await.unwrap().next, 5);
    second.deliver(batch(5..15)).await.unwrap();
    assert_eq!(second.undelivered_indexes(), [7]);
    // Another server was luckier.
    let last = LastDeliveredLeaf::from(&LeafDocument::decode(14, &leaf(14)).unwrap());
    second.skip(last).await.unwrap();
    assert!(second.undelivered_indexes().is_empty());
    drop(second);
    let mut third = sink(&disk, &picky, &replaced);
    assert_eq!(third.resume(ORIGIN).await.unwrap().next, 15);
}

#[tokio::test(start_paused = true)]
async fn a_refused_leaf_is_missing_until_it_is_replaced_also_while_the_log_does_not_grow() {
    let (disk, picky, replaced) = (SimDisk::new(1), Picky::default(), Counter::default());
    picky.0.lock().unwrap().never = vec![3];
    let leaves = FakeLog::new(10);
    *leaves.origin.lock().unwrap() = Some(ORIGIN.to_owned());
    let leaves: Arc<dyn CommittedLeaves> = leaves;
    let (entropy, metrics) = (Arc::new(SeededEntropy::new(1)), SinkMetrics::default());
    let sink = Box::new(sink(&disk, &picky, &replaced));
    let task = SinkTask::new(leaves, sink, entropy, &metrics);
    let (lag, delivered, tasks) = (task.lag.clone(), DeliveryProgress::default(), Tasks::new());
    delivered.track(&task.next);
    tasks.spawn("sink", task.run(tasks.cancellation_token()));
    tokio::time::sleep(ALMOST_AN_HOUR).await;
    assert_eq!((lag.get(), delivered.first_undelivered()), (1, 3));
    tokio::time::sleep(Duration::from_mins(10)).await;
    assert_eq!((lag.get(), delivered.first_undelivered()), (0, 10));
    assert!(picky.has(true).into_iter().eq([3]));
    tasks.shutdown(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn the_cursor_belongs_to_the_log_and_tells_where_it_may_have_parted() {
    let (disk, picky, refused) = (SimDisk::new(1), Picky::default(), Counter::default());
    let mut sink = sink(&disk, &picky, &refused);
    assert_eq!(sink.resume(ORIGIN).await.unwrap(), SinkPosition::default());
    sink.deliver(batch(0..3)).await.unwrap();
    let last = leaf(4);
    let noted = LastDeliveredLeaf::from(&LeafDocument::decode(4, &last).unwrap());
    sink.skip(noted.clone()).await.unwrap();
    for (origin, is_from_pre_restore_log) in [(ORIGIN, false), ("example.org/audit/2-bb", true)] {
        let resumption = sink.resume(origin).await.unwrap();
        let expected = SinkPosition {
            next: 5,
            last: Some(noted.clone()),
            is_from_pre_restore_log,
        };
        assert_eq!(resumption, expected);
    }
    let other = sink.resume("example.com/audit/2-bb").await;
    assert!(matches!(other, Err(SinkError::LogOriginMismatch { .. })));
}
