//! The state machine alone, fed with entries.

use std::path::Path;
use std::sync::Arc;

use mintmark_identity::entropy::SeededEntropy;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::testing::disk::{DiskFaults, Latency, SimDisk};
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};

use super::state::{Names, add};
use crate::batch::LogBatch;
use crate::state_digests::StateDigests;
use crate::state_machine::{StateMachine, StateMachineError};
use crate::store::checkpoint::CheckpointStore;
use crate::store::leaves::LeafStore;
use crate::type_config::{Entry, LogId};
use crate::waiters::CommandWaiters;

const TERM: u64 = 4;
const DIGEST_EVERY: u64 = 10;

async fn machine(disk: &SimDisk, command_waiters: &CommandWaiters) -> StateMachine<Names> {
    let disk = Arc::new(disk.clone());
    let checkpoints = CheckpointStore::open(disk.clone(), Path::new("/state.redb")).unwrap();
    let leaves = LeafStore::open(disk, Path::new("/leaves.redb")).unwrap();
    let marks = StateDigests::new(1, DIGEST_EVERY);
    StateMachine::open(checkpoints, leaves, command_waiters.clone(), marks)
        .await
        .unwrap()
}

fn waiters() -> CommandWaiters {
    CommandWaiters::new(&SeededEntropy::new(1))
}

fn command(name: &str, term: u64) -> pb::Command {
    pb::Command {
        version: 1,
        term,
        body: Some(add(name)),
        ..Default::default()
    }
}

fn entry(index: u64, commands: Vec<pb::Command>) -> Entry {
    let (batch, _stage) = LogBatch::for_proposal(&pb::CommandBatch { commands });
    Entry {
        log_id: LogId {
            leader_id: openraft::LeaderId::new(TERM, 1),
            index,
        },
        payload: EntryPayload::Normal(batch),
    }
}

#[tokio::test]
async fn a_command_for_another_term_is_void() {
    let waiters = waiters();
    let mut machine = machine(&SimDisk::new(1), &waiters).await;
    let waiting = waiters.register();
    let void = pb::Command {
        ticket: waiting.command_id().to_vec(),
        ..command("void", TERM - 1)
    };
    let commands = vec![
        command("a", TERM),
        void,
        command("b", TERM),
        command("c", 0),
    ];
    let results = machine.apply([entry(1, commands)]).await.unwrap();
    let applied: Vec<bool> = results[0].0.iter().map(Option::is_some).collect();
    assert_eq!(applied, [true, false, true, true]);
    assert_eq!(machine.read(|state| state.names.clone()), ["a", "b", "c"]);
    assert_eq!(machine.read(|state| state.index), 3, "it has no number");
    let mut waiting = waiting;
    assert!(
        waiting.try_result().is_none(),
        "nobody is told that it happened"
    );
}

#[tokio::test]
async fn a_command_of_a_newer_server_stops_the_machine() {
    let mut machine = machine(&SimDisk::new(1), &waiters()).await;
    let newer = pb::Command {
        version: 2,
        ..command("newer", TERM)
    };
    let outcome = machine
        .apply([entry(1, vec![command("a", TERM), newer])])
        .await;
    assert!(outcome.is_err());
    let fault = machine.fault().unwrap();
    assert!(
        matches!(&*fault, StateMachineError::WrittenByNewerServer(id) if id.index == 1),
        "{fault}"
    );
    let snapshot = machine.build_snapshot().await;
    assert!(snapshot.is_err(), "what was applied in part is not saved");
}

#[tokio::test]
async fn a_ticket_is_answered_once_and_only_by_its_own_run() {
    let waiters = waiters();
    let mut waiting = waiters.register();
    let mut machine = machine(&SimDisk::new(1), &waiters).await;
    let mine = pb::Command {
        ticket: waiting.command_id().to_vec(),
        ..command("mine", TERM)
    };
    let of_an_earlier_run = pb::Command {
        ticket: vec![0; 16],
        ..command("earlier", TERM)
    };
    let commands = vec![of_an_earlier_run, mine.clone(), mine];
    machine.apply([entry(1, commands)]).await.unwrap();
    let applied = waiting.try_result().unwrap();
    assert_eq!(applied.result.detail, "mine");
    assert_eq!(applied.position.index, 2);
}

#[tokio::test]
async fn a_snapshot_that_is_late_does_not_replace_a_newer_one() {
    let disk = SimDisk::new(1);
    let mut ahead = machine(&SimDisk::new(1), &waiters()).await;
    for (index, name) in (1..).zip(["a", "b", "c"]) {
        ahead
            .apply([entry(index, vec![command(name, TERM)])])
            .await
            .unwrap();
    }
    let newer = ahead.build_snapshot().await.unwrap();

    let mut behind = machine(&disk, &waiters()).await;
    behind
        .apply([entry(1, vec![command("a", TERM)])])
        .await
        .unwrap();
    let old = behind.build_snapshot().await.unwrap();
    behind
        .install_snapshot(&newer.meta, newer.snapshot)
        .await
        .unwrap();
    assert_eq!(behind.read(|state| state.names.clone()), ["a", "b", "c"]);
    // As if its builder had been slow.
    behind
        .save_checkpoint(&old.meta, old.snapshot.0)
        .await
        .unwrap();
    drop(behind);

    let mut reopened = machine(&disk, &waiters()).await;
    assert_eq!(reopened.read(|state| state.names.clone()), ["a", "b", "c"]);
    assert_eq!(reopened.leaves().first_missing_range(), Some((1, 3)));
    let current = reopened.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(current.meta, newer.meta);
}

#[tokio::test]
async fn overlapping_readers_do_not_starve_apply() {
    let mut machine = machine(&SimDisk::new(1), &waiters()).await;
    let (started, has_started) = std::sync::mpsc::channel();
    let readers: Vec<_> = (0..4)
        .map(|_| {
            let (machine, started) = (machine.clone(), started.clone());
            // Each reader re-enters at once, so the lock is never free. It gives up after about a minute.
            std::thread::spawn(move || {
                (0..12_000).any(|_| {
                    machine.read(|state| {
                        let _ = started.send(());
                        std::thread::sleep(std::time::Duration::from_millis(5));
                        !state.names.is_empty()
                    })
                })
            })
        })
        .collect();
    assert_eq!(has_started.iter().take(8).count(), 8);
    let entries = [entry(0, vec![command("applied", TERM)])];
    machine.apply(entries).await.unwrap();
    for reader in readers {
        assert!(reader.join().unwrap(), "a reader never saw the entry");
    }
}

#[tokio::test(start_paused = true)]
async fn the_tree_to_verify_has_no_leaves_that_are_still_being_stored() {
    let disk = SimDisk::new(1);
    let delay = std::time::Duration::from_millis(10);
    disk.set_faults(DiskFaults {
        latency: Some(Latency {
            min: delay,
            max: delay,
        }),
        ..DiskFaults::default()
    });
    let mut machine = machine(&disk, &waiters()).await;
    // As after a restart, the first leaf is on disk, so applying it waits for a read.
    machine
        .leaves()
        .append(0, vec![b"a".to_vec()])
        .await
        .unwrap();
    machine.leaves().flush().await.unwrap();
    let reader = machine.clone();
    let reading = async {
        assert_eq!(reader.leaves().size(), 1, "the entry is half applied");
        let (size, _) = reader.stored_audit_tree().await;
        assert_eq!((size, reader.leaves().size()), (2, 2));
    };
    let applying = machine.apply([entry(1, vec![command("a", TERM), command("b", TERM)])]);
    futures_util::future::join(applying, reading)
        .await
        .0
        .unwrap();
}
