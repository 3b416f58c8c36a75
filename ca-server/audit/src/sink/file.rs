//! A sink that appends to a JSON Lines file.
//!
//! Each line is made durable before the cursor (`<file>.cursor`) advances past it, and the file never repeats or skips
//! an index. After a crash or an error, lines beyond the cursor are truncated and rewritten, because some of their
//! blocks may never have reached the disk even though they are still readable. The cursor determines where to resume,
//! even if the file was emptied or removed. If there is no cursor, or the last line does not match it, the last line
//! takes precedence. `<file>.lock` ensures that there is only one writer.
//!
//! The sink does not rotate the file. If the file is moved or truncated externally, the sink starts a new file with the
//! next event.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_SECRET};
use serde::{Deserialize, Serialize};

use super::view::SinkRecordFormatter;
use super::{
    AuditSink, BATCH_LEAVES_MAX, LastDeliveredLeaf, SinkError, SinkLeaf, SinkPosition, failed,
    present,
};

/// Upper bound on a line's length: a leaf is at most 1023 bytes, and escaping expands a byte to at most six.
const LINE_LENGTH_MAX: u64 = 16 * 1024;
/// Number of bytes to inspect at the end of the file: one batch beyond the cursor, plus one complete line and one
/// partial line before it.
const UNKNOWN_LENGTH_MAX: u64 = (BATCH_LEAVES_MAX + 2) * LINE_LENGTH_MAX;
/// Version of the cursor format.
const CURSOR_VERSION: u32 = 1;

/// The contents of the cursor file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileCursor {
    version: u32,
    /// Origin of the log.
    log: String,
    /// The first leaf that the sink has not received.
    next: u64,
    /// Index of the leaf on the last line written. With an action filter, not every leaf has a line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_line: Option<u64>,
}

/// Appends leaves to a JSON-lines file.
#[derive(Debug)]
pub struct FileSink {
    name: String,
    files: Arc<SinkFiles>,
    formatter: SinkRecordFormatter,
    origin: String,
    /// Index of the leaf on the last line.
    last_line: Option<u64>,
    lock: Option<Box<dyn DiskLock>>,
}

/// The files of one sink; all methods block.
#[derive(Debug)]
struct SinkFiles {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    cursor: PathBuf,
    lock: PathBuf,
}

impl FileSink {
    /// Creates a sink that appends the records from `formatter` to `path`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, path: &Path, formatter: SinkRecordFormatter) -> Self {
        let beside = |suffix: &str| {
            let mut name = path.as_os_str().to_owned();
            name.push(suffix);
            PathBuf::from(name)
        };
        let files = SinkFiles {
            disk,
            path: path.to_owned(),
            cursor: beside(".cursor"),
            lock: beside(".lock"),
        };
        let name = format!("file:{}", path.display());
        Self {
            name,
            files: Arc::new(files),
            formatter,
            origin: String::new(),
            last_line: None,
            lock: None,
        }
    }

    async fn blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&SinkFiles) -> Result<R, SinkError> + Send + 'static,
    ) -> Result<R, SinkError> {
        let files = Arc::clone(&self.files);
        let finished = self.files.disk.run(move || work(&files)).await;
        finished.map_err(|error| failed(&self.files.path, error))?
    }
}

#[async_trait]
impl AuditSink for FileSink {
    fn name(&self) -> &str {
        &self.name
    }

    async fn resume(&mut self, origin: &str) -> Result<SinkPosition, SinkError> {
        if self.lock.is_none() {
            self.lock = Some(self.blocking(SinkFiles::take).await?);
        }
        self.origin = origin.to_owned();
        let origin = self.origin.clone();
        let resumption = self.blocking(move |files| files.resume(&origin)).await?;
        self.last_line = resumption.last.as_ref().map(|leaf| leaf.index);
        Ok(resumption)
    }

    async fn deliver(&mut self, leaves: Vec<SinkLeaf>) -> Result<(), SinkError> {
        let Some(next) = leaves.last().map(|leaf| leaf.index.saturating_add(1)) else {
            return Ok(());
        };
        let records = self.formatter.format_records(leaves, &self.origin)?;
        self.last_line = records.last().map(|record| record.index).or(self.last_line);
        let cursor = FileCursor {
            version: CURSOR_VERSION,
            log: self.origin.clone(),
            next,
            last_line: self.last_line,
        };
        let lines: String = records
            .into_iter()
            .flat_map(|record| [record.json, "\n".to_owned()])
            .collect();
        self.blocking(move |files| files.append(&lines, &cursor))
            .await
    }
}

