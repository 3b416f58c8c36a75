//! Conformance tests that every kind of sink must pass.
//!
//! Each sink runs as in production, while its host, network and receiver fail in virtual time. Receivers deduplicate
//! leaves by log and index, as real consumers do.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use mintmark_runtime::testing::disk::{DiskFaults, DiskOperation, Latency, SimDisk};
use mintmark_runtime::testing::sample_or_exhaustive;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use super::view::SinkRecordFormatter;
use super::{AuditSink, BATCH_LEAVES_MAX, SinkMetrics, SinkTask};
use crate::tail::CommittedLeaves;
use crate::tail::fake::FakeLog;

mod receivers;

use receivers::{ReceiverKind, TestReceivers};

/// A temporary fault of a receiver, or of a file sink's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReceiverFault {
    /// The receiver is unreachable, or every disk operation fails.
    Down,
    /// The receiver stores the batch, but responds after the timeout.
    Slow,
    /// The receiver returns an invalid response, such as a proxy's login page, or the disk fails intermittently.
    Garbage,
    /// Every other connection reaches a backend that rejects everything.
    Halved,
    /// The connection is cut in the middle of a batch, or the disk is full.
    CutOff,
}

const RECEIVER_FAULTS: [ReceiverFault; 5] = [
    ReceiverFault::Down,
    ReceiverFault::Slow,
    ReceiverFault::Garbage,
    ReceiverFault::Halved,
    ReceiverFault::CutOff,
];

const COPY: &str = "/audit.jsonl";
/// Leaves appended at once, enough for a connection to be cut partway through.
const LEAVES: u64 = 60;
const TWO_BATCHES: u64 = BATCH_LEAVES_MAX + 5;

/// A server's host and the destinations of its sinks.
struct SinkTestEnvironment {
    machine: MemoryHost,
    /// The file sink's disk.
    copies: SimDisk,
    receivers: TestReceivers,
}

impl SinkTestEnvironment {
    fn new(seed: u64) -> Self {
        let start = Timestamp::from_unix_secs(1_790_000_000);
        let machine = MemoryHost::new(start, seed);
        let receivers = TestReceivers::new(&machine);
        Self {
            machine,
            copies: SimDisk::new(seed),
            receivers,
        }
    }

    /// The disk that a sink writes to.
    fn disk(&mut self, kind: ReceiverKind) -> &mut SimDisk {
        match kind {
            ReceiverKind::File => &mut self.copies,
            _ => &mut self.machine.disk,
        }
    }

    /// Builds the sink as a starting server would.
    fn sink(&self, kind: ReceiverKind) -> Box<dyn AuditSink> {
        let disk = Arc::new(self.machine.disk.clone());
        match self.receivers.receiver(&self.machine, kind) {
            None => Box::new(super::file::FileSink::new(
                Arc::new(self.copies.clone()),
                Path::new(COPY),
                SinkRecordFormatter::default(),
            )),
            Some(receiver) => Box::new(super::remote::RemoteSink::new(
                format!("{kind:?}"),
                receiver,
                SinkRecordFormatter::default(),
                disk,
                Path::new("/data"),
                self.machine.host().clock,
                Counter::default(),
            )),
        }
    }

    fn set_fault(&self, kind: ReceiverKind, receiver_fault: Option<ReceiverFault>) {
        if kind != ReceiverKind::File {
            self.receivers.set_fault(kind, receiver_fault);
            return;
        }
        let disk = &self.copies;
        let errors = |chance| DiskFaults {
            errors: [
                (DiskOperation::Write, chance),
                (DiskOperation::Sync, chance),
            ]
            .into(),
            only: Some(COPY.into()),
            ..DiskFaults::default()
        };
        let latency = Duration::from_secs(60);
        disk.set_capacity(
            (receiver_fault == Some(ReceiverFault::CutOff)).then(|| disk.used_bytes() + 4096),
        );
        disk.set_faults(match receiver_fault {
            None | Some(ReceiverFault::CutOff) => DiskFaults::default(),
            Some(ReceiverFault::Down) => errors(1.0),
            Some(ReceiverFault::Garbage | ReceiverFault::Halved) => errors(0.3),
            Some(ReceiverFault::Slow) => DiskFaults {
                latency: Some(Latency {
                    min: latency,
                    max: latency,
                }),
                ..DiskFaults::default()
            },
        });
    }

    /// Returns the received leaves, deduplicated, in order of first arrival.
    fn has(&self, kind: ReceiverKind) -> Vec<u64> {
        let got = match kind {
            ReceiverKind::File => lines(&self.copies),
            _ => self.receivers.received(kind),
        };
        let mut seen = BTreeSet::new();
        got.into_iter().filter(|leaf| seen.insert(*leaf)).collect()
    }

