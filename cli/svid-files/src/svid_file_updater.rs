//! Keeps SVID files up to date from the agent's updates (`mintmark_workload_api::source`).
//!
//! After the first successful write, a full disk or a failed notification does not stop the updater. The failure is
//! reported, and the previous files remain in use until a retry succeeds. When the agent withdraws an identity, its
//! files and key are removed. Files that existed at startup are kept until they can be replaced, because issuance may
//! just be delayed. Changes to the process's other identities do not trigger writes or notifications.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::workload_api::{endpoint, workload_api_failure};
use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::backoff::Backoff;
use mintmark_workload_api::client::x509::X509Update;
use mintmark_workload_api::source::x509::{X509Context, X509Source};
use mintmark_workload_api::source::{Event, Settings, Watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::file_layout::FileLayout;
use super::file_set;
use super::reload::ReloadAction;

/// Initial delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Operation name for errors from the agent.
pub const FETCH_OPERATION_NAME: &str = "fetch X.509-SVIDs";

/// Starts a source that keeps this process's identities up to date.
pub fn x509_source(context: &Context) -> Result<X509Source, Failure> {
    Ok(X509Source::spawn(Settings {
        clock: context.host.clock.clone(),
        entropy: context.host.entropy.clone(),
        ..Settings::new(endpoint(&context.args, &context.host)?)
    }))
}

/// A directory of SVID files and the service that reads them.
#[derive(Debug, Clone)]
pub struct ExportTarget {
    pub directory: PathBuf,
    pub layout: FileLayout,
    /// How to notify the service of new files.
    pub reload_action: Option<ReloadAction>,
}

/// A callback that is invoked with the agent's update and the file paths after each set is written.
pub type OnFilesWritten<'a> = dyn Fn(&X509Update, &[String]) -> Result<(), Failure> + 'a;

/// The desired state of the files.
enum WantedFiles {
    Nothing,
    /// Files for these identities.
    Identities(Arc<X509Context>),
    /// No files, because the agent withdrew the identities.
    Removed,
}

/// The update state of one target.
pub struct SvidFileUpdater<'a> {
    target: &'a ExportTarget,
    on_files_written: &'a OnFilesWritten<'a>,
    context: &'a Context,
    wanted_files: WantedFiles,
    /// Digest of the data from which the current files were generated, or `None` if there are no files.
    in_force: Option<[u8; 32]>,
    untold: bool,
    written: bool,
    complaints: RetryWarnings,
    retry_first_write: bool,
    pauses: Backoff,
}

impl<'a> SvidFileUpdater<'a> {
    pub fn new(
        target: &'a ExportTarget,
        on_files_written: &'a OnFilesWritten<'a>,
        context: &'a Context,
    ) -> Self {
        Self {
            target,
            on_files_written,
            context,
            wanted_files: WantedFiles::Nothing,
            in_force: None,
            untold: false,
            written: false,
            complaints: RetryWarnings::default(),
            retry_first_write: false,
            pauses: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
        }
    }

    /// Retries even if the first write fails, for use when other targets share the process.
    #[must_use]
    pub(crate) fn retry_first_write(mut self) -> Self {
        self.retry_first_write = true;
        self
    }

    /// Runs until the agent returns a permanent error.
    ///
    /// # Errors
    ///
    /// The agent's error is returned to the caller. Also fails if the first write fails, unless `retry_first_write` is
    /// set.
    pub async fn run(mut self, mut events: Watch<X509Context>) -> Result<(), Failure> {
        let mut again: Option<Instant> = None;
        loop {
            // Updates from the agent do not postpone the next retry.
            let next = match again {
                None => Some(events.next().await),
                Some(time) => timeout_at(time, events.next()).await.ok(),
            };
            let has_work = match next {
                None => true,
                Some(None) => return Ok(()),
                Some(Some(event)) => self.hear(event)?,
            };
            if has_work {
                again = self.work().await?.map(|pause| Instant::now() + pause);
            }
        }
    }