/// Returns true if `new_origin` results from restoring `old_origin`. A restored log has a later epoch, or the same
/// epoch and a different key if the same backup was restored twice. A restore never produces the first epoch.
pub(super) fn is_restore_of_log(old_origin: &str, new_origin: &str) -> bool {
    let parts = |origin: &str| -> Option<(String, u64)> {
        let (log, epoch) = origin.rsplit_once('/')?;
        let epoch = epoch.split('-').next()?.parse().ok()?;
        Some((log.to_owned(), epoch))
    };
    match (parts(old_origin), parts(new_origin)) {
        (Some((one, earlier)), Some((other, epoch))) => {
            one == other && old_origin != new_origin && epoch > 1 && earlier <= epoch
        }
        _ => false,
    }
}

impl SinkFiles {
    fn take(&self) -> Result<Box<dyn DiskLock>, SinkError> {
        self.disk
            .lock_exclusive(&self.lock)
            .map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => SinkError::InUse {
                    resource: self.path.display().to_string(),
                },
                _ => failed(&self.lock, error),
            })
    }

    fn resume(&self, origin: &str) -> Result<SinkPosition, SinkError> {
        let mut cursor = self.cursor()?;
        if let Some(other) = cursor.take_if(|cursor| cursor.log != origin) {
            if !is_restore_of_log(&other.log, origin) {
                let (found, origin) = (other.log, origin.to_owned());
                return Err(SinkError::LogOriginMismatch { found, origin });
            }
            self.put_aside(&other.log)?;
        }
        let last = match &cursor {
            Some(cursor) => self.last_known(cursor.next)?,
            None => self.last_leaf()?,
        };
        let next = match (&last, cursor) {
            // Filtered leaves have no line, so the cursor may be ahead of the last line.
            (Some(last), Some(cursor)) if cursor.last_line == Some(last.index) => cursor.next,
            (Some(last), _) => last.index.saturating_add(1),
            (None, Some(cursor)) => cursor.next,
            (None, None) => {
                // Write a cursor now, so that a torn line is later recognized as this sink's.
                self.write_cursor(&FileCursor {
                    version: CURSOR_VERSION,
                    log: origin.to_owned(),
                    next: 0,
                    last_line: None,
                })?;
                0
            }
        };
        Ok(SinkPosition {
            next,
            last,
            is_from_pre_restore_log: false,
        })
    }

    /// Renames the file that contains the pre-restore log, because the new log has diverged from it.
    fn put_aside(&self, origin: &str) -> Result<(), SinkError> {
        let epoch = origin.rsplit('/').next().unwrap_or_default();
        let mut name = self.path.as_os_str().to_owned();
        name.push(format!(".epoch-{epoch}"));
        let aside = PathBuf::from(name);
        tracing::info!(file = %aside.display(), "the cluster was restored; moving the copy of its previous audit log aside");
        present(self.disk.rename(&self.path, &aside), &self.path)?;
        let removed = self.disk.remove_file(&self.cursor);
        removed.map_err(|error| failed(&self.cursor, error))
    }

    fn cursor(&self) -> Result<Option<FileCursor>, SinkError> {
        let Some(bytes) = present(self.disk.read(&self.cursor), &self.cursor)? else {
            return Ok(None);
        };
        let unusable = |problem| SinkError::Unusable {
            resource: self.cursor.display().to_string(),
            problem,
        };
        let cursor: FileCursor = serde_json::from_slice(&bytes)
            .map_err(|_| unusable("it is not a valid cursor file"))?;
        if cursor.version != CURSOR_VERSION {
            return Err(unusable("it was written by a newer server version"));
        }
        Ok(Some(cursor))
    }

    /// Returns the last leaf before `next`, and truncates any later lines that this sink wrote.
    fn last_known(&self, next: u64) -> Result<Option<LastDeliveredLeaf>, SinkError> {
        let Some(length) = present(self.disk.length(&self.path), &self.path)? else {
            return Ok(None);
        };
        let start = length.saturating_sub(UNKNOWN_LENGTH_MAX);
        let end = self.end(start, length)?;
        let mut known = start;
        let mut last = None;
        let mut unknown = false;
        let mut place = start;
        for (number, line) in end.split_inclusive(|byte| *byte == b'\n').enumerate() {
            place = place.saturating_add(line.len() as u64);
            match LastLine::of(line) {
                LastLine::Leaf(leaf) if leaf.index < next && !unknown => {
                    last = Some(leaf);
                    known = place;
                }
                LastLine::Leaf(leaf) if leaf.index < next => {
                    return Err(self.unusable("its lines are out of order"));
                }
                LastLine::Leaf(_) | LastLine::Torn => unknown = true,
                // The tail of a line that started before the inspected range.
                _ if number == 0 && start > 0 => known = place,
                LastLine::Other => return Err(self.unusable("it has unexpected content")),
            }
        }
        if start > 0 && last.is_none() {
            return Err(self.unusable("its last line is too long to be an audit event"));
        }
        if known < length {
            self.cut_off(known)?;
        }
        Ok(last)
    }

    /// Returns the leaf on the last complete line of a file without a cursor, and truncates a partial line after it.
    fn last_leaf(&self) -> Result<Option<LastDeliveredLeaf>, SinkError> {
        let Some(length) = present(self.disk.length(&self.path), &self.path)? else {
            return Ok(None);
        };
        // Enough for a complete line with the newlines around it, plus a partial line.
        let start = length.saturating_sub(LINE_LENGTH_MAX.saturating_mul(2));
        let end = self.end(start, length)?;
        let (whole, partial) = match end.iter().rposition(|byte| *byte == b'\n') {
            Some(line_break) => end.split_at(line_break.saturating_add(1)),
            None if start == 0 => end.split_at(0),
            None => return Err(self.unusable("its last line is too long to be an audit event")),
        };
        let mut lines = whole.split_inclusive(|byte| *byte == b'\n');
        let last = match lines.next_back().map(LastLine::of) {
            Some(LastLine::Leaf(leaf)) => Some(leaf),
            Some(_) => return Err(self.unusable("its last line is not an audit event")),
            None => None,
        };
        if !partial.is_empty() {
            if last.is_none() {
                return Err(self.unusable("it has unexpected content"));
            }
            self.cut_off(length.saturating_sub(partial.len() as u64))?;
        }
        Ok(last)
    }

    fn end(&self, start: u64, length: u64) -> Result<Vec<u8>, SinkError> {
        self.disk
            .read_from(&self.path, start, length.saturating_sub(start))
            .map_err(|error| failed(&self.path, error))
    }

    fn cut_off(&self, length: u64) -> Result<(), SinkError> {
        tracing::info!(file = %self.path.display(), length, "truncating incomplete lines");
        self.disk
            .truncate(&self.path, length)
            .map_err(|error| failed(&self.path, error))
    }

    fn append(&self, lines: &str, cursor: &FileCursor) -> Result<(), SinkError> {
        if !lines.is_empty() {
            self.disk
                .append(&self.path, lines.as_bytes())
                .map_err(|error| failed(&self.path, error))?;
        }
        self.write_cursor(cursor)?;
        Ok(())
    }

    fn write_cursor(&self, cursor: &FileCursor) -> Result<(), SinkError> {
        let cursor = serde_json::to_vec(cursor).map_err(|error| failed(&self.cursor, error))?;
        self.disk
            .write_atomic(&self.cursor, &cursor, MODE_SECRET)
            .map_err(|error| failed(&self.cursor, error))
    }

    fn unusable(&self, problem: &'static str) -> SinkError {
        SinkError::Unusable {
            resource: self.path.display().to_string(),
            problem,
        }
    }
}

/// The classification of a line.
enum LastLine {
    Leaf(LastDeliveredLeaf),
    /// An incomplete write from a power loss. Blocks that never reached the disk read as zeros, which no valid line
    /// contains.
    Torn,
    Other,
}

impl LastLine {
    /// Classifies a line, including its trailing newline if it has one.
    fn of(line: &[u8]) -> Self {
        match line.strip_suffix(b"\n") {
            None if line.len() as u64 <= LINE_LENGTH_MAX || line.contains(&0) => Self::Torn,
            None => Self::Other,
            Some(whole) => match serde_json::from_slice(whole) {
                Ok(leaf) => Self::Leaf(leaf),
                Err(_) if whole.contains(&0) => Self::Torn,
                Err(_) => Self::Other,
            },
        }
    }
}

#[cfg(test)]
mod tests;
