//! Records rejected PINs on disk, because a token locks after a few failed logins.
//!
//! The record is shared by all processes that use the directory, and survives a crash loop. Each login attempt is
//! recorded in advance. Rejected PINs are stored only as digests, and only until a login succeeds, because a mistyped
//! PIN is usually close to the correct PIN.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_pkcs11::Login;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_DIRECTORY, MODE_SECRET};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::Pkcs11Config;
use crate::KeyContext;

/// The line for an attempt whose outcome is unknown. The other lines are digests.
const ATTEMPT_LINE: &str = "attempting";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The record for one token and PIN file, locked against concurrent logins.
pub(super) struct LoginRecord {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The contents when the lock was taken.
    lines: Vec<String>,
    pin_digest: String,
    _lock: Box<dyn DiskLock>,
}

impl LoginRecord {
    /// Fails with `WouldBlock` if the lock is still held after `patience`.
    pub(super) async fn lock(
        context: &KeyContext,
        config: &Pkcs11Config,
        pin: &str,
        patience: Duration,
    ) -> io::Result<Self> {
        let (disk, directory) = (Arc::clone(&context.host.disk), &context.state_dir);
        let subject = format!("{}\0{}", config.token, config.pin_file.display());
        let name = hex::encode(&Sha256::digest(&subject)[..8]);
        let path = directory.join(format!("pkcs11-{name}.login"));
        let lock_path = path.with_extension("lock");
        if !disk.exists(directory)? {
            disk.create_dir_all(directory, MODE_DIRECTORY)?;
            adopt_parent_owner(&*disk, directory);
        }
        let is_new = !disk.exists(&lock_path)?;
        let deadline = Instant::now() + patience;
        let lock = loop {
            match disk.lock_exclusive(&lock_path) {
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
                {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                }
                locked => break locked?,
            }
        };
        if is_new {
            adopt_parent_owner(&*disk, &lock_path);
        }
        let content = match disk.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content?,
        };
        let content = String::from_utf8_lossy(&content);
        let pin_digest = Sha256::new().chain_update(&subject).chain_update(pin);
        Ok(Self {
            lines: content.lines().map(str::to_owned).collect(),
            pin_digest: hex::encode(pin_digest.finalize()),
            disk,
            path,
            _lock: lock,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_rejected(&self) -> bool {
        self.lines.contains(&self.pin_digest)
    }

    pub(super) fn is_after_interruption(&self) -> bool {
        self.lines.iter().any(|line| line == ATTEMPT_LINE)
    }

    /// Durably records the outcome of this attempt, replacing the outcome stored by an earlier
    /// call.
    pub(super) async fn store(&self, login: Login) -> io::Result<()> {
        let mut lines: Vec<&str> = self.lines.iter().map(String::as_str).collect();
        if login != Login::NotAttempted {
            lines.retain(|line| *line != ATTEMPT_LINE);
        }
        match login {
            Login::NotAttempted => {}
            Login::Accepted => lines.clear(),
            Login::Rejected => lines.push(&self.pin_digest),
            Login::Unknown => lines.push(ATTEMPT_LINE),
        }
        let (disk, path, content) = (Arc::clone(&self.disk), self.path.clone(), lines.join("\n"));
        let write = move || {
            disk.write_atomic(&path, content.as_bytes(), MODE_SECRET)?;
            adopt_parent_owner(&*disk, &path);
            Ok(())
        };
        self.disk.run(write).await?
    }
}

/// Ensures that the server can use files created by root, for example by `doctor`. For other users, the call fails
/// harmlessly.
fn adopt_parent_owner(disk: &dyn Disk, path: &Path) {
    if let Some(Ok(owner)) = path.parent().map(|parent| disk.owner(parent)) {
        let _ = disk.change_owner(path, owner);
    }
}