    async fn gets(&self, kind: ReceiverKind, count: u64, limit: Duration) {
        let begun = Instant::now();
        while self.has(kind).len() as u64 != count {
            let has = self.has(kind).len();
            assert!(begun.elapsed() < limit, "{kind:?} has {has} of {count}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let mut has = self.has(kind);
        if matches!(kind, ReceiverKind::Http | ReceiverKind::Otlp) {
            // Rejected leaves are delivered later.
            has.sort_unstable();
        }
        assert!(has.into_iter().eq(0..count), "{kind:?}");
    }
}

fn lines(disk: &SimDisk) -> Vec<u64> {
    let files = disk.files().into_iter();
    let copy = files.filter(|(path, _)| path == Path::new(COPY));
    let text = copy.flat_map(|(_, content)| content).collect::<Vec<u8>>();
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let leaves =
        lines.filter_map(|line| serde_json::from_slice::<super::LastDeliveredLeaf>(line).ok());
    leaves.map(|leaf| leaf.index).collect()
}

fn start(site: &SinkTestEnvironment, log: &Arc<FakeLog>, kind: ReceiverKind) -> Tasks {
    let tasks = Tasks::new();
    let leaves: Arc<dyn CommittedLeaves> = Arc::<FakeLog>::clone(log);
    let entropy = Arc::new(SeededEntropy::new(1));
    let task = SinkTask::new(leaves, site.sink(kind), entropy, &SinkMetrics::default());
    tasks.spawn("sink", task.run(tasks.cancellation_token()));
    tasks
}

async fn end(tasks: Tasks) {
    tasks.shutdown(Duration::from_secs(120)).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_trouble_loses_nothing_and_holds_up_no_other_sink() {
    for trouble in RECEIVER_FAULTS {
        let site = SinkTestEnvironment::new(1);
        let log = FakeLog::new(LEAVES);
        let running = ReceiverKind::ALL.map(|kind| start(&site, &log, kind));
        for kind in ReceiverKind::ALL {
            site.gets(kind, LEAVES, Duration::from_secs(20)).await;
        }
        for (round, troubled) in (1..).zip(ReceiverKind::ALL) {
            site.set_fault(troubled, Some(trouble));
            log.append(LEAVES);
            for kind in ReceiverKind::ALL
                .into_iter()
                .filter(|kind| *kind != troubled)
            {
                site.gets(kind, LEAVES * (round + 1), Duration::from_secs(20))
                    .await;
            }
            tokio::time::sleep(Duration::from_secs(sample_or_exhaustive(300, 3600))).await;
            site.set_fault(troubled, None);
            for kind in ReceiverKind::ALL {
                site.gets(kind, LEAVES * (round + 1), Duration::from_secs(180))
                    .await;
            }
            // Some sinks have delivered everything but not yet seen the acknowledgement.
            tokio::time::sleep(Duration::from_secs(180)).await;
        }
        for tasks in running {
            end(tasks).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_goes_on_where_the_last_life_ended() {
    for kind in ReceiverKind::ALL {
        let site = SinkTestEnvironment::new(1);
        let log = FakeLog::new(10);
        let tasks = start(&site, &log, kind);
        site.gets(kind, 10, Duration::from_secs(5)).await;
        end(tasks).await;
        log.append(5);
        let tasks = start(&site, &log, kind);
        site.gets(kind, 15, Duration::from_secs(5)).await;
        end(tasks).await;
        let got = match kind {
            ReceiverKind::File => lines(&site.copies),
            _ => site.receivers.received(kind),
        };
        assert_eq!(got.len(), 15, "{kind:?} got a leaf twice for no reason");
    }
}

#[tokio::test(start_paused = true)]
async fn power_that_goes_at_any_operation_loses_nothing() {
    for kind in ReceiverKind::ALL {
        let mut whole = SinkTestEnvironment::new(1);
        let tasks = start(&whole, &FakeLog::new(TWO_BATCHES), kind);
        whole.gets(kind, TWO_BATCHES, Duration::from_secs(20)).await;
        end(tasks).await;
        for operation in
            (0..whole.disk(kind).operations().total()).step_by(sample_or_exhaustive(3, 1))
        {
            let mut site = SinkTestEnvironment::new(operation);
            let log = FakeLog::new(TWO_BATCHES);
            site.disk(kind).cut_power_at_operation(operation);
            let tasks = start(&site, &log, kind);
            tokio::time::sleep(Duration::from_secs(10)).await;
            end(tasks).await;
            let disk = site.disk(kind);
            disk.cut_power();
            *disk = disk.restart();
            let tasks = start(&site, &log, kind);
            site.gets(kind, TWO_BATCHES, Duration::from_secs(60)).await;
            end(tasks).await;
        }
    }
}
