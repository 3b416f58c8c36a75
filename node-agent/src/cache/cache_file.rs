//! Persists the cache in an encrypted file, so that a restarted agent serves the same SVIDs immediately. The file is
//! read at startup, and changes are appended.
//!
//! - [`CacheFileWriter::watch_saved_cache_position`] reports a position only after all changes up to that position,
//!   including denials, are durable, or after the stale file has been removed.
//! - A corrupt file is discarded with a warning and does not stop the agent.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{
    clock::Timestamp,
    entropy::{draw_bytes, draw_u64},
    tls::SvidSource,
};
use mintmark_runtime::{Host, backoff::Backoff, disk, sleep::sleep_or_forever};
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use super::{
    AgentCache,
    frames::{self, FrameSealer, KEY_LEN},
    record::CacheFrame,
    state::{AgentState, ServerPosition},
};
use crate::{code, server_tls::OwnSvid};

/// A file smaller than this loads quickly and is never compacted.
const COMPACT_BYTES_MIN: usize = 1 << 20;
/// The file is rewritten once it has grown by this factor since the last rewrite.
const COMPACT_FACTOR: usize = 4;

/// The position and bundle sequence up to which the cache is persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavedCachePosition {
    /// Position in the cluster's history up to which the file is complete.
    pub position: ServerPosition,
    pub bundle_sequence: u64,
    /// Whether all workload SVIDs at that position were signed by untainted authorities.
    pub is_free_of_tainted_svids: bool,
}

impl SavedCachePosition {
    fn of(state: &AgentState) -> Option<Self> {
        let bundle_sequence = state.bundle_sequence;
        state.position.map(|position| Self {
            position,
            bundle_sequence,
            is_free_of_tainted_svids: state.is_free_of_tainted_svids(),
        })
    }
}

/// The path and encryption key of the cache file.
pub struct CacheFile {
    pub file: PathBuf,
    pub key: Zeroizing<[u8; KEY_LEN]>,
}

impl std::fmt::Debug for CacheFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Place")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

