//! Dry runs of a restore and of a recovery.
//!
//! Operators delete their data after a dry run passes, so it runs the same code up to and including the start of the
//! epoch. Only the writing of the stores is replaced, by a check that they will fit.

use std::path::Path;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use mintmark_backup::restore::denials::LostDenial;
use mintmark_backup::restore::new_epoch::NewEpoch;
use mintmark_backup::restore::{RestoreReport, salvage};
use mintmark_consensus::store::StorePaths;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;

use super::scratch_disk::{ScratchDisk, existing_ancestor};
use super::{RestorableBackup, RestoreError, prepare_from_backup, prepare_from_survivor};
use crate::config::Config;

/// Covers the size of empty stores.
const STORE_OVERHEAD_BYTES: u64 = 4 << 20;

/// Returns what [`super::restore_from_backup`] would return once the data and keys directories have been emptied.
///
/// # Errors
/// If that restore would fail, or the disk may be too small.
pub fn from_backup<'a>(
    host: &'a Host,
    config: &'a Config,
    backup: RestorableBackup,
    lost_denials: &'a [LostDenial],
    taken_epoch: u64,
) -> LocalBoxFuture<'a, Result<RestoreReport, RestoreError>> {
    Box::pin(async move {
        let emptied = [config.data_dir.clone(), config.keys_dir.clone()];
        let scratch = Arc::new(ScratchDisk::new(Arc::clone(&host.disk), emptied));
        let log_bytes = backup.contents().leaf_bytes;
        let (_, epoch) =
            prepare_from_backup(host, scratch, config, backup, lost_denials, taken_epoch).await?;
        let freed = allocated_bytes_under(&*host.disk, &config.data_dir);
        check_space(host, config, &epoch, log_bytes, freed)?;
        Ok(epoch.report()?)
    })
}

/// Returns what [`super::restore_from_survivor`] would return.
///
/// # Errors
/// If that recovery would fail, or the disk may be too small.
pub fn from_survivor<'a>(
    host: &'a Host,
    config: &'a Config,
    lost_denials: &'a [LostDenial],
) -> LocalBoxFuture<'a, Result<RestoreReport, RestoreError>> {
    Box::pin(async move {
        let (files, epoch, leaves) = prepare_from_survivor(host, config, lost_denials).await?;
        salvage::check_leaves(&leaves, epoch.state().audit_storage().released).await?;
        let leaves_file = StorePaths::new(files.raft_folder()).leaves_file();
        let log_bytes = host.disk.allocated_bytes(&leaves_file).unwrap_or(0);
        check_space(host, config, &epoch, log_bytes, 0)?;
        Ok(epoch.report()?)
    })
}

fn check_space(
    host: &Host,
    config: &Config,
    epoch: &NewEpoch,
    log_bytes: u64,
    freed_bytes: u64,
) -> Result<(), RestoreError> {
    let space = host
        .disk
        .space(existing_ancestor(&*host.disk, &config.data_dir));
    let Some(space) = space.ok().filter(|space| space.total_bytes > 0) else {
        return Ok(());
    };
    // Stores round large values up to a power of two.
    let needed = epoch
        .encoded_bytes()
        .saturating_mul(2)
        .saturating_add(log_bytes)
        .saturating_add(STORE_OVERHEAD_BYTES);
    let available = space.free_bytes.saturating_add(freed_bytes);
    if needed <= available {
        return Ok(());
    }
    Err(RestoreError::NoSpace {
        path: config.data_dir.clone(),
        needed,
        available,
    })
}

fn allocated_bytes_under(disk: &dyn Disk, path: &Path) -> u64 {
    let Ok(names) = disk.list(path) else {
        return disk.allocated_bytes(path).unwrap_or(0);
    };
    let children = names.iter().map(|name| path.join(name));
    let children = children.filter(|child| matches!(disk.link_target(child), Ok(None)));
    children
        .map(|child| allocated_bytes_under(disk, &child))
        .fold(0, u64::saturating_add)
}
