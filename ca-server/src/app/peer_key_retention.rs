//! Deletes the oldest renewed peer keys. Recent ones are kept, because older copies of the data directory need them.
//!
//! A list in the keys directory records their order, since file times depend on the clock and do not survive a copy.

use std::io;
use std::path::Path;

use mintmark_runtime::disk::{Disk, MODE_SECRET};

/// Followed by the SHA-256 of the public key.
pub(super) const RENEWED_KEY_PREFIX: &str = "peer.key.";
/// The names of the renewed keys, oldest first.
pub(super) const KEY_LIST_FILE: &str = "peer-keys.list";
/// About two years of renewals.
const KEPT_KEYS: usize = 24;

/// Deletes the listed keys beyond the newest [`KEPT_KEYS`], except `current`, and adds new keys to the list.
pub(super) fn prune(disk: &dyn Disk, keys_dir: &Path, current: &Path) -> io::Result<()> {
    let path = keys_dir.join(KEY_LIST_FILE);
    let list = match disk.read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let mut unlisted = disk.list(keys_dir)?;
    unlisted.retain(|name| name.starts_with(RENEWED_KEY_PREFIX));
    let mut names = Vec::new();
    for line in String::from_utf8_lossy(&list).lines() {
        names.extend(unlisted.extract_if(.., |name| name == line));
    }
    // Only a renewal adds a key, and only then is it certain that no listed key awaits its certificate.
    if !unlisted.iter().any(|name| keys_dir.join(name) == current) {
        return Ok(());
    }
    for name in names.drain(..names.len().saturating_sub(KEPT_KEYS)) {
        disk.remove_file(&keys_dir.join(name))?;
    }
    names.append(&mut unlisted);
    disk.write_atomic(&path, names.join("\n").as_bytes(), MODE_SECRET)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::disk::MODE_DIRECTORY;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    #[tokio::test]
    async fn ten_years_of_renewals_leave_the_newest_keys_and_all_other_files() {
        let disk = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host().disk;
        let keys = Path::new("/keys");
        disk.create_dir_all(keys, MODE_DIRECTORY).unwrap();
        let write = |path: &Path| {
            disk.write_atomic(path, b"peer.key\n\xff", MODE_SECRET)
                .unwrap()
        };
        let key = |month| keys.join(format!("{RENEWED_KEY_PREFIX}{month}"));
        write(&keys.join("peer.key"));
        write(&keys.join(KEY_LIST_FILE));
        for month in 0..=120 {
            write(&key(month));
            prune(&*disk, keys, &key(month)).unwrap();
        }
        // An old copy of the data directory selects the oldest key.
        prune(&*disk, keys, &key(96)).unwrap();
        assert!(
            (0..=120)
                .filter(|month| disk.read(&key(*month)).is_ok())
                .eq(96..=120)
        );
        assert!(disk.read(&keys.join("peer.key")).is_ok());
    }
}
