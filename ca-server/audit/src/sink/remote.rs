//! Sinks on other machines: what they have in common, whatever is spoken with them.
//!
//! Always: the cursor lies in the server's data folder, one file for each sink, and is written after the receiver has
//! taken the leaves before it: so a leaf may be sent twice, and none is left out. A leaf that the receiver finds fault
//! with holds up no other: it waits here and is tried again, as the fault may be one of the receiver. Only if it is
//! refused for an hour, each time while the receiver takes others, or too many wait, a placeholder goes out in its stead.
//!
//! Not here: each kind of receiver (`syslog`, `http`, `otlp`), and which server sends (`sink::coordinator`).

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

/// Folder of the cursors, in the data folder.
const FOLDER: &str = "audit-sinks";
/// Format of a cursor.
const CURSOR_VERSION: u32 = 1;
/// How often a leaf has to be refused before it is given up: at once, again soon after, and then every
/// [`RETRY_PERIOD`] for an hour.
const REJECTIONS_PER_LEAF_MAX: u32 = 32;
/// Last attempts, in a row, before a leaf is replaced by its placeholder, and then for the placeholder. A balancer may have
/// led every earlier one to the same bad back-end.
const LAST_ATTEMPTS: usize = 8;
/// Most refused leaves that wait. Beyond that, others are sent only in exchange for the oldest.
const REJECTED_LEAVES_MAX: usize = 256;
/// Refusals in a row after which a receiver that takes nothing is left alone for a while. It takes nine to find one leaf
/// in a batch.
const CONSECUTIVE_REJECTIONS_MAX: usize = 16;

/// Why a receiver did not take records.
#[derive(Debug)]
pub enum DeliveryError {
    /// It may take them later.
    Temporary(SinkError),
    /// It finds fault with what it was given, or a part of it.
    RejectedRecords(SinkError),
}

/// Who is at the other end.
#[async_trait]
pub trait RecordReceiver: Send + Sync + Debug {
    /// Hands over some records of the log called `log_origin`. It has them for certain when this returns without an error.
    async fn deliver(&self, log_origin: &str, records: &[SinkRecord]) -> Result<(), DeliveryError>;
}

/// What the cursor file holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RemoteCursor {
    version: u32,
    /// For people: the file's name does not tell.
    sink: String,
    /// Origin of the log.
    log: String,
    /// The last leaf that the receiver has.
    last: LastDeliveredLeaf,
}

/// A leaf that the receiver finds fault with.
#[derive(Debug)]
struct RejectedLeaf {
    record: SinkRecord,
    /// How often, each time while the receiver took others.
    times: u32,
    /// What the receiver said.
    why: String,
    /// How far the sink was before.
    before: Option<LastDeliveredLeaf>,
}

/// Delivers leaves to a remote receiver and remembers how far it got.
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

/// How far a sink is in one log, in this life.
#[derive(Debug, Default)]
struct DeliveryState {
    /// The receiver has everything up to this leaf, except what it refuses.
    reached: Option<LastDeliveredLeaf>,
    /// By the leaf's index.
    refused: BTreeMap<u64, RejectedLeaf>,
    /// When those were last tried again.
    tried_at: Option<Instant>,
    /// What the receiver has of the leaves after `reached`.
    taken: BTreeSet<u64>,
    /// The last record that it took. If it takes that again and refuses another, the fault is the other's.
    sample: Option<SinkRecord>,
}

impl RemoteSink {
    /// A sink called `name` that keeps its cursor below `data_folder`. `replaced` counts leaves that are given up.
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

    /// Saves where to continue after a restart: before the first leaf that is refused.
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

    /// Notes that the receiver has these.
    fn note(&mut self, records: &[SinkRecord]) {
        for record in records {
            self.progress.refused.remove(&record.index);
            self.progress.taken.insert(record.index);
        }
        self.progress.sample = records.last().cloned();
    }

    /// Offers one record up to `times` times in a row. Returns the last fault if the receiver never takes it.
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

    /// Offers a leaf as it is, and then as one of now: some receivers refuse what is old. Whether one of them was taken.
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

    /// Hands records over. Those that the receiver finds fault with are found by halves, and put aside.
    async fn hand_over(&mut self, records: &[SinkRecord]) -> Result<(), SinkError> {
        // Parts that are still to be sent, the first one on top.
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
            // A receiver that also refuses what it took before is broken, and the leaves are not to blame.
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

    /// Whether the receiver takes what it took before; false if that was nothing, or is too old for it by now.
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

    /// Counts that the receiver refused these, and took others.
    fn count(&mut self, refused: &[u64]) {
        for index in refused {
            let Some(refused) = self.progress.refused.get_mut(index) else {
                continue;
            };
            // Once may be chance.
            if refused.times == 1 {
                tracing::warn!(
                    sink = self.name,
                    leaf = index,
                    error = refused.why,
                    "an audit sink rejects a leaf; it is tried again for an hour, and the others go on"
                );
            }
            refused.times = refused.times.saturating_add(1);
        }
    }

    /// Tries the refused leaves again, and gives up those that were refused often enough.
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

    /// Gives up the oldest refused leaves early, so that others can be sent, but only if the receiver takes the
    /// newest of those.
    async fn make_room(&mut self, newest: &SinkRecord) -> Result<(), SinkError> {
        if !self.insist(newest, 2).await? {
            return Err(SinkError::Failed {
                resource: self.name.clone(),
                source: format!(
                    "it refuses {REJECTED_LEAVES_MAX} leaves and has to take some first"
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

    /// Sends a placeholder for a leaf, unless the receiver takes the leaf after all.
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
                "an audit sink rejects a leaf and even its placeholder, and will miss it; `mintmark audit tail` shows the leaf"
            );
        } else {
            tracing::warn!(
                sink = self.name,
                leaf = record.index,
                "an audit sink kept rejecting a leaf and got a placeholder instead; `mintmark audit tail` shows the leaf"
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
        let Some(last) = leaves.last().map(|leaf| leaf.document.to_last_leaf()) else {
            return Ok(());
        };
        let mut records = self.formatter.format_records(leaves, &self.origin)?;
        // After an error the same leaves come again.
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
        serde_json::from_slice(&bytes).map_err(|_| unusable("it is not a cursor"))?;
    if cursor.version != CURSOR_VERSION {
        return Err(unusable("a newer server wrote it"));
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
