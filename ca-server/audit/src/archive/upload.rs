//! Writes tiles and checkpoints to the archive, and reads them back.
//!
//! Every write is preceded by a read. A correct object is therefore written once, even if the store ignores conditions,
//! and the same code repairs an object that is missing or altered.

use bytes::Bytes;
use mintmark_archive::ObjectError;
use mintmark_archive::layout::{
    CHECKPOINT, ERASED_SUFFIX, checkpoint_path, join, tile_end, tile_path,
};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::Checkpoint as SignedCheckpoint;
use mintmark_state::erased::{is_erased, stored_hash};
use mintmark_tlog::Checkpoint;
use mintmark_tlog::tile::{TileId, TileLevel, decode_bundle, encode_bundle};
use prost::Message as _;

use super::round::{Round, RoundError};
use crate::tail::{CHUNK_BYTES_MAX, read_when_stored};

impl Round {
    /// Ensures that the archive has a local tile. Returns its path if it is altered and cannot be replaced.
    pub(super) async fn store_tile(&self, tile: TileId) -> Result<Option<String>, RoundError> {
        let mut path = tile_path(&self.parts, tile);
        let hashes = Bytes::from(self.local_hashes(tile).await?);
        let (content, has_placeholders) = match tile.level {
            TileLevel::Hashes(_) => (hashes.clone(), false),
            TileLevel::Entries => self.local_bundle(tile, &hashes).await?,
        };
        if has_placeholders {
            path += ERASED_SUFFIX;
        }
        // Each server erased at its own pace, so an earlier leader may have written other placeholders.
        let is_valid = |found: &[u8]| {
            found == &content[..] || (has_placeholders && has_hashes(found, &hashes))
        };
        let is_stored = self.store_object(&path, content.clone(), &is_valid).await?;
        Ok((!is_stored).then_some(path))
    }

    /// Stores a checkpoint whose tiles are archived.
    pub(super) async fn store_checkpoint(
        &self,
        signed: &SignedCheckpoint,
    ) -> Result<(), RoundError> {
        let (path, note) = (
            checkpoint_path(&self.log, signed.size),
            Bytes::from(signed.note.clone()),
        );
        // An earlier leader may have written it with other cosignatures.
        let is_valid = |found: &[u8]| {
            self.open_checkpoint(found)
                .is_some_and(|found| signed.root == found.root)
        };
        if !self.store_object(&path, note.clone(), &is_valid).await? {
            return Err(self.not_stored(&path));
        }
        // Write-once stores refuse this in various ways. Only third-party clients read this copy.
        if let Err(error) = self
            .store()?
            .replace(&join(&self.log, CHECKPOINT), note)
            .await
        {
            tracing::debug!(%error, "failed to replace the archive's checkpoint");
        }
        Ok(())
    }

    pub(super) fn open_checkpoint(&self, note: &[u8]) -> Option<Checkpoint> {
        Checkpoint::open(std::str::from_utf8(note).ok()?, &self.key).ok()
    }

    /// Returns false if the store keeps an invalid object at this path.
    async fn store_object(
        &self,
        path: &str,
        content: Bytes,
        is_valid: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<bool, RoundError> {
        let store = self.store()?;
        let found = match store.get(path).await {
            // A replacement gets the default storage class and the current key.
            Err(ObjectError::Unreadable { .. }) => Some(Bytes::new()),
            found => found?,
        };
        match found {
            Some(found) if is_valid(&found) => return Ok(true),
            Some(_) => {
                match store.replace(path, content).await {
                    Err(ObjectError::Refused(_)) => return Ok(false),
                    replaced => replaced?,
                }
                tracing::warn!(path, "replaced an altered object in the audit archive");
            }
            None => {
                store.create(path, content).await?;
            }
        }
        match store.get(path).await? {
            Some(found) if is_valid(&found) => Ok(true),
            _ => Err(self.not_stored(path)),
        }
    }

    fn not_stored(&self, path: &str) -> RoundError {
        let url = &self.audit.archive.url;
        RoundError::Archive(format!(
            "{url}/{path} was missing or different when it was read back"
        ))
    }

    /// Returns an entry bundle, and whether it has placeholders.
    async fn local_bundle(&self, tile: TileId, hashes: &[u8]) -> Result<(Bytes, bool), RoundError> {
        let ((_, first, count), end) = (tile.node_range(), tile_end(tile));
        let mut leaves: Vec<Bytes> = Vec::new();
        while leaves.len() < usize::from(count) {
            let next = first + leaves.len() as u64;
            let read = read_when_stored(&*self.audit.leaves, next, end, CHUNK_BYTES_MAX).await;
            leaves.extend(read.map_err(RoundError::local)?);
        }
        let bundle = encode_bundle(&leaves).map_err(RoundError::local)?;
        // A write-once store would keep a corrupt bundle forever.
        if !has_hashes(&bundle, hashes) {
            return Err(RoundError::Local(format!(
                "{tile} does not match its hashes"
            )));
        }
        let has_placeholders = leaves.iter().any(|leaf| is_erased(leaf));
        // The record uses 0 for an unknown TTL.
        let ttl_ms = leaves
            .iter()
            .filter_map(|leaf| svid_ttl_ms(leaf))
            .fold(1, i64::max);
        let mut uploaded = self.uploaded.lock();
        uploaded.svid_ttl_max_ms = uploaded.svid_ttl_max_ms.max(ttl_ms);
        if has_placeholders {
            uploaded.erased_end = uploaded.erased_end.max(end);
        }
        Ok((bundle.into(), has_placeholders))
    }
}

fn has_hashes(bundle: &[u8], hashes: &[u8]) -> bool {
    let leaves = decode_bundle(bundle).unwrap_or_default();
    let found: Vec<_> = leaves.into_iter().map(stored_hash).collect();
    found.as_flattened() == hashes
}

fn svid_ttl_ms(stored: &[u8]) -> Option<i64> {
    let leaf = Leaf::decode(stored).ok()?;
    Some(leaf.issuance?.not_after_ms.saturating_sub(leaf.time_ms))
}
