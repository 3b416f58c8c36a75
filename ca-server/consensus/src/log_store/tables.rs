//! The tables of the log file, and their verification at startup.
//!
//! A log can only be opened if it has an owner, contains no corrupt records, and its entries are contiguous with
//! non-decreasing leader IDs.

use std::collections::BTreeMap;

use mintmark_proto::mintmark::raft::v1 as pb;
use prost::Message;

use super::log_view::{InMemoryLogState, memory_size};
use crate::convert;
use crate::store::StoreError;
use crate::store::database::{
    ChecksummedDatabase, IndexedTable, NamedTable, RecordReader, RecordWriter,
};
use crate::store::record::RecordDamage;
use crate::type_config::{Entry, LogId, NodeId, Vote};

/// Name of the file in errors.
pub const LOG_FILE: &str = "log.redb";

pub const LOG_TABLE: IndexedTable = IndexedTable::new("log");
pub const META_TABLE: NamedTable = NamedTable::new("meta");
pub const PEERS_TABLE: NamedTable = NamedTable::new("peers");

pub const OWNER_KEY: &str = "owner";
pub const VOTE_KEY: &str = "vote";
pub const PURGED_KEY: &str = "purged";
pub const COMMITTED_KEY: &str = "committed";
pub const JOURNAL_KEY: &str = "journal";

/// The cluster and member that a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOwner {
    pub cluster_id: Vec<u8>,
    pub node_id: NodeId,
    /// Generated when the store is created, so it changes if the disk is wiped.
    pub incarnation: [u8; 16],
}