    /// Writes the files once and notifies the service, waiting up to `time_limit` for the identity.
    ///
    /// # Errors
    ///
    /// Fails if the identity is not received in time, or if a permanent error occurs.
    pub(crate) async fn write_once(
        mut self,
        mut events: Watch<X509Context>,
        time_limit: Duration,
        timeout_error: impl FnOnce() -> Failure,
    ) -> Result<(), Failure> {
        let first = async {
            while !self.written
                && let Some(event) = events.next().await
            {
                if self.hear(event)? {
                    self.write()?;
                }
            }
            Ok(())
        };
        timeout(time_limit, first)
            .await
            .unwrap_or_else(|_| Err(timeout_error()))?;
        self.run_reload_action().await
    }

    /// Records an event, and returns true if there may be work to do.
    fn hear(&mut self, event: Event<X509Context>) -> Result<bool, Failure> {
        match event {
            Event::Value(identities) => self.wanted_files = WantedFiles::Identities(identities),
            Event::Withdrawn(error) => {
                self.complaints.warn_once(
                    &workload_api_failure(FETCH_OPERATION_NAME, &error),
                    "retrying",
                );
                self.wanted_files = WantedFiles::Removed;
            }
            Event::Trouble(error) if !error.is_retryable() => {
                return Err(workload_api_failure(FETCH_OPERATION_NAME, &error));
            }
            Event::Trouble(error) => {
                self.complaints.warn_once(
                    &workload_api_failure(FETCH_OPERATION_NAME, &error),
                    "retrying",
                );
                return Ok(false);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Performs the pending work, and returns the retry delay if it failed.
    async fn work(&mut self) -> Result<Option<Duration>, Failure> {
        let done = match self.write() {
            Err(failure) if !self.written && !self.retry_first_write => return Err(failure),
            Ok(()) => self.run_reload_action().await,
            failed => failed,
        };
        let Err(failure) = done else {
            self.pauses.reset();
            return Ok(None);
        };
        let pause = self
            .pauses
            .next_delay(draw_u64(&*self.context.host.entropy));
        print_note(&format!(
            "{failure}\nretrying in {} s",
            pause.as_secs().max(1)
        ));
        Ok(Some(pause))
    }

    fn write(&mut self) -> Result<(), Failure> {
        let (target, context) = (self.target, self.context);
        let place = target.layout.location_in(&target.directory);
        if let WantedFiles::Identities(identities) = &self.wanted_files {
            let update = identities.to_update();
            match target.layout.digest(&update) {
                Err(missing) => {
                    self.complaints.warn_once(&missing, "waiting for it");
                    self.withdraw()?;
                }
                Ok(digest) if self.in_force == Some(digest) => self.complaints.reset(),
                Ok(digest) => {
                    let files = target.layout.files(&update, context)?;
                    let paths = file_set::replace_file_set(place, &files, context)?;
                    self.in_force = Some(digest);
                    self.written = true;
                    self.untold = true;
                    self.complaints.reset();
                    // Ignore output errors, such as a closed pipe, because keeping the files up to date is more
                    // important.
                    let _ = (self.on_files_written)(&update, &paths);
                }
            }
        } else if matches!(self.wanted_files, WantedFiles::Removed) {
            self.withdraw()?;
        }
        self.wanted_files = WantedFiles::Nothing;
        Ok(())
    }

    fn withdraw(&mut self) -> Result<(), Failure> {
        // Do not tell the service to load files that have been removed.
        self.untold = false;
        self.in_force = None;
        let place = self.target.layout.location_in(&self.target.directory);
        if self.written {
            file_set::remove_file_set(place, self.context)?;
        }
        Ok(())
    }

    async fn run_reload_action(&mut self) -> Result<(), Failure> {
        if let Some(reload_action) = self.target.reload_action.as_ref().filter(|_| self.untold) {
            reload_action
                .run(&self.target.directory, self.context)
                .await?;
        }
        self.untold = false;
        Ok(())
    }
}
