//! The archive's retention period, with and without a lifecycle rule.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::ManualClock;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::prefix::TreePrefix;
use prost::Message as _;

use super::BUNDLE;
use super::site::Site;

#[tokio::test(start_paused = true)]
async fn expired_objects_and_logs_are_deleted_after_their_drop_is_archived() {
    let mut site = Site::released_in_newest_format().await;
    let store = site.store.clone();
    let has = |prefix: &str| store.paths().iter().any(|path| path.starts_with(prefix));
    store.put("1-reports/tile/0/000", "unrelated");
    let nodes = [256, 1024].map(|end| format!("1/index/{end:020}-ab/node"));
    nodes.iter().for_each(|node| store.put(node, ""));
    let log = site.restore().await;
    site.run(8).await;
    assert!(has(&format!("{log}/tile/entries/001.p")));
    site.fill_tile().await;
    site.run(3).await;
    assert!(!has(&format!("{log}/tile/entries/001.p")));

    site.set(|settings| {
        settings.keep_archive_seconds = 10;
        settings.archive_writer.clone_from(&log);
    })
    .await;
    assert_eq!((site.run(1).await.dropped, has(BUNDLE)), (256, true));
    let health = site.run(2).await;
    assert_eq!(
        (health.dropped, has(BUNDLE), has("1/log")),
        (256, false, true)
    );
    assert_eq!(nodes.map(|node| has(&node)), [false, true]);
    site.assert_proves(&store, &health).await;

    let health = site.run(8).await;
    assert_eq!(
        (health.dropped, has("1/"), has("1-reports")),
        (512, false, true)
    );
    assert!(!has(&format!("{log}/tile/entries/001")));
    site.assert_proves(&store, &health).await;
}

#[tokio::test(start_paused = true)]
async fn a_lifecycle_rule_for_every_object_leaves_a_verifiable_archive() {
    for is_write_once in [false, true] {
        let mut site = Site::released_in_newest_format().await;
        let store = site.store.clone();
        store.refuse_deletion();
        store.set_write_once(is_write_once);
        site.set(|settings| settings.keep_archive_seconds = 6).await;
        for second in 0..30 {
            if second == 5 {
                site.fill_tile().await;
            }
            let health = site.run(1).await;
            assert!(
                health.problem.is_empty() && health.damaged.is_empty(),
                "{health:?}"
            );
            // Only renewal keeps the archive complete between two rounds.
            if !is_write_once {
                store.expire(Duration::from_secs(9));
            }
            if health.archived == health.size {
                site.assert_proves(&store, &health).await;
            }
            store.expire(Duration::from_secs(9));
        }
        assert_eq!(site.run(0).await.dropped, 512);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retention_period_resolves_the_damage_from_an_earlier_lifecycle_rule() {
    let mut site = Site::released_in_newest_format().await;
    let store = site.store.clone();
    site.fill_tile().await;
    site.fill_tile().await;
    site.run(12).await;
    site.fill_tile().await;
    site.run(3).await;
    store.expire(Duration::from_secs(10));
    site.restart_job(Some(&store));
    assert_eq!(site.run(1).await.problem, "");
    site.set(|settings| settings.keep_archive_seconds = 10)
        .await;
    let health = site.run(2).await;
    assert_eq!((health.dropped, health.damaged.len()), (768, 0));
    site.assert_proves(&store, &health).await;

    // The cluster is down until every object has expired.
    tokio::time::sleep(Duration::from_secs(12)).await;
    store.expire(Duration::from_secs(10));
    assert!(store.paths().is_empty());
    let health = site.run(3).await;
    assert_eq!((health.dropped, &*health.problem), (1024, ""));
    site.assert_proves(&store, &health).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_skips_gaps_and_drops_at_most_a_day_of_readable_events() {
    const BUNDLE_MS: i64 = 7 * 60 * 60 * 1000;
    let site = Site::start().await;
    site.sign_checkpoint().await;
    let leaf = |index: i64| {
        Leaf {
            time_ms: index / 256 * BUNDLE_MS,
            ..Leaf::default()
        }
        .encode_to_vec()
        .into()
    };
    site.store
        .put_tiles("1", &Vec::from_iter((0..16 * 256).map(leaf)));
    let mut round = site.round();
    let edge = site.store.remove("1/tile/1/000.p/16").unwrap();
    round.released = TreePrefix::from_tiles(16 * 256, &[edge]).unwrap();
    round.storage.released = 15 * 256;
    for gap_end in 1..12_i64 {
        site.store
            .remove(&format!("1/tile/entries/{:03}", gap_end - 1));
        for (cutoff, bundle) in [
            (gap_end, 0),
            (gap_end + 2, gap_end + 1),
            (9_000, gap_end + 3),
        ] {
            let end = round.expired_end(cutoff * BUNDLE_MS).await.unwrap();
            assert_eq!(end, bundle.unsigned_abs() * 256, "{gap_end} {cutoff}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_retries_of_a_failed_upload_do_not_speed_up_expiry() {
    let mut site = Site::released_in_newest_format().await;
    site.run(8).await;
    site.fill_tile().await;
    assert_eq!(site.run(3).await.released, 512);
    site.set(|settings| settings.keep_archive_seconds = 320)
        .await;
    site.store.set_full(true);
    // Steps are 20 s apart, and the second bundle expires 12 s after the first.
    for (pause, dropped) in [(308, 256), (12, 256), (10, 512)] {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        let health = site.run(1).await;
        assert!(health.problem.contains("full"), "{health:?}");
        assert_eq!(health.dropped, dropped);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_objects_are_kept_if_they_turn_out_not_to_have_expired() {
    let mut site = Site::released_in_newest_format().await;
    for (seconds, rounds, is_kept) in [(2, 1, true), (1_000, 3, true), (2, 3, false)] {
        site.set(|settings| settings.keep_archive_seconds = seconds)
            .await;
        assert_eq!(site.run(rounds).await.dropped, 256);
        assert_eq!(site.store.paths().contains(&BUNDLE.to_owned()), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_with_a_numeric_name_is_not_deleted_as_an_expired_log() {
    let mut site = Site::released_in_newest_format().await;
    let copy = ["2027-01/checkpoint", "2027-01/tile/0/000"].map(str::to_owned);
    for path in &copy {
        site.store.put(path, "");
    }
    site.set(|settings| settings.keep_archive_seconds = 2).await;
    site.run(3).await;
    let paths = site.store.paths();
    assert!(!paths.contains(&BUNDLE.to_owned()));
    assert!(copy.iter().all(|path| paths.contains(path)));
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_a_year_ahead_drops_nothing_even_without_the_archive() {
    let site = Site::released_in_newest_format().await;
    site.set(|settings| settings.keep_archive_seconds = 1_000)
        .await;
    let dropped_after = async |days: u64| {
        let mut round = site.round();
        let clock = ManualClock::new(round.host.clock.now());
        clock.advance(Duration::from_hours(days * 24));
        round.host.clock = Arc::new(clock);
        round.expire_events().await.unwrap();
        round.storage.dropped
    };
    assert_eq!(dropped_after(365).await, 0);
    site.store.remove(BUNDLE).unwrap();
    assert_eq!(dropped_after(365).await, 0);
    assert_eq!(dropped_after(30).await, 256);
}
