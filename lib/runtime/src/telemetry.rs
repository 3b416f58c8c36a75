//! Sets up the process's logging to standard error, as text or JSON.
//!
//! Timestamps come from the injected clock, and color is used only on a terminal without `NO_COLOR`. An invalid filter
//! is rejected, and the filter can be changed at run time.

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mintmark_identity::clock::Clock;
use tracing::{Dispatch, Subscriber};
pub use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{Layer, Registry, reload};

use self::log_queue::LogQueue;

mod log_queue;

/// How long an exiting process waits for a blocked log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static PROCESS_QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An error setting up or reconfiguring logging.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoggingError {
    /// The filter is malformed or names no level.
    #[error(
        "invalid log filter {directive:?}: expected a level (error, warn, info, debug, trace, off) or \
         target=level, separated by commas"
    )]
    InvalidFilter {
        /// The invalid directive.
        directive: String,
    },
    /// A subscriber is already installed.
    #[error("logging is already set up")]
    AlreadySet,
    /// The thread that writes the log cannot be started.
    #[error("cannot start the logging thread")]
    Thread(#[source] io::Error),
    /// The subscriber has been dropped.
    #[error("logging is no longer set up")]
    SubscriberDropped,
}

/// A handle for changing the log filter at run time.
#[derive(Clone, Debug)]
pub struct LogControl {
    handle: reload::Handle<Targets, Registry>,
    /// The filter that the process started with.
    first: Arc<str>,
}

/// The handle of the process-wide subscriber.
static PROCESS_LOG: OnceLock<LogControl> = OnceLock::new();

impl LogControl {
    /// Returns this process's handle, or `None` before logging is set up.
    #[must_use]
    pub fn global() -> Option<&'static Self> {
        PROCESS_LOG.get()
    }

    /// Returns the current default level.
    #[must_use]
    pub fn level(&self) -> LevelFilter {
        let level = self.handle.with_current(Targets::default_level);
        level.ok().flatten().unwrap_or(LevelFilter::OFF)
    }

    /// Returns the default level that the process started with.
    #[must_use]
    pub fn initial_level(&self) -> LevelFilter {
        let first = parse_filter(&self.first).ok();
        let level = first.and_then(|filter| filter.default_level());
        level.unwrap_or(LevelFilter::OFF)
    }

    /// Restores the filter that the process started with.
    ///
    /// # Errors
    /// [`LoggingError::SubscriberDropped`].
    pub fn reset_filter(&self) -> Result<(), LoggingError> {
        self.set_filter(&self.first)
    }

    /// Replaces the log filter. Examples of valid filters are `info` and `info,openraft=warn`.
    ///
    /// # Errors
    /// [`LoggingError::InvalidFilter`], in which case the old filter stays in effect.
    pub fn set_filter(&self, filter: &str) -> Result<(), LoggingError> {
        let filter = parse_filter(filter)?;
        self.handle
            .reload(filter)
            .map_err(|_| LoggingError::SubscriberDropped)
    }
}

/// Sets up logging for the process, to standard error. Call [`flush_log`] before the process exits.
///
/// # Errors
/// [`LoggingError::InvalidFilter`], [`LoggingError::AlreadySet`], [`LoggingError::Thread`].
pub fn init_logging(
    format: LogFormat,
    filter: &str,
    clock: Arc<dyn Clock>,
) -> Result<LogControl, LoggingError> {
    let color = wants_color();
    let report_dropped = |lines| {
        tracing::error!(
            lines,
            "dropped log lines because standard error was blocked or failing"
        );
    };
    let queue = LogQueue::start(io::stderr(), report_dropped).map_err(LoggingError::Thread)?;
    let (dispatch, control) = subscriber(format, filter, clock, color, Arc::clone(&queue))?;
    tracing::dispatcher::set_global_default(dispatch).map_err(|_| LoggingError::AlreadySet)?;
    PROCESS_QUEUE.get_or_init(|| queue);
    Ok(PROCESS_LOG.get_or_init(|| control).clone())
}

/// Waits briefly until the queued log lines are written.
pub fn flush_log() {
    if let Some(queue) = PROCESS_QUEUE.get() {
        queue.wait_until_drained(FLUSH_TIMEOUT);
    }
}

