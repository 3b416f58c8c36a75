//! Protocol-independent delivery to remote receivers (`syslog`, `http` and `otlp`). `sink::coordinator` chooses the
//! sending server.
//!
//! Delivery is at-least-once, because each sink's cursor file in the data directory is written only after the receiver
//! has accepted the preceding leaves. A rejected leaf does not block other leaves. It is set aside and retried, since
//! the receiver may be at fault. It is replaced with a placeholder only if it is rejected for an hour while other
//! leaves are accepted, or if too many leaves are awaiting retry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::clock::Clock;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::error_text::describe_with_causes;
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::file::is_restore_of_log;
use super::view::{SinkRecord, SinkRecordFormatter};
use super::{
    AuditSink, LastDeliveredLeaf, RETRY_PERIOD, SinkError, SinkLeaf, SinkPosition, failed, present,
};

/// Subdirectory of the data directory that holds the cursors.
const FOLDER: &str = "audit-sinks";
/// Version of the cursor format.
const CURSOR_VERSION: u32 = 1;
/// Number of rejections before giving up on a leaf. This covers the first attempt, a quick retry, and then one retry
/// every [`RETRY_PERIOD`] for an hour.
const REJECTIONS_PER_LEAF_MAX: u32 = 32;
/// Number of final back-to-back attempts for a leaf, and then for its placeholder. A load balancer may have routed all
/// earlier attempts to the same faulty backend.
const LAST_ATTEMPTS: usize = 8;
/// Maximum number of rejected leaves awaiting retry. Beyond this limit, the sink gives up on the oldest leaf to make
/// room.
const REJECTED_LEAVES_MAX: usize = 256;
/// Number of consecutive rejections before backing off from a receiver that rejects everything. Bisecting a batch down
/// to a single leaf takes nine rejections.
const CONSECUTIVE_REJECTIONS_MAX: usize = 16;

/// An error delivering records to a receiver.
#[derive(Debug)]
pub enum DeliveryError {
    /// The receiver may accept the records later.
    Temporary(SinkError),
    /// The receiver rejected some or all of the records because of their content.
    RejectedRecords(SinkError),
}

/// The transport to a remote receiver.
#[async_trait]
pub trait RecordReceiver: Send + Sync + Debug {
    /// Delivers records of the log `log_origin`. On success, the receiver is guaranteed to have them.
    async fn deliver(&self, log_origin: &str, records: &[SinkRecord]) -> Result<(), DeliveryError>;
}

/// The contents of the cursor file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RemoteCursor {
    version: u32,
    /// The sink's name, included for readability because the file name is a hash.
    sink: String,
    /// Origin of the log.
    log: String,
    /// The last leaf that the receiver has.
    last: LastDeliveredLeaf,
}

/// A leaf that the receiver has rejected.
#[derive(Debug)]
struct RejectedLeaf {
    record: SinkRecord,
    /// The number of rejections that occurred while other leaves were accepted.
    times: u32,
    /// The receiver's error message.
    why: String,
    /// The sink's position before this leaf.
    before: Option<LastDeliveredLeaf>,
}

/// Delivers leaves to a remote receiver and tracks delivery progress.
#[derive(Debug)]
pub struct RemoteSink {
    name: String,
    receiver: Box<dyn RecordReceiver>,
    formatter: SinkRecordFormatter,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    cursor: PathBuf,
    origin: String,
    placeholder_counter: Counter,
    progress: DeliveryState,
}

/// The in-memory delivery state for one log.
#[derive(Debug, Default)]
struct DeliveryState {
    /// All leaves up to this leaf have been delivered, except for rejected leaves.
    reached: Option<LastDeliveredLeaf>,
    /// The rejected leaves, by index.
    refused: BTreeMap<u64, RejectedLeaf>,
    /// When the rejected leaves were last retried.
    tried_at: Option<Instant>,
    /// The leaves after `reached` that the receiver has accepted.
    taken: BTreeSet<u64>,
    /// The last accepted record, used as a probe. If the receiver accepts it again but rejects another record, the
    /// problem lies with the rejected record.
    sample: Option<SinkRecord>,
}

