//! Backups that were sent to a client, which has yet to confirm that it stored them.

use std::collections::VecDeque;
use std::sync::Arc;

use mintmark_backup::age::AgeRecipient;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use parking_lot::Mutex;

/// A client confirms as soon as its file is synced, so older receipts belong to clients that failed.
const RECEIPTS_MAX: usize = 32;

type Receipt = ([u8; 16], Vec<AgeRecipient>);

/// Unconfirmed backups. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct BackupReceipts(Arc<Mutex<VecDeque<Receipt>>>);

impl BackupReceipts {
    pub(super) fn issue(&self, recipients: Vec<AgeRecipient>, entropy: &dyn Entropy) -> Vec<u8> {
        let (id, mut receipts) = (draw_bytes(entropy), self.0.lock());
        receipts.push_front((id, recipients));
        receipts.truncate(RECEIPTS_MAX);
        id.to_vec()
    }

    /// Returns the backup's recipients. Each receipt is valid once.
    pub(super) fn redeem(&self, receipt: &[u8]) -> Option<Vec<AgeRecipient>> {
        let mut receipts = self.0.lock();
        let position = receipts.iter().position(|(id, _)| id == receipt)?;
        receipts.remove(position).map(|(_, recipients)| recipients)
    }
}
