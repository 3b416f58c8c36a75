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
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::disk::MODE_SECRET;
use tokio::time::Instant;

use super::workload_secret::WorkloadSecretStream;
use crate::temporary::{SHARED_MEMORY, create_private_directory, parent_directories};

/// Initial delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum reconnection delay while no agent is listening. These retries put no load on the servers.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);
/// Maximum delay while the agent waits for a dependency or a server.
const UNAVAILABLE_DELAY_MAX: Duration = Duration::from_secs(4);
/// How long a file is kept while the agent is unavailable, equal to the default SVID TTL. An agent that was banned
/// while it was down exits without notifying its workloads.
const AGENT_ABSENCE_MAX: Duration = Duration::from_secs(3600);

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

    /// Removes the files and their directory, and returns an error for each file that remains.
    pub fn remove(&self) -> Vec<Failure> {
        let removed = self.files.iter().map(|one| self.context.remove(&one.path));
        let failures = removed.filter_map(Result::err).collect();
        if let Some(folder) = &self.folder {
            // The command may have left its own files here, which must not be removed.
            let _ = self.context.host.disk.remove_folder(folder);
        }
        failures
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
            let Err(mut failure) = next.and_then(|value| write(&self.path, &value, context)) else {
                complaints.reset();
                pauses.reset();
                continue;
            };
            let mut outage = Outage::default();
            *stream = loop {
                let is_revoked = outage.record(&failure);
                report_failure(&self.path, &failure, is_revoked, &mut complaints, context);
                let delay = pauses.next_delay(draw_u64(&*context.host.entropy));
                tokio::time::sleep(outage.limit_delay(delay)).await;
                match WorkloadSecretStream::open(stream.name.clone(), context).await {
                    Ok(opened) => break opened,
                    Err(next) => failure = next,
                }
            };
        }
    }
}

/// A series of failed attempts to fetch a secret.
#[derive(Default)]
struct Outage {
    agent_absent_since: Option<Instant>,
    is_unavailable: bool,
}

impl Outage {
    /// Records a failure, and returns true if the file must be removed.
    fn record(&mut self, failure: &Failure) -> bool {
        // Errors returned by an agent always include an error code.
        let is_absent = failure.exit() == Exit::Unavailable && failure.daemon_code().is_none();
        self.is_unavailable = failure.exit() == Exit::Unavailable;
        let since = self.agent_absent_since.unwrap_or_else(Instant::now);
        self.agent_absent_since = is_absent.then_some(since);
        failure.exit() == Exit::Denied || (is_absent && since.elapsed() >= AGENT_ABSENCE_MAX)
    }

    fn limit_delay(&self, delay: Duration) -> Duration {
        match self.agent_absent_since {
            Some(_) => delay.min(RECONNECT_DELAY_MAX),
            None if self.is_unavailable => delay.min(UNAVAILABLE_DELAY_MAX),
            None => delay,
        }
    }
}

/// Warns that a secret could not be fetched, and removes its file if access was revoked.
fn report_failure(
    path: &Path,
    failure: &Failure,
    is_revoked: bool,
    warnings: &mut RetryWarnings,
    context: &Context,
) {
    if !is_revoked {
        return warnings.warn_once(failure, "retrying; the file is unchanged");
    }
    match context.remove(path) {
        Ok(was_there) => {
            if was_there {
                warnings.reset();
            }
            warnings.warn_once(failure, "the file was removed; retrying");
        }
        Err(failure) => warnings.warn_once(&failure, "its secret was withdrawn; retrying"),
    }
}

fn write(path: &Path, value: &SecretBytes, context: &Context) -> Result<(), Failure> {
    context.write_with_owner(None, path, value.expose(), MODE_SECRET)
}

/// Creates a private directory on an in-memory file system.
fn create_folder(context: &Context) -> Result<PathBuf, Failure> {
    let mut parents = parent_directories().into_iter();
    let above = parents.find(|parent| is_in_memory(parent));
    let above = above.ok_or_else(|| {
        let what = "this user has no writable in-memory file system for secret files";
        Failure::new(code::NO_TMPFS, what).with_next_step(format!(
            "mount a tmpfs at {SHARED_MEMORY}, or set XDG_RUNTIME_DIR to one; or use --secret instead of \
             --secret-file"
        ))
    })?;
    create_private_directory(&above, &context.host)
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

    #[tokio::test(start_paused = true)]
    async fn a_file_outlives_the_servers_but_not_a_long_absence_of_its_agent() {
        let unavailable = |why| Failure::new(code::AGENT_UNAVAILABLE, "").with_reason(why);
        let no_agent = unavailable("Connection refused");
        let no_server = unavailable("the agent has not heard from a server yet (MM-2013)");
        let mut outage = Outage::default();
        for failure in [&no_agent, &no_server, &no_server, &no_agent] {
            assert!(!outage.record(failure));
            tokio::time::advance(AGENT_ABSENCE_MAX).await;
        }
        assert!(outage.record(&no_agent));
        assert_eq!(outage.limit_delay(RETRY_DELAY_MAX), RECONNECT_DELAY_MAX);
        assert!(outage.record(&Failure::new(code::SECRET_DENIED, "")));
        assert_eq!(outage.limit_delay(RETRY_DELAY_MAX), RETRY_DELAY_MAX);
    }

    #[test]
    fn a_disk_is_no_place_for_secrets() {
        assert!(is_in_memory(Path::new(SHARED_MEMORY)));
        assert!(!is_in_memory(Path::new("/proc")));
        assert!(!is_in_memory(Path::new("/no/such/place")));
    }
}
