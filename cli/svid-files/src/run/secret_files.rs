//! Stores secrets in files on an in-memory file system.
//!
//! The files are readable only by the current user and are replaced atomically. A file is removed as soon as its secret
//! is withdrawn, and all are removed when the command exits.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::{Exit, Failure, write_error};
use mintmark_identity::entropy::{draw_bytes, draw_u64};
use mintmark_identity::secret::SecretBytes;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};

use super::workload_secret::WorkloadSecretStream;

/// Linux's in-memory file system shared by all users.
const SHARED_MEMORY: &str = "/dev/shm";
/// Initial delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The secret files of one command.
pub struct SecretFiles<'a> {
    context: &'a Context,
    folder: Option<PathBuf>,
    files: Vec<SecretFile>,
}

struct SecretFile {
    path: PathBuf,
    /// `None` if the value is never updated.
    stream: Option<WorkloadSecretStream>,
}

impl<'a> SecretFiles<'a> {
    pub fn new(context: &'a Context) -> Self {
        Self {
            context,
            folder: None,
            files: Vec::new(),
        }
    }

    /// Writes a value to a new file with this name and returns its path.
    pub fn add(
        &mut self,
        name: &str,
        value: &SecretBytes,
        stream: Option<WorkloadSecretStream>,
    ) -> Result<PathBuf, Failure> {
        let folder = match &self.folder {
            Some(folder) => folder,
            None => self.folder.insert(create_folder(self.context)?),
        };
        let path = folder.join(name);
        write(&path, value, self.context)?;
        self.files.push(SecretFile {
            path: path.clone(),
            stream,
        });
        Ok(path)
    }

    /// Updates the files when their secrets change.
    pub async fn keep_updated(&mut self) -> Infallible {
        let context = self.context;
        let files = self.files.iter_mut();
        join_all(files.map(|file| file.keep_updated(context))).await;
        std::future::pending().await
    }

    /// Removes the files and their directory.
    pub fn remove(&self) -> Result<(), Failure> {
        for file in &self.files {
            self.context.remove(&file.path)?;
        }
        if let Some(folder) = &self.folder {
            // The command may have left its own files here, which must not be removed.
            let _ = self.context.host.disk.remove_folder(folder);
        }
        Ok(())
    }
}

impl SecretFile {
    async fn keep_updated(&mut self, context: &Context) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        let (mut complaints, mut pauses) = (
            RetryWarnings::default(),
            Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
        );
        loop {
            let next = stream.next().await;
            let Err(failure) = next.and_then(|value| write(&self.path, &value, context)) else {
                complaints.reset();
                pauses.reset();
                continue;
            };
            report_failure(&self.path, &failure, &mut complaints, context);
            loop {
                tokio::time::sleep(pauses.next_delay(draw_u64(&*context.host.entropy))).await;
                match WorkloadSecretStream::open(stream.name.clone(), context).await {
                    Ok(opened) => {
                        *stream = opened;
                        break;
                    }
                    Err(failure) => report_failure(&self.path, &failure, &mut complaints, context),
                }
            }
        }
    }
}

/// Warns about a failure to get a secret, and removes its file if access was denied.
fn report_failure(path: &Path, failure: &Failure, warnings: &mut RetryWarnings, context: &Context) {
    if failure.exit() != Exit::Denied {
        return warnings.warn_once(failure, "retrying; the file is unchanged");
    }
    match context.remove(path) {
        Ok(_) => warnings.warn_once(failure, "the file was removed; retrying"),
        Err(failure) => warnings.warn_once(&failure, "its secret was withdrawn; retrying"),
    }
}

fn write(path: &Path, value: &SecretBytes, context: &Context) -> Result<(), Failure> {
    context.write_with_owner(None, path, value.expose(), MODE_SECRET)
}

/// Creates a private directory on an in-memory file system.
fn create_folder(context: &Context) -> Result<PathBuf, Failure> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the environment names the directory for temporary files"
    )]
    let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let places = own.into_iter().chain([PathBuf::from(SHARED_MEMORY)]);
    let above = places
        .filter(|place| place.is_absolute())
        .find(|place| is_in_memory(place));
    let above = above.ok_or_else(|| {
        let what = "this machine has no in-memory file system for secret files";
        Failure::new("MM-3753", Exit::Usage, what).with_next_step(format!(
            "mount a tmpfs at {SHARED_MEMORY}, or name one in XDG_RUNTIME_DIR; or use --secret instead of --secret-file"
        ))
    })?;
    let name = hex::encode(draw_bytes::<16>(&*context.host.entropy));
    let folder = above.join(format!("mintmark-{name}"));
    let made = context.host.disk.create_dir_all(&folder, MODE_DIRECTORY);
    made.map_err(|e| write_error(&folder, &e))?;
    Ok(folder)
}

#[cfg(target_os = "linux")]
fn is_in_memory(folder: &Path) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};

    statfs(folder).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(folder: &Path) -> bool {
    nix::sys::statfs::statfs(folder).is_ok_and(|found| found.filesystem_type_name() == "tmpfs")
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_no_place_for_secrets() {
        assert!(is_in_memory(Path::new(SHARED_MEMORY)));
        assert!(!is_in_memory(Path::new("/proc")));
        assert!(!is_in_memory(Path::new("/no/such/place")));
    }
}
