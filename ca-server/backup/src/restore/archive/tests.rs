#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_archive::ArchivePart;
use mintmark_archive::layout::{LogDescription, checkpoint_path};
use mintmark_archive::testing::MemoryStore;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{BanAgent, EvictAgent};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::erased::erase_leaf_content;
use mintmark_state::testing::*;
use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::tile::encode_bundle;

use super::*;

const AGENTS: &str = "/spire/agent/test/";

fn ban(cluster: &mut TestCluster, name: &str) {
    cluster.sleep(1_000);
    let agent_id = spiffe_id_text(AGENTS) + name;
    cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
}

fn grow(cluster: &mut TestCluster, size: u64) {
    while cluster.state.audit_size() < size {
        let intent = cluster.server_intent(1);
        cluster.issue(intent);
    }
}

/// Returns a backup in the second bundle, and its cluster after a ban at index 600.
fn history() -> (TestCluster, TestCluster) {
    let mut backup = TestCluster::with_governance();
    for name in ["b", "early"] {
        backup.join(&format!("{AGENTS}{name}"), &["node:b"]);
    }
    grow(&mut backup, 300);
    ban(&mut backup, "early");
    let mut now = backup.clone();
    grow(&mut now, 600);
    ban(&mut now, "a");
    grow(&mut now, 800);
    (backup, now)
}

/// Returns a checkpoint and its verifier key. The first epoch's seed is 7.
fn sign(state: &State, seed: u8) -> (String, String) {
    let tree = Checkpoint {
        origin: state.log_key().unwrap().origin.clone(),
        size: state.audit_size(),
        root: state.audit_root(),
    };
    let signer = NoteSigner::from_seed(&tree.origin, &[seed; 32]).unwrap();
    (
        signer.sign(&tree.to_text()).unwrap().to_string(),
        signer.verifier().to_string(),
    )
}

fn upload(store: &MemoryStore, cluster: &TestCluster, seed: u8) {
    let (state, log) = (&cluster.state, cluster.state.audit_log_name());
    let (note, vkey) = sign(state, seed);
    let description = LogDescription {
        origin: state.log_key().unwrap().origin.clone(),
        vkey,
        follows: BTreeMap::new(),
        parts: vec![ArchivePart {
            log: log.to_owned(),
            first: 0,
        }],
    };
    store.put(&format!("{log}/{DESCRIPTION}"), description.to_string());
    store.put(&checkpoint_path(log, state.audit_size()), note);
    store.put_tiles(
        log,
        &Vec::from_iter(cluster.leaves.iter().cloned().map(Into::into)),
    );
}

fn archive(cluster: &TestCluster) -> Arc<MemoryStore> {
    let store = Arc::<MemoryStore>::default();
    upload(&store, cluster, 7);
    store
}

async fn read(store: &Arc<MemoryStore>, backup: &TestCluster) -> Result<LostPeriod> {
    let store: Arc<dyn ObjectStore> = store.clone();
    Ok(read_archive(
        &store,
        &backup.state,
        LogChoice::default(),
        backup.timestamp(),
    )
    .await?
    .period)
}

async fn assert_refused(store: &Arc<MemoryStore>, backup: &TestCluster, reason: &str) {
    let error = describe_with_causes(&read(store, backup).await.unwrap_err());
    assert!(error.contains(reason), "{error}");
}

fn denials(period: &LostPeriod) -> Vec<String> {
    let all = period.denials(|_, _| true).unwrap().into_iter();
    all.map(|one| one.action + &one.subject.replace(&spiffe_id_text(AGENTS), " "))
        .collect()
}

#[tokio::test]
async fn only_events_after_the_backup_are_read() {
    let (backup, now) = history();
    let store = archive(&now);
    store
        .remove(&format!("{}/tile/entries/000", now.state.audit_log_name()))
        .unwrap();
    let period = read(&store, &backup).await.unwrap();
    assert_eq!(denials(&period), ["agent.ban a"]);
    assert_eq!(period.until, Some(now.timestamp()));
    assert!(period.overlaps_known_log);
    assert!(denials(&read(&store, &now).await.unwrap()).is_empty());
}