impl LogOwner {
    pub fn encode(&self) -> Vec<u8> {
        pb::StoreOwner {
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id,
            incarnation: self.incarnation.to_vec(),
        }
        .encode_to_vec()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RecordDamage> {
        let owner = pb::StoreOwner::decode(bytes).map_err(|_| RecordDamage::UndecodableContent)?;
        Ok(Self {
            cluster_id: owner.cluster_id,
            node_id: owner.node_id,
            incarnation: owner
                .incarnation
                .try_into()
                .map_err(|_| RecordDamage::UndecodableContent)?,
        })
    }
}

/// Returns the stored owner, or initializes an empty log for `owner`.
pub fn load_owner(
    database: &ChecksummedDatabase,
    owner: &LogOwner,
) -> Result<LogOwner, StoreError> {
    let reading = database.read()?;
    let Some(found) = reading.get_named(META_TABLE, OWNER_KEY)? else {
        if reading.first_and_last_index(LOG_TABLE)?.is_some() {
            return Err(StoreError::Missing {
                file: LOG_FILE,
                record: format!("meta/{OWNER_KEY}"),
            });
        }
        database.write(|writing| writing.put_named(META_TABLE, OWNER_KEY, &owner.encode()))?;
        return Ok(owner.clone());
    };
    LogOwner::decode(&found).map_err(|damage| damaged(&format!("meta/{OWNER_KEY}"), damage))
}

/// Reads and verifies the whole file.
pub fn load_log(database: &ChecksummedDatabase) -> Result<InMemoryLogState, StoreError> {
    let reading = database.read()?;
    let purged = meta(&reading, PURGED_KEY, |mark: pb::CommittedMark| {
        convert::optional_log_id_from_pb(mark.log_id)
    })?
    .flatten();
    let (first_log_ids_by_leader, last) = check(&reading, purged)?;
    let view = InMemoryLogState::from_disk(
        purged,
        first_log_ids_by_leader,
        last,
        meta(&reading, VOTE_KEY, |vote: pb::Vote| {
            convert::vote_from_pb(Some(vote))
        })?,
        meta(&reading, COMMITTED_KEY, |mark: pb::CommittedMark| {
            convert::optional_log_id_from_pb(mark.log_id)
        })?
        .flatten(),
        peers(&reading)?,
    );
    Ok(view)
}

pub fn read_journal_mark(database: &ChecksummedDatabase) -> Result<pb::JournalMark, StoreError> {
    let mark: Option<pb::JournalMark> = meta(&database.read()?, JOURNAL_KEY, Ok)?;
    Ok(mark.unwrap_or_default())
}

pub fn put_journal_record(
    writing: &RecordWriter,
    record: &pb::JournalRecord,
) -> Result<(), StoreError> {
    let entries = record.entries.iter();
    writing.put_all(
        LOG_TABLE,
        entries.map(|(index, bytes)| (*index, &bytes[..])),
    )?;
    for (node, memory) in &record.peers {
        put_peer(writing, *node, memory)?;
    }
    if let Some(committed) = &record.committed {
        writing.put_named(META_TABLE, COMMITTED_KEY, &committed.encode_to_vec())?;
    }
    Ok(())
}

pub fn put_peer(
    writing: &RecordWriter,
    node: NodeId,
    memory: &pb::PeerMemory,
) -> Result<(), StoreError> {
    writing.put_named(PEERS_TABLE, &node.to_string(), &memory.encode_to_vec())
}

/// Reads contiguous entries from a range. Returns at least one, and may slightly exceed `bytes_max`.
pub fn read_entries(
    database: &ChecksummedDatabase,
    start: u64,
    end: u64,
    bytes_max: usize,
) -> Result<Vec<Entry>, StoreError> {
    let mut entries = Vec::new();
    let mut bytes = 0_usize;
    let mut next = start;
    database
        .read()?
        .range(LOG_TABLE, start, end, |index, content| {
            let entry = decode(index, next, &content)?;
            next = next.saturating_add(1);
            bytes = bytes.saturating_add(memory_size(&entry));
            entries.push(entry);
            Ok(bytes < bytes_max)
        })?;
    if next < end && bytes < bytes_max {
        return Err(missing(next));
    }
    Ok(entries)
}

pub fn encode_log_id(log_id: Option<&LogId>) -> Vec<u8> {
    pb::CommittedMark {
        log_id: log_id.map(convert::log_id_to_pb),
    }
    .encode_to_vec()
}

pub fn encode_vote(vote: &Vote) -> Vec<u8> {
    convert::vote_to_pb(vote).encode_to_vec()
}

/// Verifies all entries. Returns the first log ID of each leader, and the last log ID.
fn check(
    reading: &RecordReader,
    purged: Option<LogId>,
) -> Result<(BTreeMap<u64, LogId>, Option<LogId>), StoreError> {
    let first = purged.map_or(0, |purged| purged.index.saturating_add(1));
    let mut next = first;
    let mut first_log_ids_by_leader = BTreeMap::new();
    let mut last = purged;
    if let Some((lowest, _)) = reading.first_and_last_index(LOG_TABLE)?
        && lowest < first
    {
        return Err(damaged(&format!("log/{lowest}"), RecordDamage::Misplaced));
    }
    reading.range(LOG_TABLE, 0, u64::MAX, |index, content| {
        let entry = decode(index, next, &content)?;
        let leader = entry.log_id.leader_id;
        let before = last.map(|last: LogId| last.leader_id);
        if before > Some(leader) {
            return Err(damaged(&format!("log/{index}"), RecordDamage::Misplaced));
        }
        if index == first || before != Some(leader) {
            first_log_ids_by_leader.insert(index, entry.log_id);
        }
        last = Some(entry.log_id);
        next = next.saturating_add(1);
        Ok(true)
    })?;
    Ok((first_log_ids_by_leader, last))
}

fn decode(index: u64, expected: u64, content: &[u8]) -> Result<Entry, StoreError> {
    if index != expected {
        return Err(missing(expected));
    }
    let entry = pb::LogEntry::decode(content)
        .ok()
        .and_then(|entry| convert::entry_from_pb(entry).ok())
        .ok_or_else(|| damaged(&format!("log/{index}"), RecordDamage::UndecodableContent))?;
    if entry.log_id.index != index {
        return Err(damaged(&format!("log/{index}"), RecordDamage::Misplaced));
    }
    Ok(entry)
}

fn meta<M: Message + Default, T>(
    reading: &RecordReader,
    name: &str,
    convert: impl FnOnce(M) -> Result<T, convert::ConvertError>,
) -> Result<Option<T>, StoreError> {
    let Some(content) = reading.get_named(META_TABLE, name)? else {
        return Ok(None);
    };
    let value = M::decode(content.as_slice())
        .ok()
        .and_then(|message| convert(message).ok());
    value
        .map(Some)
        .ok_or_else(|| damaged(&format!("meta/{name}"), RecordDamage::UndecodableContent))
}

fn peers(reading: &RecordReader) -> Result<BTreeMap<NodeId, pb::PeerMemory>, StoreError> {
    reading
        .all_named(PEERS_TABLE)?
        .into_iter()
        .map(|(name, content)| {
            let node = name.parse().ok();
            let memory = pb::PeerMemory::decode(content.as_slice()).ok();
            node.zip(memory)
                .ok_or_else(|| damaged(&format!("peers/{name}"), RecordDamage::UndecodableContent))
        })
        .collect()
}

fn missing(index: u64) -> StoreError {
    StoreError::Missing {
        file: LOG_FILE,
        record: format!("log/{index}"),
    }
}

fn damaged(record: &str, record_damage: RecordDamage) -> StoreError {
    StoreError::Damaged {
        file: LOG_FILE,
        record: record.to_owned(),
        damage: record_damage,
    }
}