/// Loads or creates the 32-byte cache key, in a file readable only by its owner. A key that others could read is
/// considered compromised and replaced.
///
/// # Errors
/// Fails if the key cannot be read or written.
pub fn load_or_create_cache_key(host: &Host, path: &Path) -> io::Result<Zeroizing<[u8; KEY_LEN]>> {
    match host.disk.read(path).map(Zeroizing::new) {
        Ok(bytes) => match <[u8; KEY_LEN]>::try_from(bytes.as_slice()) {
            Ok(key) if host.disk.mode_if_exposed(path)?.is_none() => {
                return Ok(Zeroizing::new(key));
            }
            Ok(_) => {
                tracing::warn!(path = %path.display(), "the cache key was readable by other users; replacing it")
            }
            Err(_) => {
                tracing::warn!(path = %path.display(), "the cache key is malformed; replacing it")
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    if let Some(parent) = path.parent() {
        host.disk.create_dir_all(parent, disk::MODE_DIRECTORY)?;
    }
    let key = Zeroizing::new(draw_bytes::<KEY_LEN>(host.entropy.as_ref()));
    host.disk
        .write_atomic(path, key.as_slice(), disk::MODE_SECRET)?;
    Ok(key)
}

/// The state of the file on disk.
#[derive(Debug)]
struct WrittenFile {
    /// `None` if the file was loaded at startup. It is then rewritten with a new salt instead of appended to, because a
    /// torn tail or a rolled-back copy may already have used the next nonces.
    sealer: Option<FrameSealer>,
    length: usize,
    /// The length after the last rewrite.
    compact_length: usize,
    state: AgentState,
}

/// Keeps the cache file up to date.
#[derive(Debug)]
pub struct CacheFileWriter {
    host: Host,
    cache_file: Option<CacheFile>,
    /// The agent ID to which the encryption is bound.
    agent: Option<String>,
    written: Option<WrittenFile>,
    saved_cache_position: watch::Sender<Option<SavedCachePosition>>,
    empty_state: AgentState,
    checks: Option<watch::Receiver<()>>,
}

impl CacheFileWriter {
    /// Creates a writer that persists nothing, for when the cache cannot be stored securely.
    #[must_use]
    pub fn without_file(host: Host, empty_state: AgentState) -> Self {
        Self {
            host,
            cache_file: None,
            agent: None,
            written: None,
            saved_cache_position: watch::Sender::new(None),
            empty_state,
            checks: None,
        }
    }

    /// Opens the file and returns its state, which is empty if the file is missing, damaged, or sealed for another
    /// agent.
    #[must_use]
    pub fn open(
        host: Host,
        cache_file: CacheFile,
        agent: Option<String>,
        empty_state: AgentState,
        now: Timestamp,
    ) -> (Self, AgentState) {
        let read = match &agent {
            Some(agent) => read(
                &host,
                &cache_file,
                &context(&empty_state, agent),
                &empty_state,
                now,
            ),
            None => Ok(None),
        };
        let (written, state) = match read {
            Ok(Some(written)) => {
                let state = written.state.clone();
                (Some(written), state)
            }
            Ok(None) => (None, empty_state.clone()),
            Err(error) => {
                let error: &dyn std::error::Error = &*error;
                tracing::warn!(
                    code = %code::CACHE_DISCARDED, error, path = %cache_file.file.display(),
                    "discarding the sealed cache; workloads will get new SVIDs"
                );
                remove(&host, &cache_file.file);
                (None, empty_state.clone())
            }
        };
        let kept = watch::Sender::new(SavedCachePosition::of(&state));
        (
            Self {
                host,
                cache_file: Some(cache_file),
                agent,
                written,
                saved_cache_position: kept,
                empty_state,
                checks: None,
            },
            state,
        )
    }

    /// Whenever `checks` changes, the file is rewritten if it has been deleted or truncated.
    #[must_use]
    pub fn with_checks(mut self, checks: watch::Receiver<()>) -> Self {
        self.checks = Some(checks);
        self
    }

    /// Watches the position up to which the cache is persisted.
    #[must_use]
    pub fn watch_saved_cache_position(&self) -> watch::Receiver<Option<SavedCachePosition>> {
        self.saved_cache_position.subscribe()
    }

    /// Writes cache changes until `stop` is cancelled, then flushes. `own_svid` provides the agent ID after
    /// attestation.
    pub async fn run(mut self, cache: AgentCache, own_svid: OwnSvid, stop: CancellationToken) {
        let (mut changes, mut checks) = (cache.watch(), self.checks.take());
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        loop {
            let state = Arc::clone(&changes.borrow_and_update());
            self.learn_agent(&own_svid);
            let retry = match self.keep(&state).await {
                Ok(()) if self.is_settled(&state) => {
                    backoff.reset();
                    None
                }
                // The file could not be written, and was removed instead.
                Ok(()) => Some(backoff.next_delay(draw_u64(self.host.entropy.as_ref()))),
                Err(error) => {
                    tracing::error!(code = %code::DISK, %error, "failed to write the cache");
                    Some(backoff.next_delay(draw_u64(self.host.entropy.as_ref())))
                }
            };
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sleep_or_forever(retry) => {}
                Some(()) = async { checks.as_mut()?.changed().await.ok() } => self.check_file().await,
                () = stop.cancelled() => {
                    let state = cache.current();
                    if let Err(error) = self.keep(&state).await {
                        tracing::error!(code = %code::DISK, %error, "failed to write the cache");
                    }
                    return;
                }
            }
        }
    }

    async fn check_file(&mut self) {
        let (Some(cache_file), Some(written)) = (&self.cache_file, &self.written) else {
            return;
        };
        let (disk, path, length) = (
            Arc::clone(&self.host.disk),
            cache_file.file.clone(),
            written.length,
        );
        let check = move || check_length(&*disk, &path, length);
        if let Ok(Err(error)) = self.host.disk.run(check).await {
            tracing::warn!(%error, "the cache is missing or damaged; rewriting it");
            self.written = None;
        }
    }

    /// Returns true if the file exists, or if no file is expected.
    fn is_settled(&self, state: &AgentState) -> bool {
        let is_kept = self.cache_file.is_some() && self.agent.is_some() && state.denial.is_none();
        !is_kept || self.written.is_some()
    }

    fn learn_agent(&mut self, own: &OwnSvid) {
        if let Some(svid) = own.svid() {
            let agent = svid.spiffe_id().to_string();
            if self.agent.as_ref() != Some(&agent) {
                // Any existing file belongs to another agent and must be rewritten.
                self.written = None;
                self.agent = Some(agent);
            }
        }
    }

    /// Writes `state` to the file. On failure the file is removed, so that a restart cannot serve withdrawn SVIDs.
    async fn keep(&mut self, state: &AgentState) -> io::Result<()> {
        let Some(place) = &self.cache_file else {
            self.saved_cache_position
                .send_replace(SavedCachePosition::of(state));
            return Ok(());
        };
        if state.denial.is_some() {
            self.written = None;
            // A denied agent must not serve SVIDs after a restart.
            remove_in_background(&self.host, &place.file).await?;
            self.saved_cache_position
                .send_replace(SavedCachePosition::of(state));
            return Ok(());
        }
        let appended = match &mut self.written {
            Some(written) => append(&self.host, place, written, state).await,
            None => Ok(false),
        };
        let done = match appended {
            Ok(true) => Ok(()),
            Ok(false) => self.rewrite(state).await,
            Err(error) => {
                tracing::warn!(%error, "failed to append to the cache; rewriting it");
                self.rewrite(state).await
            }
        };
        if let Err(error) = done {
            self.written = None;
            if let Some(place) = &self.cache_file {
                remove_in_background(&self.host, &place.file).await?;
            }
            tracing::warn!(code = %code::DISK, %error, "keeping the cache in memory only for now");
        }
        self.saved_cache_position
            .send_replace(SavedCachePosition::of(state));
        Ok(())
    }

    async fn rewrite(&mut self, state: &AgentState) -> io::Result<()> {
        let (Some(place), Some(agent)) = (&self.cache_file, &self.agent) else {
            return Ok(());
        };
        let salt = draw_bytes::<KEY_LEN>(self.host.entropy.as_ref());
        let context = context(&self.empty_state, agent);
        let mut sealer = FrameSealer::new(&place.key, salt, &context).map_err(io::Error::other)?;
        let (disk, path) = (Arc::clone(&self.host.disk), place.file.clone());
        let (empty, snapshot) = (self.empty_state.clone(), state.clone());
        // Encoding all entries is too slow to run on a thread that also serves workloads.
        let write = move || {
            let mut file = sealer.header();
            for frame in CacheFrame::snapshot(&empty, &snapshot) {
                let plain = Zeroizing::new(frame.encode_to_vec());
                file.extend(sealer.seal(&plain).map_err(io::Error::other)?);
            }
            disk.write_atomic(&path, &file, disk::MODE_SECRET)?;
            io::Result::Ok((sealer, file.len()))
        };
        self.written = None;
        let (sealer, length) = self.host.disk.run(write).await??;
        self.written = Some(WrittenFile {
            sealer: Some(sealer),
            length,
            compact_length: length,
            state: state.clone(),
        });
        Ok(())
    }
}

/// Appends the changes. Returns false if the file should be rewritten instead.
async fn append(
    host: &Host,
    cache_file: &CacheFile,
    written: &mut WrittenFile,
    state: &AgentState,
) -> io::Result<bool> {
    let Some(frame) = CacheFrame::diff(&written.state, state) else {
        written.state = state.clone();
        return Ok(true);
    };
    let plain = Zeroizing::new(frame.encode_to_vec());
    let live = written
        .compact_length
        .saturating_mul(COMPACT_FACTOR)
        .max(COMPACT_BYTES_MIN);
    if written.length.saturating_add(plain.len()) > live {
        return Ok(false);
    }
    let Some(sealer) = &mut written.sealer else {
        return Ok(false);
    };
    let sealed = sealer.seal(&plain).map_err(io::Error::other)?;
    let length = written.length.saturating_add(sealed.len());
    let (disk, path) = (Arc::clone(&host.disk), cache_file.file.clone());
    let expected = written.length;
    let append = move || {
        // Appending to a deleted file would create one without a header.
        check_length(&*disk, &path, expected)?;
        disk.append(&path, &sealed)
    };
    host.disk.run(append).await??;
    written.length = length;
    written.state = state.clone();
    Ok(true)
}

fn check_length(disk: &dyn disk::Disk, path: &Path, expected: usize) -> io::Result<()> {
    let length = disk.length(path)?;
    if usize::try_from(length) == Ok(expected) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it has {length} bytes instead of {expected}"
    )))
}