#[tokio::test]
async fn an_altered_missing_or_erased_event_is_refused() {
    let (backup, now) = history();
    let store = archive(&now);
    let path = format!("{}/tile/entries/002", now.state.audit_log_name());
    store.alter(&path);
    assert_refused(&store, &backup, "002 in the audit archive does not match").await;
    store.remove(&path);
    assert_refused(&store, &backup, "002 is missing").await;
    let mut leaves = now.leaves;
    leaves[599] = erase_leaf_content(&leaves[599]).unwrap();
    store.put(
        &(path + ".erased"),
        encode_bundle(&leaves[512..768]).unwrap(),
    );
    assert_refused(&store, &backup, "only the hash of event 599").await;
}

#[tokio::test]
async fn an_empty_older_or_foreign_archive_is_refused() {
    let (backup, now) = history();
    assert_refused(&archive(&backup), &now, "already has 800 events").await;
    let store = Arc::<MemoryStore>::default();
    assert_refused(&store, &backup, "does not contain the log").await;
    upload(&store, &now, 9);
    assert_refused(&store, &backup, "is not signed by").await;
}

#[tokio::test]
async fn a_survivor_with_events_of_its_own_gets_the_denials_after_the_fork() {
    let (mut survivor, now) = history();
    let store = archive(&now);
    ban(&mut survivor, "b");
    for size in [310, 900] {
        grow(&mut survivor, size);
        assert_eq!(
            denials(&read(&store, &survivor).await.unwrap()),
            ["agent.ban a"]
        );
    }
    let mut other = TestCluster::uninitialized();
    other.sleep(1);
    other.accept(local_actor(), Body::InitializeCluster(initialize()));
    assert_refused(&store, &other, "different histories").await;
}

#[tokio::test]
async fn the_log_of_an_earlier_restore_adds_denials_and_lifts_none() {
    let (backup, now) = history();
    let mut restored = backup.clone();
    restored.now = now.now;
    ban(&mut restored, "a");
    restored.accept(local_actor(), Body::BeginEpoch(next_epoch(&restored.state)));
    let agent_id = spiffe_id_text(AGENTS) + "a";
    restored.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
    ban(&mut restored, "b");
    let store = archive(&now);
    upload(&store, &restored, 8);

    let period = read(&store, &backup).await.unwrap();
    assert_eq!(denials(&period), ["agent.ban a", "agent.ban b"]);
    assert_eq!(
        (period.last_epoch, period.until),
        (2, Some(restored.timestamp()))
    );
    // This state is longer than the later log, which forked before it.
    let period = read(&store, &now).await.unwrap();
    assert_eq!(denials(&period).last().unwrap(), "agent.ban b");
    assert!(denials(&read(&store, &restored).await.unwrap()).is_empty());

    // A lifecycle rule deletes the oldest objects.
    for log in [now.state.audit_log_name(), "2-0a0b0c0d"] {
        for path in ["log", "tile/entries/000", "tile/0/000"] {
            store.remove(&format!("{log}/{path}")).unwrap();
        }
    }
    assert_eq!(
        denials(&read(&store, &backup).await.unwrap()),
        ["agent.ban a", "agent.ban b"]
    );

    store.remove("2-0a0b0c0d/tile/1/000.p/1").unwrap();
    assert_refused(&store, &backup, "cannot read the log 2-0a0b0c0d").await;
}

