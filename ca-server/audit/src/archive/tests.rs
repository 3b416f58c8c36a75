//! The job against a faulty store.
#![allow(clippy::unwrap_used, reason = "tests")]

mod drills;
mod expiry;
mod indexing;
mod site;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mintmark_archive::ArchiveError;
use mintmark_archive::layout::checkpoint_path;
use mintmark_archive::testing::MemoryStore;
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::erased::erase_leaf_content;
use mintmark_state::testing::LOG_ORIGIN;
use mintmark_tlog::Checkpoint;

use self::site::Site;

const BUNDLE: &str = "1/tile/entries/000";

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_an_interrupted_round_in_a_write_once_store() {
    let mut site = Site::start().await;
    let store = site.store.clone();
    store.set_write_once(true);
    for requests in 0..30 {
        store.fail_after(requests);
        site.restart_job(Some(&store));
        let archived = site.run(1).await.archived;
        assert!(archived == 0 || store.paths().contains(&checkpoint_path("1", archived)));
    }
    store.set_down(false);
    assert_eq!(site.assert_settles(&store).await.released, 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_job_wakes_only_for_new_events_failed_reads_and_the_window() {
    let mut site = Site::start().await;
    site.run(3).await;
    let mut job = Box::pin(site.new_job().run());
    let mut polls_within = async |seconds| {
        let mut polls = 0_u32;
        let counted = std::future::poll_fn(|context| {
            polls += 1;
            job.as_mut().poll(context)
        });
        let _ = tokio::time::timeout(Duration::from_secs(seconds), counted).await;
        polls
    };
    polls_within(5).await;
    assert_eq!(polls_within(30).await, 2, "the timeout's start and end");

    site.store.remove(BUNDLE);
    let path = BUNDLE.to_owned();
    site.audit.archive.report(&ArchiveError::Missing { path });
    polls_within(3).await;
    assert!(site.store.paths().contains(&BUNDLE.to_owned()));

    site.set(|settings| settings.keep_local_seconds = 60).await;
    site.sign_checkpoint().await;
    polls_within(5).await;
    let health = site.run(0).await;
    assert_eq!((health.archived, health.released), (health.size, 0));
    polls_within(30).await;
    assert_eq!(site.run(0).await.released, 256);
}

#[tokio::test(start_paused = true)]
async fn release_waits_for_the_window_and_for_sinks() {
    let mut site = Site::start().await;
    site.run(1).await;
    site.set(|settings| settings.keep_local_seconds = 6).await;
    let health = site.run(3).await;
    assert_eq!((health.released, &*health.release_blocked_by), (0, ""));
    let sink = Arc::new(AtomicU64::new(255));
    site.audit.delivery_progress.track(&sink);
    assert!(site.run(4).await.release_blocked_by.contains("sink"));
    sink.store(256, Ordering::Relaxed);
    let health = site.run(1).await;
    assert_eq!((health.released, &*health.release_blocked_by), (256, ""));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_released_while_the_store_is_down_full_or_loses_writes() {
    let mut site = Site::released().await;
    let store = site.store.clone();
    site.fill_tile().await;
    for fault in [
        MemoryStore::set_down,
        MemoryStore::set_full,
        MemoryStore::set_loses_writes,
    ] {
        fault(&store, true);
        let health = site.run(5).await;
        assert!(
            !health.problem.is_empty() && health.archived < 512,
            "{health:?}"
        );
        assert_eq!(health.released, 256);
        fault(&store, false);
    }
    assert_eq!(site.assert_settles(&store).await.released, 512);
}

#[tokio::test(start_paused = true)]
async fn damage_to_local_events_is_repaired_before_their_release() {
    let mut site = Site::start().await;
    // More tiles than the random sample covers. The larger log needs two batches and has a full tile on level 1.
    let tiles: u64 = sample_or_exhaustive(6, 258);
    for _ in 1..tiles {
        site.fill_tile().await;
    }
    let store = site.store.clone();
    site.run(3).await;
    store.remove("1/tile/1/000");
    for index in 0..tiles {
        store.alter(&format!("1/tile/entries/{index:03}"));
        store.remove(&format!("1/tile/0/{index:03}"));
    }
    site.set(|settings| settings.keep_local_seconds = 1).await;
    assert_eq!(site.assert_settles(&store).await.released, tiles * 256);
}

#[tokio::test(start_paused = true)]
async fn an_altered_object_that_cannot_be_replaced_keeps_its_events_local() {
    let mut site = Site::start().await;
    site.run(1).await;
    site.store.set_write_once(true);
    site.store.alter(BUNDLE);
    site.set(|settings| settings.keep_local_seconds = 1).await;
    let health = site.run(3).await;
    assert_eq!(
        (health.released, health.damaged),
        (0, vec![BUNDLE.to_owned()])
    );
    site.store.alter(BUNDLE);
    assert_eq!(site.run(1).await.released, 256);
}

#[tokio::test(start_paused = true)]
async fn a_lost_object_blocks_release_until_the_operator_accepts_the_loss() {
    let mut site = Site::released().await;
    site.store.remove(BUNDLE);
    site.fill_tile().await;
    let health = site.run(3).await;
    assert_eq!((health.released, health.archived), (256, health.size));
    assert!(health.release_blocked_by.contains(BUNDLE), "{health:?}");
    site.set(|settings| settings.drop_unarchived = true).await;
    assert_eq!(site.run(1).await.released, 512);
    site.set(|settings| settings.drop_unarchived = false).await;
    site.fill_tile().await;
    let health = site.run(3).await;
    assert_eq!(
        (health.released, health.dropped, health.damaged.len()),
        (768, 0, 0)
    );
    assert_eq!(health.lost, [BUNDLE]);
}

#[tokio::test(start_paused = true)]
async fn checkpoints_continue_when_every_object_is_cold() {
    let mut site = Site::released().await;
    let store = site.store.clone();
    store.paths().iter().for_each(|path| store.freeze(path));
    site.restart_job(Some(&store));
    site.fill_tile().await;
    let health = site.run(3).await;
    assert_eq!((health.archived, &*health.problem), (health.size, ""));
    assert!(health.damaged.contains(&BUNDLE.to_owned()));
    site.set(|settings| settings.drop_unarchived = true).await;
    assert_eq!(site.run(1).await.released, 512);
}

#[tokio::test(start_paused = true)]
async fn an_archive_that_is_down_empty_or_not_configured_never_causes_a_drop() {
    let mut site = Site::released().await;
    let (store, empty) = (site.store.clone(), MemoryStore::default());
    site.set(|settings| settings.drop_unarchived = true).await;
    store.set_down(true);
    site.fill_tile().await;
    for broken in [Some(&store), Some(&empty), None] {
        site.restart_job(broken);
        let health = site.run(12).await;
        assert_eq!((health.dropped, health.released), (0, 256));
        assert!(!health.problem.is_empty() && empty.paths().is_empty());
        assert_eq!(site.follow().await, 0);
    }
    store.set_down(false);
    site.restart_job(Some(&store));
    let health = site.assert_settles(&store).await;
    assert_eq!((health.dropped, health.released), (0, 512));
}

#[tokio::test(start_paused = true)]
async fn an_empty_store_is_an_outage_even_if_nothing_was_released() {
    let (mut site, empty) = (Site::start().await, MemoryStore::default());
    site.run(1).await;
    site.restart_job(Some(&empty));
    assert!(site.run(1).await.problem.contains("mount"));
    assert!(empty.paths().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_archive_that_vanishes_during_a_round_is_an_outage() {
    for requests in 0..sample_or_exhaustive(5, 12) {
        let mut site = Site::start().await;
        let archived = site.run(3).await.archived;
        site.set(|settings| settings.drop_unarchived = true).await;
        site.store.vanish_after(requests);
        let health = site.run(3).await;
        assert!(health.problem.contains("mount"), "{requests}: {health:?}");
        assert_eq!(health.archived, archived);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_does_not_restart_an_idle_archive_that_vanishes() {
    for requests in 0..sample_or_exhaustive(5, 12) {
        let mut site = Site::start().await;
        site.run(3).await;
        site.restart_job(Some(&site.store.clone()));
        site.store.vanish_after(requests);
        site.run(1).await;
        site.set(|settings| settings.drop_unarchived = true).await;
        let health = site.run(3).await;
        assert!(health.problem.contains("mount"), "{requests}: {health:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_archive_allows_drops_and_a_new_archive() {
    let (mut site, empty) = (Site::released().await, MemoryStore::default());
    site.set(|all| (all.keep_local_seconds, all.drop_unarchived) = (0, true))
        .await;
    site.restart_job(Some(&empty));
    assert_eq!(site.run(12).await.dropped, 0);
    site.restart_job(None);
    let health = site.run(1).await;
    assert_eq!((health.dropped, &*health.problem), (256, ""));

    site.set(|settings| settings.keep_local_seconds = 1).await;
    site.fill_tile().await;
    assert_eq!(site.run(3).await.dropped, 512);
    site.restart_job(Some(&empty));
    site.assert_settles(&empty).await;
}

#[tokio::test(start_paused = true)]
async fn the_archive_of_another_cluster_log_or_history_is_left_alone() {
    let mut site = Site::start().await;
    let fork = |size| {
        let text = Checkpoint {
            origin: LOG_ORIGIN.to_owned(),
            size,
            root: [1; 32],
        }
        .to_text();
        (
            checkpoint_path("1", size),
            site.signer.sign(&text).unwrap().to_string(),
            "reverted",
        )
    };
    let cases = [
        (
            "cluster".to_owned(),
            "cluster-id 00\n".to_owned(),
            "another cluster",
        ),
        (
            "1/log".to_owned(),
            format!("origin {LOG_ORIGIN}\nvkey other\npart 1 0\n"),
            "another log",
        ),
        fork(100),
        fork(9_000),
    ];
    for (path, content, expected) in cases {
        let store = MemoryStore::default();
        store.put(&path, content);
        site.restart_job(Some(&store));
        let health = site.run(2).await;
        assert!(
            health.problem.contains(expected) && health.archived == 0,
            "{health:?}"
        );
        assert!(!store.paths().concat().contains("tile"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_continues_in_its_own_directory() {
    let mut site = Site::released().await;
    let (store, before) = (site.store.clone(), site.store.paths());
    site.restore().await;
    site.run(2).await;
    site.fill_tile().await;
    let health = site.assert_settles(&store).await;
    assert_eq!((health.dropped, health.released), (0, 512));
    assert!(
        store
            .paths()
            .iter()
            .all(|path| before.contains(path) || path.starts_with("2-"))
    );
}

#[tokio::test(start_paused = true)]
async fn an_existing_log_is_adopted_after_the_upgrade_and_without_retention() {
    let mut site = Site::before_upgrade().await;
    let store = site.store.clone();
    site.fill_tile().await;
    assert!(site.run(1).await.problem.contains("upgrade"));
    site.upgrade().await;
    site.set(|settings| settings.keep_denials_seconds = 400 * 86_400)
        .await;
    assert!(site.run(1).await.problem.contains("retention"));
    assert_eq!(store.requests(), 0);

    let leaf = site.audit.leaves.read(9, 10, 1).await.unwrap();
    let erased = erase_leaf_content(&leaf[0]).unwrap();
    site.audit
        .leaves
        .replace(vec![(9, erased.into())])
        .await
        .unwrap();
    site.set(|settings| settings.keep_denials_seconds = 0).await;
    site.run(1).await;
    site.set(|settings| settings.keep_local_seconds = 1).await;
    assert_eq!(site.assert_settles(&store).await.released, 256);
    assert!(store.paths().contains(&format!("{BUNDLE}.erased")));
}

#[tokio::test(start_paused = true)]
async fn a_follower_needs_its_events_until_it_sees_the_leaders_objects() {
    let mut site = Site::start().await;
    let archived = site.run(1).await.archived;
    site.restart_job(None);
    assert_eq!(site.follow().await, 0);
    let unshared = MemoryStore::default();
    site.restart_job(Some(&unshared));
    for path in ["cluster", "1/tile/0/000"] {
        assert_eq!(site.follow().await, 0);
        unshared.put(path, site.store.remove(path).unwrap());
    }
    assert_eq!(site.follow().await, archived);
    assert_eq!(unshared.paths().len(), 2, "only the leader writes");
}
