//! Verifies a backup without restoring it.

use std::collections::{BTreeMap, VecDeque};
use std::io::Read;

use mintmark_identity::statement::TrustDomainKeyPin;

use super::log_copy::KnownLeaf;
use crate::content::{self, BackupContentError, VerifiedBackup};

/// A verified backup and the tail of its audit log.
#[derive(Debug)]
pub struct ExaminedBackup {
    /// Contents of the backup.
    pub verified: VerifiedBackup,
    /// The most recent leaves, keyed by index. If a copy of the log has different leaves, it belongs to another
    /// cluster.
    pub last_leaves: BTreeMap<u64, KnownLeaf>,
}

/// Number of leaves that are compared with a copy of the log.
const COMPARED_LEAVES: usize = 1_000;

/// Reads and verifies a whole backup.
///
/// # Errors
/// If the backup is invalid.
pub async fn examine_backup(
    input: &mut impl Read,
    expected_pin: Option<&TrustDomainKeyPin>,
) -> Result<ExaminedBackup, BackupContentError> {
    let mut last = VecDeque::new();
    let take = async |_, leaves: Vec<Vec<u8>>| {
        last.extend(leaves);
        last.drain(..last.len().saturating_sub(COMPARED_LEAVES));
        Ok::<_, BackupContentError>(())
    };
    let verified = content::read_backup(input, expected_pin, take).await?;
    let last = last.iter().filter_map(|leaf| KnownLeaf::decode(leaf));
    Ok(ExaminedBackup {
        verified,
        last_leaves: last.collect(),
    })
}