#[tokio::test]
async fn a_log_that_ran_beside_the_backups_needs_a_choice() {
    let (backup, now) = history();
    let mut drill = backup.clone();
    drill.accept(local_actor(), Body::BeginEpoch(next_epoch(&drill.state)));
    ban(&mut drill, "b");
    let store = archive(&now);
    upload(&store, &drill, 8);
    assert_refused(&store, &backup, "from a drill").await;
    let (shared, log): (Arc<dyn ObjectStore>, _) = (store.clone(), ["2-0a0b0c0d".to_owned()]);
    for (included, excluded, count) in [(&log[..], &[][..], 2), (&[], &log, 1)] {
        let read = read_archive(
            &shared,
            &backup.state,
            LogChoice { included, excluded },
            now.timestamp(),
        )
        .await;
        assert_eq!(denials(&read.unwrap().period).len(), count);
    }
    // Recorded sizes take precedence over the clocks.
    let mut description = LogDescription::parse(&store.remove("2-0a0b0c0d/log").unwrap()).unwrap();
    for size in [799, 800] {
        description
            .follows
            .insert(now.state.audit_log_name().to_owned(), size);
        store.put("2-0a0b0c0d/log", description.to_string());
        assert_eq!(read(&store, &backup).await.is_ok(), size == 800);
    }
}

#[tokio::test]
async fn a_replica_without_the_newest_bundle_is_read_up_to_the_previous_checkpoint() {
    let (backup, mut now) = history();
    let store = archive(&now);
    grow(&mut now, 810);
    upload(&store, &now, 7);
    store
        .remove(&format!(
            "{}/tile/entries/003.p/42",
            now.state.audit_log_name()
        ))
        .unwrap();
    let store: Arc<dyn ObjectStore> = store;
    let read = read_archive(
        &store,
        &backup.state,
        LogChoice::default(),
        backup.timestamp(),
    )
    .await
    .unwrap();
    assert_eq!(denials(&read.period), ["agent.ban a"]);
    assert!(read.warnings.concat().contains("from event 800"));
}

#[tokio::test]
async fn a_future_dated_backup_gets_the_denials_after_the_time_was_reset() {
    let mut backup = TestCluster::with_governance();
    backup.sleep(HOUR);
    backup.join(&format!("{AGENTS}b"), &[]);
    let (store, mut reset) = (archive(&backup), backup.clone());
    reset.sleep(-HOUR);
    let mut epoch = next_epoch(&reset.state);
    epoch.only_server = Some(server(reset.state.first_server_id(epoch.epoch), "one"));
    epoch.reset_time_ms = Some(reset.now);
    reset.accept(local_actor(), Body::BeginEpoch(epoch));
    ban(&mut reset, "a");
    upload(&store, &reset, 8);
    // `upload` does not record which log this one follows.
    let choice = LogChoice {
        included: &[reset.state.audit_log_name().to_owned()],
        ..LogChoice::default()
    };
    let store: Arc<dyn ObjectStore> = store;
    let period = read_archive(&store, &backup.state, choice, reset.timestamp())
        .await
        .unwrap()
        .period;
    assert_eq!(denials(&period), ["agent.ban a"]);
}

#[tokio::test]
async fn a_future_dated_backup_gets_the_denials_of_a_log_that_forked_before_it() {
    let mut restored = TestCluster::with_governance();
    restored.join(&format!("{AGENTS}early"), &[]);
    ban(&mut restored, "early");
    let mut backup = restored.clone();
    backup.sleep(HOUR);
    backup.join(&format!("{AGENTS}b"), &[]);
    restored.accept(local_actor(), Body::BeginEpoch(next_epoch(&restored.state)));
    ban(&mut restored, "a");
    let store = archive(&backup);
    upload(&store, &restored, 8);
    let mut description = LogDescription::parse(&store.remove("2-0a0b0c0d/log").unwrap()).unwrap();
    let state = &backup.state;
    description
        .follows
        .insert(state.audit_log_name().to_owned(), state.audit_size());
    store.put("2-0a0b0c0d/log", description.to_string());
    let store: Arc<dyn ObjectStore> = store;
    for now in [restored.timestamp(), backup.timestamp()] {
        let read = read_archive(&store, state, LogChoice::default(), now).await;
        assert_eq!(denials(&read.unwrap().period), ["agent.ban a"]);
    }
}
