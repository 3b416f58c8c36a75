//! One log of an archive, presented as a plain C2SP log. Only [`ArchivedLog::verified`] verifies anything.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mintmark_runtime::Host;
use mintmark_tlog::checked_tiles::{CheckedTiles, TileMismatch, edge_tiles};
use mintmark_tlog::checkpoint::Checkpoint;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, decode_bundle, decode_hashes};
use mintmark_tlog::tree::HASH_LENGTH;

use crate::layout::{
    CHECKPOINT, CHECKPOINTS, DESCRIPTION, ERASED_SUFFIX, LOGS_MAX, LogDescription, checkpoint_path,
    checkpoint_size, join, log_epoch, tile_path,
};
use crate::{
    ArchiveConfig, ArchiveError, ArchivePart, ArchiveUrl, ObjectError, ObjectStore, VerifiedTiles,
};

/// More than one, so that a stray file does not hide the newest checkpoint.
const CHECKPOINTS_LISTED: usize = 16;

#[derive(Debug, Clone)]
pub struct ArchivedLog {
    store: Arc<dyn ObjectStore>,
    /// Empty if the store's root is the log's directory.
    directory: String,
    description: LogDescription,
}

impl ArchivedLog {
    /// Opens the log in the directory `log`. The default is the store's root if that is a log, or else the latest epoch.
    ///
    /// # Errors
    /// [`ArchiveError::NoLog`] if there is no such log, or the choice is ambiguous.
    pub fn open(
        store: Arc<dyn ObjectStore>,
        log: Option<&str>,
    ) -> BoxFuture<'_, Result<Self, ArchiveError>> {
        Box::pin(async move {
            let directory = log.unwrap_or_default().to_owned();
            let path = join(&directory, DESCRIPTION);
            let Some(content) = store.get_if_readable(&path).await? else {
                if let Some(log) = Self::without_description(&store, &directory).await? {
                    return Ok(log);
                }
                if log.is_some() {
                    return Err(ArchiveError::NoLog(format!(
                        "the archive does not contain the log {directory}"
                    )));
                }
                let names = store.list("", LOGS_MAX).await?;
                return Self::open(store, Some(latest_log(&names)?)).await;
            };
            let mut description =
                LogDescription::parse(&content).ok_or(ArchiveError::Altered { path })?;
            // A copy of the directory may have another name.
            if let Some(own) = description.parts.last_mut() {
                own.log.clone_from(&directory);
            }
            Ok(Self {
                store,
                directory,
                description,
            })
        })
    }

    /// A lifecycle rule deletes the description before the log's other objects, but after all earlier parts.
    async fn without_description(
        store: &Arc<dyn ObjectStore>,
        directory: &str,
    ) -> Result<Option<Self>, ObjectError> {
        let mut log = Self {
            store: Arc::clone(store),
            directory: directory.to_owned(),
            description: LogDescription::default(),
        };
        let Some(note) = log.newest_checkpoint().await? else {
            return Ok(None);
        };
        log.description.origin = String::from_utf8_lossy(&note)
            .chars()
            .take_while(|one| !one.is_control())
            .collect();
        log.description.parts.push(ArchivePart {
            log: directory.to_owned(),
            first: 0,
        });
        Ok(Some(log))
    }

    /// Returns the sizes of the newest checkpoints in a log's directory, in descending order.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn checkpoint_sizes(
        store: &dyn ObjectStore,
        log: &str,
    ) -> Result<Vec<u64>, ObjectError> {
        let names = store
            .list(&join(log, CHECKPOINTS), CHECKPOINTS_LISTED)
            .await?;
        Ok(names
            .iter()
            .filter_map(|name| checkpoint_size(name))
            .collect())
    }

    /// Opens the log at `url`, or the latest log of the archive at `url`, with settings from the environment.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_url(host: &Host, url: ArchiveUrl) -> BoxFuture<'_, Result<Self, ArchiveError>> {
        Box::pin(async move {
            let store = |url| crate::open(host, &ArchiveConfig::from_url(url));
            let log = Self::open(store(url.clone())?, None).await?;
            match url.split_last() {
                // The earlier parts are in sibling directories.
                Some((parent, name)) if log.directory.is_empty() && log.parts().len() > 1 => {
                    Self::open(store(parent)?, Some(name)).await
                }
                _ => Ok(log),
            }
        })
    }

    #[must_use]
    pub fn origin(&self) -> &str {
        &self.description.origin
    }

    /// Returns the verifier key that the archive claims for the log. It is empty if the description has expired.
    #[must_use]
    pub fn vkey(&self) -> &str {
        &self.description.vkey
    }

    #[must_use]
    pub fn parts(&self) -> &[ArchivePart] {
        &self.description.parts
    }

    /// See [`LogDescription::follows`].
    #[must_use]
    pub fn follows(&self) -> &BTreeMap<String, u64> {
        &self.description.follows
    }

    #[must_use]
    pub fn directory(&self) -> &str {
        &self.directory
    }

    #[must_use]
    pub fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store)
    }

    /// Reads the newest checkpoint or a tile by its C2SP path. An entry bundle may contain placeholders.
    ///
    /// # Errors
    /// If the store fails.
    pub fn read<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, ObjectError>> {
        Box::pin(async move {
            if let Ok(tile) = path.parse() {
                return self.tile(tile).await;
            }
            if path == CHECKPOINT {
                return self.newest_checkpoint().await;
            }
            self.store.get(&join(&self.directory, path)).await
        })
    }

    /// Returns a reader for the tree of an archived checkpoint, whose signature the caller has verified.
    ///
    /// # Errors
    /// If the store fails, or the checkpoint's partial tiles are missing or altered.
    pub fn verified<'a>(
        &'a self,
        checkpoint: &'a Checkpoint,
    ) -> BoxFuture<'a, Result<VerifiedTiles, ArchiveError>> {
        Box::pin(async move {
            let (mut edge, mut paths) = (Vec::new(), Vec::new());
            for tile in edge_tiles(checkpoint.size) {
                let path = tile_path(self.parts(), tile);
                let Some(content) = self.tile(tile).await? else {
                    return Err(ArchiveError::Missing { path });
                };
                edge.push(decode_hashes(&content).unwrap_or_default().to_vec());
                paths.push(path);
            }
            let path = match CheckedTiles::open(checkpoint, edge) {
                Ok(tree) => {
                    return Ok(VerifiedTiles::new(
                        self.store(),
                        self.parts().to_vec(),
                        tree,
                    ));
                }
                Err(TileMismatch::Altered(tile)) => tile_path(self.parts(), tile),
                Err(_) => paths.join(" or "),
            };
            Err(ArchiveError::Altered { path })
        })
    }

    /// Adding objects, which even a write-once store allows, must not make an old checkpoint pass as the newest. A note
    /// under the name of another size is therefore returned as empty, and the copy at `checkpoint` is never used.
    async fn newest_checkpoint(&self) -> Result<Option<Bytes>, ObjectError> {
        let sizes = Self::checkpoint_sizes(&*self.store, &self.directory).await?;
        let Some(&size) = sizes.first() else {
            return Ok(None);
        };
        let path = checkpoint_path(&self.directory, size);
        let note = self.store.get(&path).await?;
        let size = size.to_string();
        Ok(note.map(|mut note| {
            if note.split(|byte| *byte == b'\n').nth(1) != Some(size.as_bytes()) {
                note.clear();
            }
            note
        }))
    }

    /// Partial tiles exist only for archived checkpoints. Other widths are cut from the full tile.
    async fn tile(&self, tile: TileId) -> Result<Option<Bytes>, ObjectError> {
        let full = TileId {
            width: TILE_WIDTH as u16,
            ..tile
        };
        match self.object(tile).await? {
            None if tile != full => Ok(self.object(full).await?.map(|content| cut(content, tile))),
            found => Ok(found),
        }
    }

    async fn object(&self, tile: TileId) -> Result<Option<Bytes>, ObjectError> {
        let path = tile_path(self.parts(), tile);
        match self.store.get(&path).await? {
            None if tile.level == TileLevel::Entries => {
                self.store.get(&(path + ERASED_SUFFIX)).await
            }
            found => Ok(found),
        }
    }
}

fn cut(mut full: Bytes, tile: TileId) -> Bytes {
    let width = usize::from(tile.width);
    let length = match tile.level {
        TileLevel::Hashes(_) => width * HASH_LENGTH,
        TileLevel::Entries => {
            let leaves = decode_bundle(&full).unwrap_or_default();
            leaves
                .iter()
                .take(width)
                .map(|leaf| size_of::<u16>() + leaf.len())
                .sum()
        }
    };
    full.truncate(length);
    full
}

fn latest_log(names: &[String]) -> Result<&str, ArchiveError> {
    let latest = names.iter().filter_map(|name| log_epoch(name)).max();
    let names = names.iter().map(String::as_str);
    let logs: Vec<_> = names
        .filter(|name| latest.is_some() && log_epoch(name) == latest)
        .collect();
    match logs[..] {
        [log] => Ok(log),
        [] => Err(ArchiveError::NoLog(
            "this location contains no archived audit log".to_owned(),
        )),
        _ => Err(ArchiveError::NoLog(format!(
            "the archive contains several logs of the same epoch; append one of them to the URL: {}",
            logs.join(", ")
        ))),
    }
}
