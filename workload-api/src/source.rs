//! Sources, which keep identities and bundles up to date.
//!
//! All sources share one loop: it opens a stream, publishes each update atomically, and reopens the stream when it
//! ends. Updates are validated as a relying party would validate them. A malformed update, a lost connection or an
//! unavailable agent leaves the last good value in place (decision A-30). PermissionDenied withdraws the value
//! immediately, except from supervised connections and the JWT layers, which outlast a brief denial. InvalidArgument
//! and Unimplemented stop the loop. The task stops when the last handle to its source is dropped.
//!
//! The update types are in [`x509`], [`bundles`] and [`jwt`], and the retry schedule is in [`backoff`].
//!
//! [`backoff`]: crate::backoff

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::{Clock, SystemClock, Timestamp};
use mintmark_identity::entropy::{Entropy, SystemEntropy, draw_u64};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::backoff::{DENIED_MIN, RetryPolicy, RetrySchedule};
use crate::client::Client;
use crate::connector::Connector;
use crate::endpoint::{Endpoint, EndpointError};
use crate::error::{ClientError, SourceError};
use crate::limits::Limits;

pub mod bundles;
pub mod jwt;
mod outgoing_roots;
pub mod x509;

/// How long a denial may last before it affects traffic. SPIRE's agent denies workloads while it replaces tainted SVIDs.
const DENIAL_GRACE: Duration = Duration::from_secs(5);

/// Configuration of a source.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Opens connections to the agent.
    pub connector: Arc<dyn Connector>,
    /// The clock used to check the validity of SVIDs.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Limits on the size of an update.
    pub limits: Limits,
    /// The backoff between reconnects.
    pub retry: RetryPolicy,
    /// How long to wait for the first value at startup; `None` waits indefinitely.
    pub first_value: Option<Duration>,
    /// The runtime for the source's task; `None` uses the current runtime.
    pub runtime: Option<Handle>,
}

impl Settings {
    /// Returns the default settings with this connector.
    pub fn new(connector: impl Connector + 'static) -> Self {
        Self {
            connector: Arc::new(connector),
            clock: Arc::new(SystemClock),
            entropy: Arc::new(SystemEntropy),
            limits: Limits::default(),
            retry: RetryPolicy::default(),
            first_value: Some(Duration::from_secs(30)),
            runtime: None,
        }
    }

    /// Returns the default settings for `address`, or for `SPIFFE_ENDPOINT_SOCKET` if it is `None`.
    ///
    /// # Errors
    /// If the address is missing or malformed.
    pub fn resolve(address: Option<&str>) -> Result<Self, EndpointError> {
        Ok(Self::new(Endpoint::resolve(address)?))
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }
}

/// A change in the state of a source.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event<T> {
    /// A new value, which replaces the previous one entirely.
    Value(Arc<T>),
    /// The agent no longer has an identity for this process, so there is no value.
    Withdrawn(Arc<ClientError>),
    /// An error occurred. The value is unchanged, and the source keeps retrying unless the error is permanent.
    Trouble(Arc<ClientError>),
}

/// The stream of one kind of update.
pub(crate) trait UpdateFeed: Send + Sync + 'static {
    type Value: PartialEq + Send + Sync + fmt::Debug + 'static;
    type Stream: Send;

    fn open(
        &self,
        client: Client,
    ) -> impl Future<Output = Result<Self::Stream, ClientError>> + Send;

    /// Receives and validates the next update.
    fn next(
        &self,
        stream: &mut Self::Stream,
        settings: &Settings,
    ) -> impl Future<Output = Result<Self::Value, ClientError>> + Send;
}

/// The shared state of a source. The counters let a lagging watcher detect changes that it has missed.
#[derive(Debug)]
struct SourceState<T> {
    value: Option<Arc<T>>,
    /// The withdrawn value, and the end of its grace period.
    denied: Option<(Arc<T>, Instant)>,
    values: u64,
    problem: Option<Arc<ClientError>>,
    problems: u64,
    over: bool,
}

impl<T> SourceState<T> {
    const fn new() -> Self {
        Self {
            value: None,
            denied: None,
            values: 0,
            problem: None,
            problems: 0,
            over: false,
        }
    }

