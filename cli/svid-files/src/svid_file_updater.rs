//! Keeps SVID files up to date from the agent's updates (`mintmark_workload_api::source`).
//!
//! After the first successful write, a full disk or a failed notification does not stop the updater. The failure is
//! reported, and the previous files remain in use until a retry succeeds. When the agent withdraws an identity, its
//! files are withdrawn (`published_files`).
//! Files that existed at startup are kept until they can be replaced, because issuance may
//! just be delayed. Changes to the process's other identities do not trigger writes or notifications.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::workload_api::workload_api_failure;
use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::sleep::sleep_until_or_forever;
use mintmark_workload_api::client::x509::X509Update;
use mintmark_workload_api::error::ClientError;
use mintmark_workload_api::source::x509::X509Context;
use mintmark_workload_api::source::{Event, Watch};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::agent_sources::AgentSources;
use super::file_layout::FileLayout;
use super::published_files::PublishedFiles;
use super::reload::{ReloadAction, ReloadHistory};
use super::startup::StartupStage;
use super::wanted_identities::{WantedIdentities, why_unusable};

/// Initial delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a change of the bundles waits for the same change on the SVID stream, to avoid a second reload.
const BUNDLE_DELAY: Duration = Duration::from_millis(200);
/// How long placeholders stay for a service that watches the files.
const WATCH_GRACE: Duration = Duration::from_millis(500);
/// How long placeholders stay after a notification, which most services handle asynchronously.
const RELOAD_GRACE: Duration = Duration::from_secs(5);

/// Operation name for errors from the agent.
pub const FETCH_OPERATION_NAME: &str = "fetch X.509-SVIDs";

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