impl RemoteSink {
    /// Creates a sink that stores its cursor under `data_folder`. `placeholder_counter` counts the leaves that are
    /// replaced with placeholders.
    #[must_use]
    pub fn new(
        name: String,
        receiver: Box<dyn RecordReceiver>,
        formatter: SinkRecordFormatter,
        disk: Arc<dyn Disk>,
        data_folder: &Path,
        clock: Arc<dyn Clock>,
        placeholder_counter: Counter,
    ) -> Self {
        let digest = hex::encode(Sha256::digest(name.as_bytes()));
        let file = format!("{}.json", digest.get(..16).unwrap_or(&digest));
        Self {
            name,
            receiver,
            formatter,
            disk,
            clock,
            cursor: data_folder.join(FOLDER).join(file),
            origin: String::new(),
            placeholder_counter,
            progress: DeliveryState::default(),
        }
    }

    async fn on_disk<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk, &Path) -> Result<R, SinkError> + Send + 'static,
    ) -> Result<R, SinkError> {
        let (disk, path) = (Arc::clone(&self.disk), self.cursor.clone());
        let done = self.disk.run(move || work(&*disk, &path)).await;
        done.map_err(|error| failed(&self.cursor, error))?
    }

    /// Saves the position to resume from after a restart. The position never advances past the first rejected leaf.
    async fn save_position(&self) -> Result<(), SinkError> {
        let last = match self.progress.refused.values().next() {
            Some(refused) => &refused.before,
            None => &self.progress.reached,
        };
        let Some(last) = last.clone() else {
            return Ok(());
        };
        let cursor = RemoteCursor {
            version: CURSOR_VERSION,
            sink: self.name.clone(),
            log: self.origin.clone(),
            last,
        };
        self.on_disk(move |disk, path| write(disk, path, &cursor))
            .await
    }

    async fn take(&mut self, records: &[SinkRecord]) -> Result<(), DeliveryError> {
        self.receiver.deliver(&self.origin, records).await?;
        self.note(records);
        Ok(())
    }

    /// Marks these records as accepted by the receiver.
    fn note(&mut self, records: &[SinkRecord]) {
        for record in records {
            self.progress.refused.remove(&record.index);
            self.progress.taken.insert(record.index);
        }
        self.progress.sample = records.last().cloned();
    }

    /// Sends one record up to `times` times. Returns the last rejection if it is never accepted.
    async fn offer(
        &self,
        record: &SinkRecord,
        times: usize,
    ) -> Result<Option<SinkError>, SinkError> {
        let mut fault = None;
        for _ in 0..times {
            match self.receiver.deliver(&self.origin, from_ref(record)).await {
                Ok(()) => return Ok(None),
                Err(DeliveryError::Temporary(error)) => return Err(error),
                Err(DeliveryError::RejectedRecords(error)) => fault = Some(error),
            }
        }
        Ok(fault)
    }

    /// Sends a leaf unchanged, then retries with the current time, since some receivers reject old records. Returns
    /// true if either attempt succeeds.
    async fn insist(&mut self, leaf: &SinkRecord, times: usize) -> Result<bool, SinkError> {
        let late = leaf.with_send_time(self.clock.now());
        for (record, times) in [(leaf, 1), (&late, times.saturating_sub(1))] {
            if self.offer(record, times).await?.is_none() {
                self.note(from_ref(record));
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends records. A rejected batch is bisected to find the offending records, which are set aside.
    async fn hand_over(&mut self, records: &[SinkRecord]) -> Result<(), SinkError> {
        // A stack of the parts that remain to be sent, with the earliest on top.
        let mut parts = vec![records];
        let (mut refused, mut last_error) = (Vec::new(), None);
        let (mut refusals, mut takes_others) = (0, false);
        while let Some(part) = parts.pop() {
            let error = match self.take(part).await {
                Ok(()) => {
                    takes_others = true;
                    continue;
                }
                Err(DeliveryError::Temporary(error)) => return Err(error),
                Err(DeliveryError::RejectedRecords(error)) => error,
            };
            refusals = usize::saturating_add(refusals, 1);
            // If the receiver also rejects a record that it previously accepted, the problem is with the receiver
            // rather than the leaves.
            takes_others = takes_others || self.takes_sample().await?;
            if !takes_others && refusals >= CONSECUTIVE_REJECTIONS_MAX {
                return Err(error);
            }
            if let [record] = part {
                self.put_aside(record, &error);
                refused.push(record.index);
                last_error = Some(error);
            } else {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
        }
        match last_error {
            Some(error) if !takes_others => Err(error),
            _ => {
                self.count(&refused);
                Ok(())
            }
        }
    }

    /// Returns true if the receiver accepts the sample again. Returns false if there is no sample, or if the sample is
    /// now rejected as too old.
    async fn takes_sample(&mut self) -> Result<bool, SinkError> {
        let Some(sample) = &self.progress.sample else {
            return Ok(false);
        };
        let takes = self.offer(sample, 1).await?.is_none();
        if !takes {
            self.progress.sample = None;
        }
        Ok(takes)
    }

    fn put_aside(&mut self, record: &SinkRecord, error: &SinkError) {
        let before = &self.progress.reached;
        let refused = self.progress.refused.entry(record.index);
        refused.or_insert_with(|| RejectedLeaf {
            record: record.clone(),
            times: 0,
            why: describe_with_causes(error),
            before: before.clone(),
        });
    }

    /// Increments the rejection count of leaves that were rejected while other leaves were accepted.
    fn count(&mut self, refused: &[u64]) {
        for index in refused {
            let Some(refused) = self.progress.refused.get_mut(index) else {
                continue;
            };
            // Only warn on the second rejection, since the first may be transient.
            if refused.times == 1 {
                tracing::warn!(
                    sink = self.name,
                    leaf = index,
                    error = refused.why,
                    "an audit sink rejected an event; retrying it for an hour while later events are delivered"
                );
            }
            refused.times = refused.times.saturating_add(1);
        }
    }

    /// Retries the rejected leaves, and gives up on any that have reached the retry limit.
    async fn retry(&mut self) -> Result<(), SinkError> {
        self.progress.tried_at = Some(Instant::now());
        let refused = self.progress.refused.values();
        let records: Vec<_> = refused.map(|refused| refused.record.clone()).collect();
        self.hand_over(&records).await?;
        for record in &records {
            let refused = self.progress.refused.get(&record.index);
            if refused.is_some_and(|refused| refused.times >= REJECTIONS_PER_LEAF_MAX) {
                self.give_up(record).await?;
            }
        }
        self.save_position().await
    }

    /// Makes room by giving up early on the oldest rejected leaves, but only if the receiver accepts `newest`.
    async fn make_room(&mut self, newest: &SinkRecord) -> Result<(), SinkError> {
        if !self.insist(newest, 2).await? {
            return Err(SinkError::Failed {
                resource: self.name.clone(),
                source: format!(
                    "it has rejected {REJECTED_LEAVES_MAX} events; export is paused until it accepts some of them"
                )
                .into(),
            });
        }
        while self.progress.refused.len() >= REJECTED_LEAVES_MAX
            && let Some(oldest) = self.progress.refused.values().next()
        {
            let oldest = oldest.record.clone();
            self.give_up(&oldest).await?;
        }
        Ok(())
    }

    /// Sends a placeholder for a leaf, unless a final attempt succeeds.
    async fn give_up(&mut self, record: &SinkRecord) -> Result<(), SinkError> {
        if self.insist(record, LAST_ATTEMPTS).await? {
            return Ok(());
        }
        let placeholder = record.placeholder(&self.origin, self.clock.now());
        let fault = self.offer(&placeholder, LAST_ATTEMPTS).await?;
        if let Some(error) = fault {
            if !self.takes_sample().await? {
                return Err(error);
            }
            tracing::error!(
                sink = self.name,
                leaf = record.index,
                error = %describe_with_causes(&error),
                "an audit sink rejected both an event and its placeholder; skipping the event, which `mintmark \
                 audit tail` still shows"
            );
        } else {
            tracing::warn!(
                sink = self.name,
                leaf = record.index,
                "an audit sink repeatedly rejected an event, so a placeholder was sent instead; `mintmark audit \
                 tail` shows the event"
            );
        }
        self.progress.refused.remove(&record.index);
        self.placeholder_counter.inc();
        Ok(())
    }
}

#[async_trait]
impl AuditSink for RemoteSink {
    fn name(&self) -> &str {
        &self.name
    }

    async fn resume(&mut self, origin: &str) -> Result<SinkPosition, SinkError> {
        if self.origin != origin {
            self.origin = origin.to_owned();
            self.progress = DeliveryState::default();
        }
        let (last, is_from_pre_restore_log) = if let Some(last) = &self.progress.reached {
            (last.clone(), false)
        } else {
            let Some(cursor) = self.on_disk(read).await? else {
                return Ok(SinkPosition::default());
            };
            let is_from_pre_restore_log = is_restore_of_log(&cursor.log, origin);
            if cursor.log != origin && !is_from_pre_restore_log {
                return Err(SinkError::LogOriginMismatch {
                    found: cursor.log,
                    origin: origin.to_owned(),
                });
            }
            self.progress.reached = (!is_from_pre_restore_log).then(|| cursor.last.clone());
            (cursor.last, is_from_pre_restore_log)
        };
        Ok(SinkPosition {
            next: last.index.saturating_add(1),
            last: Some(last),
            is_from_pre_restore_log,
        })
    }

    async fn deliver(&mut self, leaves: Vec<SinkLeaf>) -> Result<(), SinkError> {
        let tried_at = self.progress.tried_at;
        if !self.progress.refused.is_empty()
            && tried_at.is_none_or(|at| at.elapsed() >= RETRY_PERIOD)
        {
            self.retry().await?;
        }
        let Some(last) = leaves
            .last()
            .map(|leaf| LastDeliveredLeaf::from(&leaf.document))
        else {
            return Ok(());
        };
        let mut records = self.formatter.format_records(leaves, &self.origin)?;
        // After an error, the same leaves are delivered again.
        let (taken, refused) = (&self.progress.taken, &self.progress.refused);
        records.retain(|record| {
            !taken.contains(&record.index) && !refused.contains_key(&record.index)
        });
        if let Some(newest) = records.pop_if(|_| refused.len() >= REJECTED_LEAVES_MAX) {
            self.make_room(&newest).await?;
        }
        if !records.is_empty() {
            self.hand_over(&records).await?;
        }
        self.progress.taken.clear();
        self.progress.reached = Some(last);
        self.save_position().await
    }

    async fn skip(&mut self, last: LastDeliveredLeaf) -> Result<(), SinkError> {
        let progress = &mut self.progress;
        progress.refused.retain(|index, _| *index > last.index);
        let reached = progress.reached.as_ref();
        if reached.is_none_or(|reached| reached.index < last.index) {
            progress.reached = Some(last);
        }
        self.save_position().await
    }

    fn undelivered_indexes(&self) -> Vec<u64> {
        self.progress.refused.keys().copied().collect()
    }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Option<RemoteCursor>, SinkError> {
    let unusable = |problem| SinkError::Unusable {
        resource: path.display().to_string(),
        problem,
    };
    let Some(bytes) = present(disk.read(path), path)? else {
        return Ok(None);
    };
    let cursor: RemoteCursor =
        serde_json::from_slice(&bytes).map_err(|_| unusable("it is not a valid cursor file"))?;
    if cursor.version != CURSOR_VERSION {
        return Err(unusable("it was written by a newer server version"));
    }
    Ok(Some(cursor))
}

fn write(disk: &dyn Disk, path: &Path, cursor: &RemoteCursor) -> Result<(), SinkError> {
    if let Some(folder) = path.parent() {
        disk.create_dir_all(folder, MODE_DIRECTORY)
            .map_err(|error| failed(folder, error))?;
    }
    let bytes = serde_json::to_vec(cursor).map_err(|error| failed(path, error))?;
    disk.write_atomic(path, &bytes, MODE_SECRET)
        .map_err(|error| failed(path, error))
}

#[cfg(test)]
mod tests;
