//! The content of one simulated file: synced data with unsynced changes on top.
//!
//! Unless a sync has failed, reads return the synced content with all pending changes applied.

use std::collections::BTreeSet;

use super::survival::PendingWritesFate;

/// Space is taken in blocks of this size.
pub(super) const BLOCK_SIZE: u64 = 4096;

/// A change that is not synced.
#[derive(Debug, Clone)]
pub(super) enum PendingChange {
    /// A write. If it extends the file, any surviving part extends it too, and the new length may survive alone.
    /// Otherwise it depends on the preceding length change, and is lost with it.
    Write {
        offset: u64,
        bytes: Vec<u8>,
        extends: bool,
    },
    SetLength(u64),
}

/// Counts of pending changes by outcome.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SurvivalCounts {
    pub lost: u64,
    pub torn: u64,
    pub survived: u64,
}

#[derive(Debug, Clone)]
pub(super) struct SimFile {
    synced: Vec<u8>,
    now: Vec<u8>,
    pending: Vec<PendingChange>,
    pub mode: u32,
    /// Synced bytes with a flipped bit.
    flipped: BTreeSet<u64>,
    allocated: BTreeSet<u64>,
}

impl SimFile {
    pub fn new(mode: u32) -> Self {
        Self {
            synced: Vec::new(),
            now: Vec::new(),
            pending: Vec::new(),
            mode,
            flipped: BTreeSet::new(),
            allocated: BTreeSet::new(),
        }
    }

    /// A file with synced content.
    pub fn with_content(mode: u32, content: Vec<u8>) -> Self {
        let allocated = (0..(content.len() as u64).div_ceil(BLOCK_SIZE)).collect();
        Self {
            synced: content.clone(),
            now: content,
            allocated,
            ..Self::new(mode)
        }
    }

    pub fn length(&self) -> u64 {
        self.now.len() as u64
    }

    pub fn content(&self) -> &[u8] {
        &self.now
    }

    pub fn synced(&self) -> &[u8] {
        &self.synced
    }

    pub fn is_dirty(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn pending(&self) -> &[PendingChange] {
        &self.pending
    }

    pub fn used_bytes(&self) -> u64 {
        self.allocated.len() as u64 * BLOCK_SIZE
    }

    /// At most `length` bytes from `offset`, and whether a flipped bit is among them.
    pub fn read(&self, offset: u64, length: u64) -> (Vec<u8>, bool) {
        let start = offset.min(self.length());
        let end = start.saturating_add(length).min(self.length());
        let rotten = self.flipped.range(start..end).any(|at| self.is_cached(*at));
        (self.now[index(start)..index(end)].to_vec(), rotten)
    }

    /// How many of these bytes can be written when `free` bytes of space are left.
    pub fn bytes_that_fit(&self, offset: u64, length: usize, free: u64) -> usize {
        let end = offset + length as u64;
        let mut free = free / BLOCK_SIZE;
        for block in offset / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE) {
            if self.allocated.contains(&block) {
                continue;
            }
            if free == 0 {
                return index((block * BLOCK_SIZE).saturating_sub(offset));
            }
            free -= 1;
        }
        length
    }

    pub fn write(&mut self, offset: u64, bytes: Vec<u8>) {
        let end = offset + bytes.len() as u64;
        let extends = end > self.length();
        if extends {
            set_length(&mut self.now, index(end));
        }
        self.now[index(offset)..index(end)].copy_from_slice(&bytes);
        self.allocated
            .extend(offset / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE));
        self.pending.push(PendingChange::Write {
            offset,
            bytes,
            extends,
        });
    }

    pub fn set_length(&mut self, length: u64) {
        set_length(&mut self.now, index(length));
        self.forget_beyond(length);
        self.pending.push(PendingChange::SetLength(length));
    }

    /// Discards cached pages, so that synced content is read from the disk again.
    pub fn discard_cached(&mut self) {
        self.now.clone_from(&self.synced);
        for change in &self.pending {
            match change {
                PendingChange::SetLength(length) => set_length(&mut self.now, index(*length)),
                PendingChange::Write { offset, bytes, .. } => {
                    let (start, end) = (index(*offset), index(*offset) + bytes.len());
                    if end > self.now.len() {
                        set_length(&mut self.now, end);
                    }
                    self.now[start..end].copy_from_slice(bytes);
                }
            }
        }
    }

    pub fn sync(&mut self) {
        self.settle(&PendingWritesFate::everything());
    }

    /// Simulates a power cut: only synced content and the changes that `fate` keeps remain.
    pub fn crash(&mut self, fate: &PendingWritesFate) -> SurvivalCounts {
        let settled = self.settle(fate);
        self.now.clone_from(&self.synced);
        self.forget_beyond(self.length());
        settled
    }

    /// Applies `fate` without a power cut. Dropped changes remain readable, but no later sync writes them.
    pub fn settle(&mut self, fate: &PendingWritesFate) -> SurvivalCounts {
        let mut settled = SurvivalCounts::default();
        for (number, change) in std::mem::take(&mut self.pending).into_iter().enumerate() {
            let (alive, whole) = match change {
                PendingChange::SetLength(length) => {
                    let alive = fate.keeps_length(number);
                    if alive {
                        set_length(&mut self.synced, index(length));
                    }
                    (alive, alive)
                }
                PendingChange::Write {
                    offset,
                    bytes,
                    extends,
                } => {
                    let (parts, whole) = fate.surviving(number, offset, bytes.len());
                    let end = index(offset) + bytes.len();
                    if extends && fate.keeps_length(number) && end > self.synced.len() {
                        set_length(&mut self.synced, end);
                    }
                    for part in &parts {
                        let from = index(part.start - offset)..index(part.end - offset);
                        self.put(part.start, &bytes[from], extends);
                    }
                    (!parts.is_empty(), whole)
                }
            };
            match (alive, whole) {
                (_, true) => settled.survived += 1,
                (true, false) => settled.torn += 1,
                (false, false) => settled.lost += 1,
            }
        }
        settled
    }

    fn put(&mut self, offset: u64, bytes: &[u8], extends: bool) {
        let (start, end) = (index(offset), index(offset) + bytes.len());
        if extends && end > self.synced.len() {
            set_length(&mut self.synced, end);
        }
        let end = end.min(self.synced.len());
        if start < end {
            self.synced[start..end].copy_from_slice(&bytes[..end - start]);
            self.flipped
                .retain(|at| !(start..end).contains(&index(*at)));
        }
    }

    /// Flips a bit of the synced data. Returns false if the bit is out of range.
    pub fn flip(&mut self, bit: u64) -> bool {
        let (at, mask) = (bit / 8, 1 << (bit % 8));
        let is_read = self.is_cached(at);
        let Some(byte) = self.synced.get_mut(index(at)) else {
            return false;
        };
        *byte ^= mask;
        self.flipped.insert(at);
        if let Some(byte) = self.now.get_mut(index(at))
            && is_read
        {
            *byte ^= mask;
        }
        true
    }

    /// Returns true if this byte has not been overwritten since it was synced.
    fn is_cached(&self, at: u64) -> bool {
        self.now.get(index(at)) == self.synced.get(index(at))
    }

    fn forget_beyond(&mut self, length: u64) {
        self.flipped.split_off(&length);
        self.allocated.split_off(&length.div_ceil(BLOCK_SIZE));
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated file fits into memory")
}

/// Like `Vec::resize`, which writes one byte at a time in an unoptimised build.
fn set_length(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.append(&mut vec![0; length.saturating_sub(bytes.len())]);
}
