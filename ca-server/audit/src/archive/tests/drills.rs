//! A restored cluster and its original, with the same archive.

use mintmark_archive::layout::checkpoint_path;

use super::site::Site;

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_does_not_write_after_the_original_has_continued() {
    for (quiet_rounds, has_written) in [(1, false), (4, true)] {
        let mut site = Site::released_in_newest_format().await;
        let store = site.store.clone();
        let log = site.restore().await;
        site.run(quiet_rounds).await;
        store.put(&checkpoint_path("1", 9_000), "");
        if has_written {
            site.restart_job(Some(&store));
        }
        let before = store.paths();
        assert_eq!(before.concat().contains(&log), has_written);
        site.fill_tile().await;
        let health = site.run(4).await;
        assert_eq!((&health.withheld_log, health.released), (&log, 256));
        assert_eq!(store.paths(), before);

        site.set(|settings| settings.archive_writer = log).await;
        assert_eq!(site.assert_settles(&store).await.withheld_log, "");
    }
}

#[tokio::test(start_paused = true)]
async fn the_original_reports_a_later_log_and_continues() {
    let mut site = Site::released_in_newest_format().await;
    let leaves = site.audit.leaves.read(256, 257, 1).await.unwrap();
    site.store.put_tiles("2-ab", &leaves);
    site.store.put(&checkpoint_path("2-ab", 1), "");
    site.run(5).await;
    site.fill_tile().await;
    let health = site.run(3).await;
    assert_eq!((&*health.foreign_log, health.released), ("2-ab", 512));
}

#[tokio::test(start_paused = true)]
async fn a_read_only_server_writes_nothing() {
    let mut site = Site::start().await;
    site.make_read_only();
    assert!(site.run(2).await.problem.contains("read_only"));
    assert!(site.store.paths().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_restored_cluster_deletes_nothing_while_the_original_may_only_be_quiet() {
    let mut site = Site::released_in_newest_format().await;
    let before = site.store.paths();
    let log = site.restore().await;
    site.set(|settings| settings.keep_archive_seconds = 2).await;
    let health = site.run(8).await;
    assert_eq!(health.dropped, 256);
    assert!(health.deletion_problem.contains(&log), "{health:?}");
    let after = site.store.paths();
    assert!(before.iter().all(|path| after.contains(path)));

    site.set(|settings| settings.archive_writer = log).await;
    assert_eq!(site.run(3).await.deletion_problem, "");
    assert!(!site.store.paths().contains(&super::BUNDLE.to_owned()));
}
