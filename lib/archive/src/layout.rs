//! The paths and the descriptive objects of an archive.
//!
//! ```text
//! cluster                     identifies the cluster that owns the archive
//! LOG/log                     a `LogDescription`; each epoch has its own LOG
//! LOG/tile/…                  hash tiles and entry bundles (C2SP tlog-tiles)
//! LOG/tile/entries/N.erased   takes the place of bundle N if that has placeholders
//! LOG/index/…                 the search index, which only servers read
//! LOG/checkpoints/…           every archived checkpoint, newest first
//! LOG/checkpoint              a copy of the newest one, if the store allows replacing it
//! ```
//!
//! A restore continues the tree in a new LOG. Tiles that servers had already released stay in the earlier directories,
//! so a log consists of one or more parts.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use mintmark_tlog::tile::{TILE_WIDTH, TileId};

use crate::ArchivePart;

/// Bounds a listing of the archive's root.
pub const LOGS_MAX: usize = 1000;
pub const CLUSTER: &str = "cluster";
pub const DESCRIPTION: &str = "log";
pub const CHECKPOINT: &str = "checkpoint";
pub const CHECKPOINTS: &str = "checkpoints";
/// Placeholders do not hash to the tree, so other C2SP clients must not find them at a bundle's standard path.
pub const ERASED_SUFFIX: &str = ".erased";

/// Returns true if `text` is a path segment that needs no escaping, and cannot refer to a parent directory.
pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !text.is_empty() && !text.starts_with('.') && text.bytes().all(is_allowed)
}

#[must_use]
pub fn join(directory: &str, name: &str) -> String {
    match directory {
        "" => name.to_owned(),
        _ => format!("{directory}/{name}"),
    }
}

/// Returns the directory of the log with this origin.
#[must_use]
pub fn log_name(origin: &str) -> &str {
    origin.rsplit('/').next().unwrap_or(origin)
}

/// Returns the epoch of a log, or `None` if `name` is not a log's directory.
#[must_use]
pub fn log_epoch(name: &str) -> Option<u64> {
    let (epoch, suffix) = name.split_once('-').unwrap_or((name, ""));
    epoch
        .parse()
        .ok()
        .filter(|_| suffix.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns the index after the last leaf that a tile covers.
#[must_use]
pub fn tile_end(tile: TileId) -> u64 {
    let (height, first, count) = tile.node_range();
    let leaves_per_node = 2_u64.saturating_pow(height.into());
    first
        .saturating_add(count.into())
        .saturating_mul(leaves_per_node)
}

/// A full tile is in the part that has its last leaf. Partial tiles belong to checkpoints, which are in the last part.
#[must_use]
pub fn tile_path(parts: &[ArchivePart], tile: TileId) -> String {
    let is_partial = u64::from(tile.width) < TILE_WIDTH;
    let part = parts
        .iter()
        .rfind(|part| is_partial || part.first < tile_end(tile));
    let log = part.or(parts.first()).map_or("", |part| &part.log);
    join(log, &tile.to_string())
}

/// Returns the tile that is stored at a path.
#[must_use]
pub fn tile_at(path: &str) -> Option<TileId> {
    let (_, tile) = path.split_once('/')?;
    tile.trim_end_matches(ERASED_SUFFIX).parse().ok()
}

/// Returns the events that the tile at a path covers.
#[must_use]
pub fn events_at(path: &str) -> Option<Range<u64>> {
    let tile = tile_at(path)?;
    Some(tile_end(TileId { width: 0, ..tile })..tile_end(tile))
}

/// S3 lists only in ascending order, so the name starts with a number that decreases as the log grows.
#[must_use]
pub fn checkpoint_path(log: &str, size: u64) -> String {
    join(log, &join(CHECKPOINTS, &checkpoint_name(size)))
}

#[must_use]
pub fn checkpoint_name(size: u64) -> String {
    format!("{:020}-{size}", !size)
}

/// Parses a name in the directory of checkpoints. Other spellings of the numbers would sort out of order.
#[must_use]
pub fn checkpoint_size(name: &str) -> Option<u64> {
    let size = name.split_once('-')?.1.parse().ok()?;
    (checkpoint_name(size) == name).then_some(size)
}

/// The content of `LOG/log`. It is not signed, so a verifier needs another source for the key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogDescription {
    pub origin: String,
    pub vkey: String,
    /// Ends with the log's own part.
    pub parts: Vec<ArchivePart>,
    /// The sizes of the other logs when this one was added. If one has grown since, two clusters ran at once.
    pub follows: BTreeMap<String, u64>,
}

impl LogDescription {
    /// Parses a description. Unknown lines are ignored, so that later releases can add some.
    #[must_use]
    pub fn parse(content: &[u8]) -> Option<Self> {
        let mut log = Self::default();
        for line in std::str::from_utf8(content).ok()?.lines() {
            match line.split_once(' ') {
                _ if line.contains(char::is_control) => return None,
                Some(("origin", origin)) => origin.clone_into(&mut log.origin),
                Some(("vkey", vkey)) => vkey.clone_into(&mut log.vkey),
                Some(("part", part)) => {
                    let (name, first) = part.split_once(' ').filter(|(name, _)| is_name(name))?;
                    log.parts.push(ArchivePart {
                        log: name.to_owned(),
                        first: first.parse().ok()?,
                    });
                }
                Some(("follows", other)) => {
                    let (name, size) = other.split_once(' ')?;
                    log.follows.insert(name.to_owned(), size.parse().ok()?);
                }
                _ => {}
            }
        }
        (log.parts.last()?.log == log_name(&log.origin)).then_some(log)
    }
}

impl fmt::Display for LogDescription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "origin {}\nvkey {}", self.origin, self.vkey)?;
        for (log, size) in &self.follows {
            writeln!(f, "follows {log} {size}")?;
        }
        let mut parts = self.parts.iter();
        parts.try_for_each(|part| writeln!(f, "part {} {}", part.log, part.first))
    }
}