/// The update state of one target.
pub struct SvidFileUpdater<'a> {
    target: &'a ExportTarget,
    on_files_written: &'a OnFilesWritten<'a>,
    context: &'a Context,
    wanted: WantedIdentities,
    files: PublishedFiles<'a>,
    /// Whether the files have changed since the last notification started, or that notification failed.
    needs_reload: bool,
    running_reload: Option<LocalBoxFuture<'a, Result<(), Failure>>>,
    reload_history: Rc<ReloadHistory>,
    last_signal_at: Option<Instant>,
    /// A signal is not acknowledged, and HAProxy ignores one during a reload. That must not lose a withdrawal.
    must_repeat_signal: bool,
    retry_at: Option<Instant>,
    remove_placeholders_at: Option<Instant>,
    written: bool,
    warnings: RetryWarnings,
    retry_first_write: bool,
    backoff: Backoff,
    startup: watch::Sender<StartupStage>,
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
            wanted: WantedIdentities::default(),
            files: PublishedFiles::new(&target.layout, &target.directory, context),
            running_reload: None,
            reload_history: Rc::default(),
            last_signal_at: None,
            must_repeat_signal: false,
            retry_at: None,
            remove_placeholders_at: None,
            needs_reload: false,
            written: false,
            warnings: RetryWarnings::default(),
            retry_first_write: false,
            backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
            startup: watch::Sender::new(StartupStage::NoFiles),
        }
    }

    pub(crate) fn watch_startup(&self) -> watch::Receiver<StartupStage> {
        if self
            .context
            .host
            .disk
            .is_file(&self.target.directory.join("svid.pem"))
        {
            self.startup.send_replace(StartupStage::HasFiles);
        }
        self.startup.subscribe()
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
    pub async fn run(mut self, sources: &AgentSources) -> Result<(), Failure> {
        let (mut svids, mut bundles) = (sources.svids.watch(), sources.bundles.watch());
        let mut apply_bundles_at = None;
        let mut confirmation: Option<LocalBoxFuture<'_, X509Update>> = None;
        loop {
            tokio::select! {
                biased;
                event = svids.next() => {
                    let Some(event) = event else { return Ok(()) };
                    if !self.record_event(event)? {
                        continue;
                    }
                    apply_bundles_at = None;
                    confirmation = None;
                    if self.wanted.awaits_replacement() {
                        confirmation = Some(Box::pin(sources.fetch_complete_set()));
                    }
                }
                Some(event) = bundles.next() => match event {
                    Event::Value(_) => {
                        apply_bundles_at.get_or_insert(Instant::now() + BUNDLE_DELAY);
                        continue;
                    }
                    // A banned agent may exit before the SVID stream has reconnected.
                    Event::Withdrawn(error) if sources.svids.problem().is_some() => self.withdraw(&error),
                    _ => continue,
                },
                () = sleep_until_or_forever(apply_bundles_at) => apply_bundles_at = self.apply_bundles(sources),
                result = finish(&mut self.running_reload) => self.record_reload(result),
                () = sleep_until_or_forever(self.retry_at) => self.retry_at = None,
                complete = finish(&mut confirmation) => {
                    confirmation = None;
                    self.wanted.confirm_withdrawals(&complete);
                }
                () = sleep_until_or_forever(self.remove_placeholders_at) => self.remove_placeholders(),
            }
            match self.write() {
                Err(failure) if !self.written && !self.retry_first_write => return Err(failure),
                Err(failure) => self.retry_later(&failure),
                Ok(()) => self.start_reload(),
            }
            if self.written {
                self.startup.send_replace(match self.running_reload {
                    Some(_) => StartupStage::HasFiles,
                    None => StartupStage::Notified,
                });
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
                if self.record_event(event)? {
                    self.write()?;
                }
            }
            Ok(())
        };
        timeout(time_limit, first)
            .await
            .unwrap_or_else(|_| Err(timeout_error()))?;
        // A script may rely on its command, so `--once` runs it even for unchanged files.
        self.needs_reload = true;
        self.start_reload();
        match self.running_reload.take() {
            Some(reload) => reload.await,
            None => Ok(()),
        }
    }

    /// Records an event, and returns true if there may be work to do.
    fn record_event(&mut self, event: Event<X509Context>) -> Result<bool, Failure> {
        match event {
            Event::Value(received) => self.wanted.set_svids(&received, self.context.now()),
            Event::Withdrawn(error) => self.withdraw(&error),
            Event::Trouble(error) if !error.is_retryable() => {
                return Err(workload_api_failure(FETCH_OPERATION_NAME, &error));
            }
            Event::Trouble(error) => {
                self.warn(&error);
                return Ok(false);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn warn(&mut self, error: &ClientError) {
        let failure = workload_api_failure(FETCH_OPERATION_NAME, error);
        self.warnings.warn_once(&failure, "retrying");
    }

    fn withdraw(&mut self, error: &ClientError) {
        self.warn(error);
        self.wanted = WantedIdentities::default();
    }

    /// Applies the latest bundles. Returns when to try again if that is not possible yet.
    fn apply_bundles(&mut self, sources: &AgentSources) -> Option<Instant> {
        let bundles = sources.bundles.bundles().ok()?;
        // If only the bundle stream saw a withdrawal, the SVID stream does not report the return of the same SVIDs.
        if self.wanted.update.is_none() {
            let received = sources.svids.context().ok()?;
            if sources.svids.problem().is_some() {
                return Some(Instant::now() + RETRY_DELAY);
            }
            self.wanted.set_svids(&received, self.context.now());
        }
        self.wanted.set_bundles(&bundles);
        None
    }

    fn write(&mut self) -> Result<(), Failure> {
        let (layout, now) = (&self.target.layout, self.context.now());
        let mut wanted = self.wanted.update.as_ref();
        match wanted.map(|update| layout.selected_identities(update)) {
            Some(Err(missing)) => {
                self.warnings.warn_once(&missing, "waiting for it");
                wanted = None;
            }
            Some(Ok(selected)) => match selected.iter().find_map(|one| why_unusable(one, now)) {
                Some(failure) => self.warnings.warn_once(
                    &failure,
                    "keeping the files until it is replaced or withdrawn",
                ),
                None => self.warnings.reset(),
            },
            None => {}
        }
        // A running command may be between the key and the certificate, so only a withdrawal does not wait for it.
        let must_wait = self.running_reload.is_some() && !self.files.grant_more_than(wanted);
        if must_wait || !self.files.differ_from(wanted) {
            return Ok(());
        }
        // A restart of this process must not reload a service that already has these files.
        let notified = wanted
            .zip(self.target.reload_action.as_ref())
            .filter(|(update, action)| !self.written && self.files.was_notified(update, action));
        let is_first = !self.written && !self.files.are_outdated_on_disk(wanted);
        let may_be_reloading = self
            .last_signal_at
            .is_some_and(|at| at.elapsed() < RELOAD_GRACE);
        self.must_repeat_signal |= may_be_reloading && self.files.grant_more_than(wanted);
        let paths = self.files.replace(wanted)?;
        self.reload_history
            .first_files_at
            .set(is_first.then(Instant::now));
        if let Some((_, action)) = notified {
            self.files.record_notification(action);
        }
        self.written = true;
        self.backoff.reset();
        self.needs_reload = notified.is_none();
        self.retry_at = None;
        self.remove_placeholders_at = None;
        if let Some(update) = wanted {
            // Ignore output errors, such as a closed pipe, because keeping the files up to date is more important.
            let _ = (self.on_files_written)(update, &paths);
        }
        Ok(())
    }

    fn start_reload(&mut self) {
        let is_blocked = self.running_reload.is_some() || self.retry_at.is_some();
        // Do not tell the service to load files that have been removed.
        if !self.needs_reload || is_blocked || self.files.is_empty() {
            return;
        }
        self.needs_reload = false;
        let (target, context) = (self.target, self.context);
        match &target.reload_action {
            Some(action) => {
                self.last_signal_at =
                    matches!(action, ReloadAction::Signal { .. }).then(Instant::now);
                let history = Rc::clone(&self.reload_history);
                let reload = async move { action.run(&target.directory, &history, context).await };
                self.running_reload = Some(Box::pin(reload));
            }
            None => self.record_reload(Ok(())),
        }
    }

    fn record_reload(&mut self, result: Result<(), Failure>) {
        self.running_reload = None;
        // The files changed in the meantime, so the next notification starts immediately.
        if self.needs_reload {
            return;
        }
        if self.files.has_placeholders() {
            let grace = match self.target.reload_action {
                Some(_) => RELOAD_GRACE,
                None => WATCH_GRACE,
            };
            self.remove_placeholders_at
                .get_or_insert(Instant::now() + grace);
        }
        match result {
            Ok(()) if self.must_repeat_signal => {
                (self.must_repeat_signal, self.needs_reload) = (false, true);
                self.retry_at = Some(Instant::now() + RELOAD_GRACE / 2);
            }
            Ok(()) => {
                self.backoff.reset();
                if let Some(action) = &self.target.reload_action {
                    self.files.record_notification(action);
                }
            }
            Err(failure) => {
                self.needs_reload = true;
                self.retry_later(&failure);
            }
        }
    }

    fn remove_placeholders(&mut self) {
        self.remove_placeholders_at = None;
        let keep_bundles = self.target.reload_action.is_some();
        if let Err(failure) = self.files.remove_placeholders(keep_bundles) {
            self.retry_later(&failure);
            self.remove_placeholders_at = self.retry_at;
        }
    }

    fn retry_later(&mut self, failure: &Failure) {
        let pause = self
            .backoff
            .next_delay(draw_u64(&*self.context.host.entropy));
        print_note(&format!(
            "{failure}\nretrying in {} s",
            pause.as_secs().max(1)
        ));
        self.retry_at = Some(Instant::now() + pause);
    }
}

/// Waits for a future, or forever if there is none.
async fn finish<T>(running: &mut Option<LocalBoxFuture<'_, T>>) -> T {
    match running {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
