//! The audit archive of a run, and the client that gives the servers events to release.
//!
//! Oracles read the stored objects directly, without the product's archive code and regardless of outages.

pub mod bucket;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{Consensus, RaftRole};
use mintmark_proto::mintmark::cluster::v1::ChangeSettingsRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::entry::BatchDeleteEntryRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_state::State;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use self::bucket::{BUCKET_MACHINE, BUCKET_PORT, CA_FILE};
use super::disk::SimDisk;
use super::operator::ANSWER_WAIT_MAX;
use super::server::FIRST_SERVER;
use super::world::{SharedWorld, WorldState};

pub const BUCKET_URL: &str = "s3://audit/logs";
pub const ARCHIVE_DIRECTORY: &str = "/archive";
/// How long servers keep events.
pub const WINDOW: Duration = Duration::from_secs(6);
/// The number of events in a full entry bundle.
pub const BUNDLE_WIDTH: usize = 256;

const LOAD_INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_PER_REQUEST: usize = 50;

/// Contents by path.
pub type Objects = BTreeMap<String, Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveKind {
    Bucket,
    /// A bucket that refuses to replace any object.
    WriteOnceBucket,
    /// A directory on the disk of the only server, so that a power cut affects both.
    Directory,
}

impl ArchiveKind {
    pub fn configure(self, config: &mut Value) {
        let mut table = match self {
            Self::Directory => json!({ "url": format!("file://{ARCHIVE_DIRECTORY}") }),
            Self::Bucket | Self::WriteOnceBucket => json!({
                "url": BUCKET_URL,
                "endpoint": format!("https://{BUCKET_MACHINE}:{BUCKET_PORT}"),
                "region": "us-east-1",
                "ca_file": CA_FILE,
            }),
        };
        table["interval"] = "2s".into();
        config["audit"]["archive"] = table;
    }
}

/// How an archive fails. A directory can only be down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFault {
    Down,
    Slow(Duration),
    /// Reads succeed, and writes fail.
    Full,
    /// Writes are acknowledged, but not stored.
    DropsWrites,
    /// An object is missing until the fault ends, unless a server writes it again.
    Lost(Victim),
    /// Likewise, with a flipped bit.
    Altered(Victim),
}

/// The entry bundle that a fault damages. It is never one whose release may be under way, because no server can detect
/// damage between its last read and the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The newest one that the servers have released.
    Released,
    /// One that is still well within the window.
    Recent,
}

/// Returns the objects that would survive a power cut.
pub fn durable_objects(world: &WorldState) -> Objects {
    if let Some(bucket) = &world.bucket {
        return bucket.objects();
    }
    let synced = SimDisk::new(0);
    synced.set_image(&world.machines[FIRST_SERVER].disk().image());
    let files = synced.files().into_iter();
    files
        .filter(|(path, _)| path.starts_with(ARCHIVE_DIRECTORY))
        .map(|(path, content)| (path.display().to_string(), content))
        .collect()
}

/// Finds a full tile at the level `0` or `entries`. A run has one log, with fewer than 1,000 tiles.
pub fn find_tile<'o>(
    objects: &'o Objects,
    level: &str,
    index: usize,
) -> Option<(&'o String, &'o Vec<u8>)> {
    let suffix = format!("/tile/{level}/{index:03}");
    objects.iter().find(|(path, _)| path.ends_with(&suffix))
}

/// Splits an entry bundle as C2SP tlog-tiles specifies.
pub fn split_bundle(mut bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut events = Vec::new();
    while !bytes.is_empty() {
        let (length, rest) = bytes.split_first_chunk()?;
        let (event, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        events.push(event);
        bytes = rest;
    }
    Some(events)
}

/// Returns the indexes of the events of `log` that a server reads from its own store.
pub async fn local_events(server: &Consensus, log: &[Vec<u8>]) -> BTreeSet<u64> {
    let mut indexes = BTreeSet::new();
    for (first, expected) in (0_u64..)
        .step_by(BUNDLE_WIDTH)
        .zip(log.chunks(BUNDLE_WIDTH))
    {
        let range = first..first + expected.len() as u64;
        let stored = server.read_leaves(range.clone(), usize::MAX).await;
        if stored.is_ok_and(|stored| stored == expected) {
            indexes.extend(range);
        }
    }
    indexes
}

/// While this server leads, sets the window and then adds events.
pub async fn generate_events(world: &SharedWorld, name: &str, server: Consensus, socket: PathBuf) {
    let sockets = Arc::new(world.machine(name).sockets());
    let admin = create_channel(sockets, DialTarget::Unix(socket), ChannelOptions::default());
    let mut cluster = ClusterClient::new(admin.clone());
    let has_window = |state: &State| {
        state
            .settings()
            .is_some_and(|all| all.keep_local_seconds > 0)
    };
    loop {
        sleep(LOAD_INTERVAL).await;
        if server.role() != RaftRole::Leader {
            continue;
        }
        // Requests may fail under faults. The driver checks that events are released all the same.
        if !server.read(has_window) {
            let request = ChangeSettingsRequest {
                keep_local_seconds: Some(WINDOW.as_secs()),
                ..ChangeSettingsRequest::default()
            };
            let _ = timeout(ANSWER_WAIT_MAX, cluster.change_settings(request)).await;
        }
        let _ = timeout(ANSWER_WAIT_MAX, add_events(&admin, EVENTS_PER_REQUEST)).await;
    }
}

/// Refused deletions cost far less CPU time than SVIDs.
pub async fn add_events(admin: &Channel, count: usize) -> Result<(), Status> {
    let ids = (0..count).map(|n| format!("absent-{n}")).collect();
    EntryClient::new(admin.clone())
        .batch_delete_entry(BatchDeleteEntryRequest { ids })
        .await
        .map(drop)
}