/// Returns the encryption context that binds a file to one agent.
fn context(empty_state: &AgentState, agent: &str) -> Vec<u8> {
    format!("{}\0{agent}", empty_state.trust_domain).into_bytes()
}

type ReadError = Box<dyn std::error::Error + Send + Sync>;

fn read(
    host: &Host,
    cache_file: &CacheFile,
    context: &[u8],
    empty_state: &AgentState,
    now: Timestamp,
) -> Result<Option<WrittenFile>, ReadError> {
    let file = match host.disk.read(&cache_file.file) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let opened = frames::open(&file, &cache_file.key, context)?;
    let mut state = empty_state.clone();
    for frame in &opened.frames {
        CacheFrame::replay(frame, &mut state, now)?;
    }
    if opened.is_truncated {
        tracing::info!("dropping the end of the cache, which was corrupted by a crash");
    }
    Ok(Some(WrittenFile {
        sealer: None,
        length: file.len(),
        compact_length: file.len(),
        state,
    }))
}

fn remove(host: &Host, file: &Path) {
    if let Err(error) = remove_checked(host, file) {
        tracing::warn!(code = %code::DISK, %error, "failed to remove the old cache");
    }
}

async fn remove_in_background(host: &Host, file: &Path) -> io::Result<()> {
    let (remover, file) = (host.clone(), file.to_owned());
    host.disk
        .run(move || remove_checked(&remover, &file))
        .await?
}

fn remove_checked(host: &Host, file: &Path) -> io::Result<()> {
    match host.disk.remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
