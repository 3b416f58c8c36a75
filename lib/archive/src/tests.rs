//! The stores and the readers, against a temporary directory and a fake S3 server on the in-memory network.
#![allow(clippy::unwrap_used, reason = "tests")]

mod bucket;

use std::sync::Arc;

use bytes::Bytes;
use mintmark_records::erased::lost_leaf_placeholder;
use mintmark_runtime::Host;
use mintmark_tlog::tile::encode_bundle;
use mintmark_tlog::{Checkpoint, leaf_hash};

use crate::layout::{LogDescription, checkpoint_path, tile_path};
use crate::testing::MemoryStore;
use crate::{
    ArchiveConfig, ArchiveError, ArchivePart, ArchiveUrl, ArchivedLog, Created, ObjectStore, open,
};

fn leaves(count: u64) -> Vec<Bytes> {
    (0..count)
        .map(|index| Bytes::from(format!("\x08leaf {index}")))
        .collect()
}

fn describe(parts: &[(&str, u64)]) -> LogDescription {
    LogDescription {
        follows: [("1-a".to_owned(), 7)].into(),
        origin: format!("example.org/audit/{}", parts.last().unwrap().0),
        vkey: "key".to_owned(),
        parts: parts
            .iter()
            .map(|&(log, first)| ArchivePart {
                log: log.to_owned(),
                first,
            })
            .collect(),
    }
}

async fn archive(leaves: &[Bytes]) -> (MemoryStore, ArchivedLog, Checkpoint) {
    let store = MemoryStore::default();
    store.put("1/log", describe(&[("1", 0)]).to_string());
    let log = ArchivedLog::open(Arc::new(store.clone()), None)
        .await
        .unwrap();
    let checkpoint = Checkpoint {
        origin: log.origin().to_owned(),
        size: leaves.len() as u64,
        root: store.put_tiles("1", leaves),
    };
    (store, log, checkpoint)
}

async fn assert_conforms(store: &dyn ObjectStore) {
    assert_eq!(store.get("1/a/b").await, Ok(None));
    assert_eq!(store.list("1", 9).await, Ok(Vec::new()));
    assert_eq!(store.create("1/a/b", "one".into()).await, Ok(Created::New));
    assert_eq!(
        store.create("1/a/b", "two".into()).await,
        Ok(Created::Exists)
    );
    assert_eq!(store.get("1/a/b").await, Ok(Some("one".into())));
    for content in ["old", "new"] {
        store.replace("1/c", content.into()).await.unwrap();
        assert_eq!(store.get("1/c").await, Ok(Some(content.into())));
    }
    store.create("1/d/e/f", "one".into()).await.unwrap();
    assert_eq!(store.list_after("1", "c", 1).await.unwrap(), ["d"]);
    for _ in 0..2 {
        store.delete("1/d/e/f").await.unwrap();
    }
    assert_eq!(store.list("", 9).await.unwrap(), ["1"]);
    assert_eq!(store.list("1", 9).await.unwrap(), ["a", "c"]);
    assert_eq!(store.list("1", 1).await.unwrap(), ["a"]);
}

#[tokio::test]
async fn a_directory_is_private_and_behaves_like_the_fake() {
    assert_conforms(&MemoryStore::default()).await;
    let (host, temporary) = (Host::os(), tempfile::tempdir().unwrap());
    let root = temporary.path().join("archive");
    let store = open(
        &host,
        &ArchiveConfig::from_url(ArchiveUrl::Directory(root.clone())),
    )
    .unwrap();
    assert_conforms(&*store).await;
    for path in ["", "1", "1/a", "1/a/b", "1/c"] {
        assert_eq!(host.disk.mode_if_exposed(&root.join(path)).unwrap(), None);
    }
    assert_eq!(host.disk.list(&root.join("1/a")).unwrap(), ["b"]);
    assert!(store.get("../archive/1/c").await.is_err());
}

#[test]
fn urls_and_descriptions_cannot_leave_the_archive() {
    for text in ["file:///mnt/audit", "s3://logs", "s3://logs/prod/eu"] {
        assert_eq!(
            format!("{text}/")
                .parse::<ArchiveUrl>()
                .unwrap()
                .to_string(),
            text
        );
    }
    for text in [
        "",
        "/mnt",
        "file://mnt",
        "s3://",
        "s3://a//b",
        "s3://a/..",
        "s3://a?b",
        "s3://a:b@c",
    ] {
        assert!(text.parse::<ArchiveUrl>().is_err(), "{text}");
    }
    let text = describe(&[("..", 0), ("2", 256)]).to_string();
    assert_eq!(LogDescription::parse(text.as_bytes()), None);
}