/// Routes panics to the log, so that they are not lost among JSON lines.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|info| {
        let message = crate::task::panic_message(info.payload());
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!(message, location, %backtrace, "panic");
        // The panic may end the process.
        flush_log();
    }));
}

#[expect(
    clippy::disallowed_methods,
    reason = "NO_COLOR is an environment variable: no-color.org"
)]
fn wants_color() -> bool {
    let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !refused
}

fn subscriber<W>(
    format: LogFormat,
    filter: &str,
    clock: Arc<dyn Clock>,
    color: bool,
    writer: W,
) -> Result<(Dispatch, LogControl), LoggingError>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let first = Arc::from(filter);
    let (filter, handle) = reload::Layer::new(parse_filter(filter)?);
    let layer = tracing_subscriber::fmt::layer()
        .with_timer(ClockTime(clock))
        .with_ansi(color)
        .with_writer(writer);
    let registry = tracing_subscriber::registry().with(filter);
    let dispatch = match format {
        LogFormat::Text => dispatch(registry.with(layer.boxed())),
        LogFormat::Json => dispatch(registry.with(layer.json().flatten_event(true).boxed())),
    };
    Ok((dispatch, LogControl { handle, first }))
}

fn dispatch(subscriber: impl Subscriber + Send + Sync + 'static) -> Dispatch {
    Dispatch::new(subscriber)
}

/// Formats timestamps from the injected clock as RFC 3339 in UTC.
struct ClockTime(Arc<dyn Clock>);

impl FormatTime for ClockTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{}", self.0.now())
    }
}

/// The log target of the consensus library. The library logs internal details at every level, including errors that are
/// irrelevant to operators, and the server already reports the important events. The target is therefore silenced
/// unless the level is at least `debug` or a filter mentions it explicitly.
const CONSENSUS_LOG_TARGET: &str = "openraft";

/// The valid values of a directive without a target.
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];

/// Validates a log filter.
///
/// # Errors
/// [`LoggingError::InvalidFilter`].
pub fn check_filter(filter: &str) -> Result<(), LoggingError> {
    parse_filter(filter).map(drop)
}

