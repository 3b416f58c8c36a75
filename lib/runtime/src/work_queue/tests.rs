//! The CPU is modelled as a lock that is held for the duration of the work, in paused time.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::cell::{Cell, RefCell};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::*;

mod quota;

const WAIT: Duration = Duration::from_millis(800);
const MS: Duration = Duration::from_millis(1);

const WAITS: QueueWaits = QueueWaits {
    request: WAIT,
    background: Duration::from_secs(120),
};

fn queue(running: usize) -> WorkQueue {
    let queue = WorkQueue::new(WAITS);
    queue.lock().limit.running = running;
    queue
}

async fn run_all(work: impl IntoIterator<Item = impl Future<Output = ()>>) {
    FuturesUnordered::from_iter(work).collect::<()>().await;
}

/// The callers in the order in which their work starts, when all of it waits at once.
async fn order(work: Vec<(Priority, &'static str)>) -> Vec<&'static str> {
    let (queue, started) = (queue(1), RefCell::new(Vec::new()));
    let busy = queue.admit(Priority::Normal, "", 1).await.unwrap();
    let work = work.iter().map(async |(priority, caller)| {
        let _slot = queue.admit(*priority, caller, 1).await.unwrap();
        started.borrow_mut().push(*caller);
    });
    tokio::join!(run_all(work), async {
        sleep(MS).await;
        drop(busy);
    });
    started.into_inner()
}

#[tokio::test(start_paused = true)]
async fn urgent_work_goes_first_and_callers_take_turns() {
    let mut work = vec![
        (Priority::Background, "rotation"),
        (Priority::BackgroundFollowUp, "own"),
        (Priority::Deferrable, "routine"),
    ];
    work.extend([(Priority::Normal, "greedy"); 3]);
    work.extend([(Priority::Normal, "modest"), (Priority::Urgent, "expiring")]);
    work.extend([
        (Priority::Control, "stream"),
        (Priority::OperatorHandshake, "operator"),
    ]);
    let expected = [
        "operator", "stream", "expiring", "greedy", "modest", "greedy", "greedy", "routine", "own",
        "rotation",
    ];
    assert_eq!(order(work).await, expected);
}

#[tokio::test(start_paused = true)]
async fn interactive_work_overtakes_normal_work_but_does_not_starve_it() {
    let mut work = vec![(Priority::Normal, "n"); 4];
    work.extend([(Priority::Interactive, "i"); 7]);
    work.extend([(Priority::Deferrable, "d"), (Priority::Urgent, "u")]);
    assert_eq!(order(work).await.concat(), "uniiiniiinind");
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_flood_gets_a_quarter() {
    for (flood, other) in [
        (Priority::Unauthenticated, Priority::Deferrable),
        (Priority::Handshake, Priority::Urgent),
        (Priority::Handshake, Priority::Unauthenticated),
        (Priority::OperatorHandshake, Priority::Normal),
    ] {
        let mut work = vec![(flood, "flood"); 500];
        work.extend([(other, "agent"); 500]);
        let order = order(work).await;
        let flood = order.iter().take(400).filter(|caller| **caller == "flood");
        assert_eq!(flood.count(), 100);
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_has_gone_leaves_no_trace() {
    let queue = queue(1);
    let busy = queue.admit(Priority::Normal, "a", 1).await.unwrap();
    let mut waiting = Box::pin(queue.admit(Priority::Normal, "b", 1));
    let mut started = Box::pin(queue.admit(Priority::Urgent, "c", 1));
    assert!(futures_util::poll!(&mut waiting).is_pending());
    assert!(futures_util::poll!(&mut started).is_pending());
    drop((busy, waiting, started));
    let mut state = queue.lock();
    assert_eq!(state.load, Load::default());
    assert!(state.lanes.pop_foreground(true).is_none());
    assert_eq!(state.lanes.of(Priority::Normal).cost(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_fills_the_queue_keeps_nobody_else_out() {
    let queue = queue(1);
    let _busy = queue.admit(Priority::Normal, "", 1).await.unwrap();
    let mut held = Vec::new();
    for _ in 0..WAITERS_MAX {
        let mut waiting = Box::pin(queue.admit(Priority::Normal, "greedy", 1));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        held.push(waiting);
    }
    let started = Instant::now();
    assert!(queue.admit(Priority::Normal, "greedy", 1).await.is_err());
    assert_eq!(started.elapsed(), Duration::ZERO);
    let other = Box::pin(queue.admit(Priority::Normal, "other", 1));
    assert!(futures_util::poll!(other).is_pending());
}

/// Offers requests at `load` times the capacity for 20 s. A request takes `work`, a rejection a hundredth of it, and a
/// caller gives up after 5 s. Returns how many were served in that time, and how many were shed.
async fn offer(load: u32, work: Duration, commit_latency: Duration) -> (u32, u32) {
    let (queue, cpu) = (queue(4), tokio::sync::Mutex::new(()));
    let (served, shed) = (Cell::new(0), Cell::new(0));
    let (period, begin) = (Duration::from_secs(20), Instant::now());
    let compute = async |time| {
        let _cpu = cpu.lock().await;
        sleep(time).await;
    };
    let request = async |number: u32| {
        let Ok(mut slot) = queue.admit(Priority::Normal, &number.to_string(), 1).await else {
            shed.set(shed.get() + 1);
            // Timers are too coarse to charge each rejection.
            if shed.get() % 10 == 0 {
                compute(work / 10).await;
            }
            return;
        };
        compute(work / 2).await;
        slot.yield_cpu().await;
        sleep(commit_latency).await;
        compute(work / 2).await;
        served.set(served.get() + u32::from(begin.elapsed() <= period));
    };
    let count = load * u32::try_from(period.as_millis() / work.as_millis()).unwrap();
    run_all((0..count).map(async |number| {
        sleep(work * number / load).await;
        let _ = tokio::time::timeout(Duration::from_secs(5), request(number)).await;
    }))
    .await;
    (served.get(), shed.get())
}

#[tokio::test(start_paused = true)]
async fn goodput_holds_at_ten_times_the_capacity_of_a_fast_or_a_starved_server() {
    for work in [20 * MS, 100 * MS] {
        let (peak, _) = offer(1, work, MS).await;
        let (served, shed) = offer(10, work, MS).await;
        assert!(served * 100 > peak * 80, "{served} of {peak}");
        assert!(shed > 8 * peak, "{shed}");
    }
}

#[tokio::test(start_paused = true)]
async fn commit_latency_is_not_mistaken_for_overload() {
    for latency in [300 * MS, 1_500 * MS] {
        let (served, shed) = offer(1, 20 * MS, latency).await;
        assert_eq!(shed, 0);
        assert!(served > 900, "{served}");
    }
}

#[tokio::test(start_paused = true)]
async fn hints_spread_retries_over_the_time_that_the_shed_work_needs() {
    let queue = queue(1);
    for _ in 0..100 {
        let _slot = queue.admit(Priority::Normal, "", 1).await.unwrap();
        sleep(2 * MS).await;
    }
    assert_eq!(queue.retry_hint(1, 0), RETRY_HINT_MIN / 2);
    let last = (1..2_000).map(|_| queue.retry_hint(1, u64::MAX)).max();
    assert!(
        (3_900 * MS..=4_000 * MS).contains(&last.unwrap()),
        "{last:?}"
    );
    assert!(queue.retry_hint(1_000_000, u64::MAX) <= RETRY_HINT_MAX);
    sleep(RETRY_HINT_MAX).await;
    assert!(queue.retry_hint(1, u64::MAX) <= RETRY_HINT_MIN);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_log_stops_background_work_first_and_never_stops_connections() {
    let queue = WorkQueue::new(WAITS);
    let mut uncommitted = Vec::new();
    for (priority, total) in [(Priority::Background, 16), (Priority::Urgent, 32)] {
        while let Ok(mut slot) = queue.admit(priority, "", 64).await {
            slot.yield_cpu().await;
            uncommitted.push(slot);
        }
        assert_eq!(uncommitted.len(), total);
    }
    for priority in [
        Priority::OperatorHandshake,
        Priority::Handshake,
        Priority::Unauthenticated,
        Priority::Control,
    ] {
        assert!(queue.admit(priority, "", 8).await.is_ok());
    }
    drop(uncommitted);
    assert_eq!(queue.lock().load, Load::default());
}

#[tokio::test(start_paused = true)]
async fn parked_work_is_bounded_and_one_caller_gets_at_most_half() {
    for (cost, room) in [(1, PARKED_MAX), (64, PARKED_COST_MAX / 64)] {
        let queue = queue(1);
        let _busy = queue.admit(Priority::Normal, "", 1).await.unwrap();
        let park = |caller: &str| {
            queue
                .enqueue(Priority::Background, caller, cost, oneshot::channel().0)
                .ok()
        };
        let greedy: Vec<_> = (0..room).filter_map(|_| park("greedy")).collect();
        let others: Vec<_> = (0..room)
            .filter_map(|node| park(&node.to_string()))
            .collect();
        assert_eq!([greedy.len(), others.len()], [room / 2; 2]);
        let hint = queue.background_retry_hint(cost, 0);
        assert!(
            hint > RETRY_HINT_MAX && hint <= WAITS.background,
            "{hint:?}"
        );
        assert_eq!(queue.retry_hint(1, 0), RETRY_HINT_MIN / 2);
    }
}