    fn failed(&mut self, error: ClientError) {
        let now = Instant::now();
        if let Some(value) = self.value.take_if(|_| error.is_no_identity()) {
            self.denied = Some((value, now + DENIAL_GRACE));
            self.values = self.values.saturating_add(1);
        } else {
            self.problems = self.problems.saturating_add(1);
        }
        self.over = !error.is_retryable();
        self.denied.take_if(|(_, end)| self.over || *end <= now);
        self.problem = Some(Arc::new(error));
    }
}

impl<T: PartialEq> SourceState<T> {
    /// Stores a new value. Returns true if it differs from the previous one, so that watchers must be notified.
    fn take(&mut self, value: T) -> bool {
        self.problem = None;
        self.denied = None;
        if self.value.as_deref() == Some(&value) {
            return false;
        }
        self.value = Some(Arc::new(value));
        self.values = self.values.saturating_add(1);
        true
    }
}

/// A handle to a running loop and its state. Dropping it stops the loop.
#[derive(Debug)]
pub(crate) struct SourceTask<T> {
    held: watch::Receiver<SourceState<T>>,
    settings: Settings,
    since: Instant,
    task: JoinHandle<()>,
}

impl<T> Drop for SourceTask<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<T: PartialEq + Send + Sync + fmt::Debug + 'static> SourceTask<T> {
    pub(crate) fn spawn<F: UpdateFeed<Value = T>>(feed: F, settings: Settings) -> Self {
        let (sender, held) = watch::channel(SourceState::new());
        let handle = settings.runtime.clone().unwrap_or_else(Handle::current);
        let task = handle.spawn(run(feed, settings.clone(), sender));
        Self {
            held,
            settings,
            since: Instant::now(),
            task,
        }
    }

    /// Starts the loop and waits for the first value.
    pub(crate) async fn start<F: UpdateFeed<Value = T>>(
        feed: F,
        settings: Settings,
    ) -> Result<Self, SourceError> {
        let running = Self::spawn(feed, settings);
        running.wait_for_value(|_| true).await?;
        Ok(running)
    }

    /// Waits for a value that satisfies `is_acceptable`, with the same timeout as for the first value.
    pub(crate) async fn wait_for_value(
        &self,
        is_acceptable: impl Fn(&T) -> bool + Send,
    ) -> Result<(), SourceError> {
        let Some(limit) = self.settings.first_value else {
            return self.fitting(is_acceptable).await;
        };
        let found = tokio::time::timeout(limit, self.fitting(is_acceptable)).await;
        found.unwrap_or_else(|_| {
            let last = self.held.borrow().problem.clone();
            Err(SourceError::NotReady {
                waited: limit,
                last,
            })
        })
    }

    async fn fitting(&self, is_acceptable: impl Fn(&T) -> bool + Send) -> Result<(), SourceError> {
        let is_acceptable =
            |held: &SourceState<T>| held.value.as_deref().is_some_and(&is_acceptable);
        let mut receiver = self.held.clone();
        let held = receiver
            .wait_for(|held| is_acceptable(held) || held.over)
            .await
            .map_err(|_| SourceError::Stopped)?;
        match &held.problem {
            _ if is_acceptable(&held) => Ok(()),
            Some(problem) => Err(SourceError::Refused(Arc::clone(problem))),
            None => Err(SourceError::Stopped),
        }
    }

    pub(crate) fn value(&self) -> Result<Arc<T>, SourceError> {
        self.value_in(&self.held.borrow())
    }

    /// Like [`Self::value`], but returns a withdrawn value until its grace period ends.
    pub(crate) fn value_with_grace(&self) -> Result<Arc<T>, SourceError> {
        let held = self.held.borrow();
        match &held.denied {
            Some((value, end)) if Instant::now() < *end => Ok(Arc::clone(value)),
            _ => self.value_in(&held),
        }
    }

    /// No event marks this time, so a watcher must wait for it.
    pub(crate) fn grace_end(&self) -> Option<Instant> {
        self.held.borrow().denied.as_ref().map(|(_, end)| *end)
    }

    fn value_in(&self, held: &SourceState<T>) -> Result<Arc<T>, SourceError> {
        match (&held.value, &held.problem) {
            (Some(value), _) => Ok(Arc::clone(value)),
            (None, Some(problem)) if held.over => Err(SourceError::Refused(Arc::clone(problem))),
            (None, Some(problem)) if held.values > 0 => {
                Err(SourceError::Withdrawn(Arc::clone(problem)))
            }
            (None, last) => Err(SourceError::NotReady {
                waited: self.since.elapsed(),
                last: last.clone(),
            }),
        }
    }

    /// Returns the error that stopped the source permanently, if any.
    pub(crate) fn terminal_error(&self) -> Option<SourceError> {
        let held = self.held.borrow();
        let problem = held.problem.as_ref().filter(|_| held.over)?;
        Some(SourceError::Refused(Arc::clone(problem)))
    }

    /// Returns the last error if no update has succeeded since.
    pub(crate) fn problem(&self) -> Option<Arc<ClientError>> {
        self.held.borrow().problem.clone()
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn watch(&self) -> Watch<T> {
        Watch {
            held: self.held.clone(),
            values: 0,
            problems: self.held.borrow().problems,
        }
    }
}