/// Parses a filter, and rejects bare words that are not log levels. The library would treat them as target names, so a
/// typo such as `inof` would silence all logging.
fn parse_filter(text: &str) -> Result<Targets, LoggingError> {
    let bad = |directive: &str| LoggingError::InvalidFilter {
        directive: directive.to_owned(),
    };
    let mut directives = Vec::new();
    for directive in text.split(',').map(str::trim) {
        let is_bare = !directive.contains(['=', '[']);
        let is_level = LEVELS
            .iter()
            .any(|level| level.eq_ignore_ascii_case(directive));
        if is_bare && !is_level {
            return Err(bad(directive));
        }
        // Ignore span directives such as `[name]=debug`, which the first release accepted.
        if !directive.contains('[') {
            directives.push(directive);
        }
    }
    let parsed = directives.join(",").parse();
    let filter: Targets = parsed.map_err(|_| bad(text))?;
    let names_consensus = directives
        .iter()
        .any(|one| one.starts_with(CONSENSUS_LOG_TARGET));
    let is_quiet = filter
        .default_level()
        .is_none_or(|level| level < LevelFilter::DEBUG);
    if is_quiet && !names_consensus {
        return Ok(filter.with_target(CONSENSUS_LOG_TARGET, LevelFilter::OFF));
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::request_id::RequestId;
    use mintmark_identity::clock::{ManualClock, Timestamp};
    use mintmark_identity::entropy::SystemEntropy;
    use std::sync::Mutex;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl Sink {
        fn take(&self) -> String {
            String::from_utf8(std::mem::take(&mut *self.0.lock().unwrap())).unwrap()
        }
    }

    impl io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logging(format: LogFormat, filter: &str, color: bool) -> (Dispatch, LogControl, Sink) {
        let clock = ManualClock::new(Timestamp::from_unix_secs(1_700_000_000));
        let sink = Sink::default();
        let writer = sink.clone();
        let made = subscriber(format, filter, Arc::new(clock), color, move || {
            writer.clone()
        });
        let (dispatch, control) = made.unwrap();
        (dispatch, control, sink)
    }

    #[test]
    fn text_lines_carry_the_injected_time_and_no_colour() {
        let (dispatch, _control, sink) = logging(LogFormat::Text, "info", false);
        tracing::dispatcher::with_default(&dispatch, || tracing::info!(entry = "e1", "minted"));
        let line = sink.take();
        assert!(line.starts_with("2023-11-14T22:13:20Z "), "{line}");
        assert!(line.contains("minted entry=\"e1\""), "{line}");
        assert!(!line.contains('\u{1b}'), "{line:?}");
    }

    #[test]
    fn colour_appears_when_asked_for() {
        let (dispatch, _control, sink) = logging(LogFormat::Text, "info", true);
        tracing::dispatcher::with_default(&dispatch, || tracing::info!("minted"));
        assert!(sink.take().contains('\u{1b}'));
    }

    #[test]
    fn json_lines_are_objects() {
        let (dispatch, _control, sink) = logging(LogFormat::Json, "info", false);
        tracing::dispatcher::with_default(&dispatch, || tracing::warn!(entry = "e1", "minted"));
        let line: serde_json::Value = serde_json::from_str(&sink.take()).unwrap();
        assert_eq!(line["message"], "minted");
        assert_eq!(line["entry"], "e1");
        assert_eq!(line["level"], "WARN");
        assert_eq!(line["timestamp"], "2023-11-14T22:13:20Z");
    }

    #[test]
    fn the_filter_can_be_changed_while_running() {
        let (dispatch, control, sink) = logging(LogFormat::Text, "warn", false);
        tracing::dispatcher::with_default(&dispatch, || {
            tracing::info!("quiet");
            assert_eq!(sink.take(), "");
            control.set_filter("off,mintmark_runtime=info").unwrap();
            tracing::info!("loud");
            assert!(sink.take().contains("loud"));
            assert_eq!(control.level(), LevelFilter::OFF);
            control.set_filter("inof").unwrap_err();
            tracing::info!("still loud");
            assert!(sink.take().contains("still loud"));
            control.set_filter("debug").unwrap();
            assert_eq!(control.level(), LevelFilter::DEBUG);
            control.reset_filter().unwrap();
            assert_eq!(control.level(), LevelFilter::WARN);
            assert_eq!(control.initial_level(), LevelFilter::WARN);
        });
    }

    #[test]
    fn misspelt_filters_are_refused() {
        for filter in ["", "inof", "info,dbug", "openraft=loud", "info,=warn="] {
            let result = parse_filter(filter);
            assert!(
                matches!(result, Err(LoggingError::InvalidFilter { .. })),
                "{filter}"
            );
        }
        for filter in [
            "info",
            "INFO",
            "off",
            "info,openraft=warn",
            "warn, h2=off",
            "info,[call]=debug",
        ] {
            assert!(parse_filter(filter).is_ok(), "{filter}");
        }
    }

    #[test]
    fn the_consensus_library_logs_at_debug_or_by_name() {
        let heard = |filter: &str| {
            let (dispatch, _control, sink) = logging(LogFormat::Text, filter, false);
            tracing::dispatcher::with_default(&dispatch, || {
                tracing::error!(target: "openraft::core::raft_core", "inner life");
            });
            !sink.take().is_empty()
        };
        for (filter, is_heard) in [
            ("info", false),
            ("trace,ca_server=info", true),
            ("info,ca_server=debug", false),
            ("debug", true),
            ("info,openraft=warn", true),
            ("error,openraft::core=error", true),
        ] {
            assert_eq!(heard(filter), is_heard, "{filter}");
        }
    }

    #[test]
    fn lines_of_a_request_bear_its_name_at_any_level() {
        let id = RequestId::draw(&SystemEntropy);
        let line = |format| {
            let (dispatch, _control, sink) = logging(format, "error", false);
            tracing::dispatcher::with_default(&dispatch, || {
                id.span().in_scope(|| tracing::error!("refused"));
            });
            sink.take()
        };
        let text = line(LogFormat::Text);
        assert!(
            text.contains(&format!("request{{request_id={id}}}")),
            "{text}"
        );
        let json: serde_json::Value = serde_json::from_str(&line(LogFormat::Json)).unwrap();
        assert_eq!(json["span"]["request_id"], id.to_string());
    }
}