#[test]
fn a_tile_is_in_the_part_that_has_its_last_leaf() {
    let parts = describe(&[("1", 0), ("2", 512), ("3", 512)]).parts;
    for path in [
        "1/tile/entries/001",
        "1/tile/0/001",
        "3/tile/0/002",
        "3/tile/1/000",
        "3/tile/1/000.p/2",
    ] {
        assert_eq!(tile_path(&parts, path[2..].parse().unwrap()), path);
    }
}

#[tokio::test]
async fn a_restored_log_is_read_from_all_of_its_parts() {
    let (host, temporary) = (Host::os(), tempfile::tempdir().unwrap());
    let url = |path| ArchiveUrl::Directory(temporary.path().join(path));
    let store = open(&host, &ArchiveConfig::from_url(url(""))).unwrap();
    for (path, content) in [
        ("9-a/tile/0/000", "early".to_owned()),
        (
            "10-b/log",
            describe(&[("9-a", 0), ("10-b", 256)]).to_string(),
        ),
        ("10-b/checkpoint", "stale".to_owned()),
        ("10-b/checkpoints/0-stray", "stray".to_owned()),
        (checkpoint_path("10-b", 999).as_str(), "older".to_owned()),
        (
            checkpoint_path("10-b", 1000).as_str(),
            "log\n1000".to_owned(),
        ),
    ] {
        store.create(path, content.into()).await.unwrap();
    }
    for path in ["", "10-b"] {
        let log = ArchivedLog::open_url(&host, url(path)).await.unwrap();
        assert_eq!(log.read("tile/0/000").await, Ok(Some("early".into())));
        assert_eq!(log.read("checkpoint").await, Ok(Some("log\n1000".into())));
    }
    store.create("10-c/log", Bytes::new()).await.unwrap();
    let error = ArchivedLog::open(store, None).await.unwrap_err();
    assert!(error.to_string().ends_with("10-b, 10-c"), "{error}");
}

#[tokio::test]
async fn a_read_names_the_object_that_is_altered_or_missing() {
    let leaves = leaves(65_540);
    let (store, log, checkpoint) = archive(&leaves).await;
    let read = async || {
        let tiles = log.verified(&checkpoint).await?;
        assert_eq!(tiles.bundle(1).await?, leaves[256..512]);
        assert_eq!(tiles.hash_tile(0, 2).await?[0], leaf_hash(&leaves[512]));
        assert_eq!(tiles.bundle(256).await?, leaves[65_536..]);
        assert!(tiles.bundle(257).await.is_err() && tiles.hash_tile(200, 0).await.is_err());
        Ok::<_, ArchiveError>(())
    };
    for tile in ["entries/001", "entries/256.p/4", "0/002", "1/000"] {
        let path = format!("1/tile/{tile}");
        let content = store.remove(&path).unwrap();
        assert_eq!(
            read().await,
            Err(ArchiveError::Missing { path: path.clone() })
        );
        store.put(&path, content);
        store.alter(&path);
        assert_eq!(
            read().await,
            Err(ArchiveError::Altered { path: path.clone() })
        );
        store.alter(&path);
        read().await.unwrap();
    }
    let partial = log.read("tile/entries/000.p/3").await.unwrap().unwrap();
    assert_eq!(partial, encode_bundle(&leaves[..3]).unwrap());
}

#[tokio::test]
async fn a_placeholder_is_accepted_only_where_one_was_archived() {
    let mut leaves = leaves(256);
    leaves[7] = lost_leaf_placeholder(7, 1, leaf_hash(&leaves[7])).into();
    let (store, log, checkpoint) = archive(&leaves).await;
    let read = async |end| {
        log.verified(&checkpoint)
            .await?
            .erased_only_before(end)
            .bundle(0)
            .await
    };
    assert_eq!(read(256).await, Ok(leaves));
    assert!(matches!(read(0).await, Err(ArchiveError::Missing { .. })));
    store.put(
        "1/tile/entries/000",
        store.remove("1/tile/entries/000.erased").unwrap(),
    );
    assert!(matches!(read(256).await, Err(ArchiveError::Altered { .. })));
}