/// A subscription to a source's events, starting with its current value.
///
/// The subscription is level-triggered: a lagging watcher sees the latest value and skips intermediate values.
#[derive(Debug)]
pub struct Watch<T> {
    held: watch::Receiver<SourceState<T>>,
    values: u64,
    problems: u64,
}

impl<T> Watch<T> {
    /// Waits for the next event. The first event is the current value. Returns `None` once the source has stopped and
    /// all its events have been seen.
    pub async fn next(&mut self) -> Option<Event<T>> {
        loop {
            let (event, over) = self.unseen();
            if event.is_some() || over {
                return event;
            }
            if self.held.changed().await.is_err() {
                return self.unseen().0;
            }
        }
    }

    /// Returns the next unseen event, and whether the source has stopped.
    fn unseen(&mut self) -> (Option<Event<T>>, bool) {
        let held = self.held.borrow_and_update();
        let problem = held.problem.clone();
        let event = if held.values != self.values {
            self.values = held.values;
            match &held.value {
                Some(value) => Some(Event::Value(Arc::clone(value))),
                None => problem.map(Event::Withdrawn),
            }
        } else if held.problems != self.problems {
            self.problems = held.problems;
            problem.map(Event::Trouble)
        } else {
            None
        };
        (event, held.over)
    }
}

async fn run<F: UpdateFeed>(
    feed: F,
    settings: Settings,
    held: watch::Sender<SourceState<F::Value>>,
) {
    let mut schedule = RetrySchedule::new(settings.retry);
    // Warn only once per outage, so that users who are waiting for an agent see the reason.
    let mut is_told = false;
    loop {
        let mut delivering = None;
        let error = follow(&feed, &settings, &held, &mut delivering).await;
        if let Some(since) = delivering {
            schedule.record_stream_lifetime(Instant::now().saturating_duration_since(since));
            is_told = false;
        }
        let pause = schedule.delay_after(&error, draw_u64(&*settings.entropy));
        match pause {
            Some(pause) if is_told => tracing::debug!(%error, ?pause, "the agent's stream ended"),
            Some(_) => {
                tracing::warn!(%error, "the agent returned no update; retrying");
                is_told = true;
            }
            None => tracing::warn!(%error, "the agent refused the request"),
        }
        held.send_modify(|held| held.failed(error));
        let Some(mut pause) = pause else { return };
        // A longer delay could miss an identity that returns within the grace period.
        if held.borrow().denied.is_some() {
            pause = pause.min(DENIED_MIN);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Publishes the updates of one stream until it ends. Sets `delivering` to the time of the first valid update.
async fn follow<F: UpdateFeed>(
    feed: &F,
    settings: &Settings,
    held: &watch::Sender<SourceState<F::Value>>,
    delivering: &mut Option<Instant>,
) -> ClientError {
    let client = match settings.connector.connect().await {
        Ok(client) => client,
        Err(error) => return error,
    };
    let mut stream = match feed.open(client).await {
        Ok(stream) => stream,
        Err(error) => return error,
    };
    loop {
        match feed.next(&mut stream, settings).await {
            Ok(value) => {
                delivering.get_or_insert_with(Instant::now);
                held.send_if_modified(|held| held.take(value));
            }
            Err(error) if error.is_malformed() => {
                tracing::warn!(%error, "discarding an update from the agent");
                held.send_modify(|held| held.failed(error));
            }
            Err(error) => return error,
        }
    }
}
