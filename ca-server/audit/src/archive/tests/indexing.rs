//! The job's maintenance of the search index.

use std::path::Path;

use futures_util::TryStreamExt as _;
use mintmark_proto::mintmark::audit::v1::SearchRequest;
use mintmark_proto::mintmark::raft::v1::RaiseFormat;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_records::format::FORMAT_ARCHIVE_INDEX;
use mintmark_runtime::testing::disk::SimDisk;

use super::*;
use crate::committed::CommittedLog;
use crate::search::SearchIndex;

#[tokio::test(start_paused = true)]
async fn an_older_archive_is_indexed_after_the_upgrade_and_a_damaged_index_is_rebuilt() {
    let mut site = Site::released().await;
    let store = site.store.clone();
    store.set_write_once(true);
    let log = CommittedLog::new(site.server.consensus.clone());
    let log = Arc::new(log.with_archive(site.audit.archive.clone()));
    let opened = SearchIndex::open_in(Arc::new(SimDisk::new(1)), log.clone(), Path::new("/"), 256);
    let (search, updater) = opened.await.unwrap();
    let tasks = &site.server.tasks;
    tasks.spawn("search", updater.run(tasks.cancellation_token()));
    (site.audit.leaves, site.audit.search) = (log, search.clone());
    site.restart_job(Some(&store));
    let roots = |site: &Site| site.audit.leaves.storage().0.index;
    site.assert_settles(&store).await;
    assert_eq!(roots(&site), []);

    let format = FORMAT_ARCHIVE_INDEX;
    site.server
        .apply(Body::RaiseFormat(RaiseFormat { format }))
        .await;
    site.assert_settles(&store).await;
    let damaged = roots(&site).remove(0);
    store.alter(&format!("{}/00", damaged.directory));
    let query = SearchRequest {
        actor: "local".to_owned(),
        ..SearchRequest::default()
    };
    let found: Vec<_> = search
        .find(query.into(), false)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(found[0].leaf.index, 0);
    site.assert_settles(&store).await;
    let rebuilt = roots(&site).remove(0);
    assert_eq!(rebuilt.sha256, damaged.sha256);
    assert_ne!(rebuilt.directory, damaged.directory);
}
