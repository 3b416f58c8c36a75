//! What a command failed with, as a person reads it and as a script does.
//!
//! Every failure says what happened, why, and what to do next; it has a stable code (listed in
//! `docs/errors.md`) and decides the exit code. Nothing here prints: `main` does, once.

use std::borrow::Cow;
use std::fmt;
use std::path::Path;

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::daemon::error_log_line;
use mintmark_runtime::error_text::{cause_lines, describe_with_causes};

use crate::error_index;

/// Process exit codes, stable and documented in `mintmark help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Something failed that has no code of its own.
    Failure = 1,
    /// The command line or a file it names is wrong.
    Usage = 2,
    /// What was asked for does not exist.
    NotFound = 3,
    /// The caller may not do this.
    Denied = 4,
    /// Nobody answers, or there is no quorum.
    Unavailable = 5,
    /// It exists already, or changed meanwhile.
    Conflict = 6,
    /// No answer in time; the outcome is unknown.
    Timeout = 7,
    /// A check was made and its answer is no (verification, health).
    Unhealthy = 8,
}

/// A failed command.
#[derive(Debug)]
pub struct Failure {
    code: Cow<'static, str>,
    exit: Exit,
    message: String,
    reason: Option<String>,
    next_step: Option<String>,
    output_closed: bool,
}

impl Failure {
    /// A failure with its stable code, its exit code and a sentence that says what happened.
    pub fn new(code: impl Into<Cow<'static, str>>, exit: Exit, message: impl Into<String>) -> Self {
        Self {
            code: code.into(),
            exit,
            message: message.into(),
            reason: None,
            next_step: None,
            output_closed: false,
        }
    }

    /// The reader of the output has seen enough (`| head`). The command ends, and that is all: nothing
    /// went wrong, and there is nobody to tell.
    pub fn output_closed() -> Self {
        Self {
            output_closed: true,
            ..Self::new("MM-3001", Exit::Failure, "the reader went away")
        }
    }

    /// Whether the logs of daemons may say more: something failed while they ran, and it was not the
    /// command line, nor a reader that left.
    pub fn daemon_logs_may_help(&self) -> bool {
        self.exit != Exit::Usage && !self.output_closed
    }

    /// Whether this is [`Self::output_closed`].
    pub fn is_output_closed(&self) -> bool {
        self.output_closed
    }

    /// Adds the cause: the error's own text and those of its sources.
    #[must_use]
    pub fn with_cause(mut self, cause: &dyn std::error::Error) -> Self {
        self.reason = Some(describe_with_causes(cause));
        self
    }

    /// A daemon that did not start, or ended: the first code that its error or a cause has is the code
    /// of the whole, else `code`.
    pub fn from_daemon_error(code: &'static str, error: &dyn std::error::Error) -> Self {
        let layers = cause_lines(error.to_string(), error);
        let own = layers
            .iter()
            .find_map(|words| error_index::find_error_code(words));
        let code = own.map_or(Cow::Borrowed(code), |own| Cow::Owned(own.to_owned()));
        let mut layers = layers
            .iter()
            .map(|words| words.replacen(&format!("{code}: "), "", 1));
        let failure = Self::new(
            code.clone(),
            Exit::Failure,
            layers.next().unwrap_or_default(),
        );
        let causes: Vec<String> = layers.collect();
        if causes.is_empty() {
            return failure;
        }
        failure.with_reason(causes.join(": "))
    }

    /// The same about something that stands in a file.
    #[must_use]
    pub fn in_file(mut self, file: &str) -> Self {
        self.message = format!("{file}: {}", self.message);
        self
    }

    /// The same with another exit code.
    #[must_use]
    pub fn with_exit(mut self, exit: Exit) -> Self {
        self.exit = exit;
        self
    }

    /// Adds the cause as text.
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    /// Adds the next command or step for the reader.
    #[must_use]
    pub fn with_next_step(mut self, next: impl Into<String>) -> Self {
        self.next_step = Some(next.into());
        self
    }

    /// What to do next: what was said here, else what the index says of the code that the daemon gave,
    /// else of our own.
    pub fn next_step(&self) -> Option<&str> {
        let of_daemon =
            || error_index::advice_for_code(error_index::find_error_code(self.reason.as_deref()?)?);
        let given = self.next_step.as_deref().or_else(of_daemon);
        given.or_else(|| error_index::advice_for_code(&self.code))
    }

    /// The same as a line of a daemon's log in JSON.
    pub fn log_line(&self, now: Timestamp) -> String {
        let mut message = self.message.clone();
        if let Some(why) = &self.reason {
            message.push_str(": ");
            message.push_str(why);
        }
        let next = self.next_step().unwrap_or_default();
        error_log_line(now, &self.code, &message, next)
    }

    /// Its stable code.
    pub fn code(&self) -> &str {
        &self.code
    }

    /// What happened.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Why it happened, if that is known.
    pub fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }

    /// The code a script branches on.
    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// A failed call to a daemon: the exit code follows the gRPC code, the text is the daemon's own,
    /// which carries its own stable code.
    pub fn from_status(operation: &str, status: &tonic::Status) -> Self {
        use tonic::Code;
        let (code, exit) = match status.code() {
            Code::NotFound => ("MM-3010", Exit::NotFound),
            Code::PermissionDenied | Code::Unauthenticated => ("MM-3011", Exit::Denied),
            Code::Unavailable => ("MM-3012", Exit::Unavailable),
            Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => {
                ("MM-3013", Exit::Conflict)
            }
            // The last two: the connection ended before an answer came.
            Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => ("MM-3014", Exit::Timeout),
            Code::InvalidArgument | Code::OutOfRange => ("MM-3015", Exit::Usage),
            _ => ("MM-3016", Exit::Failure),
        };
        let mut failure = Self::new(code, exit, format!("cannot {operation}"));
        failure.reason = Some(if status.message().is_empty() {
            status.code().description().to_owned()
        } else {
            status.message().to_owned()
        });
        if exit == Exit::Timeout {
            failure.next_step = Some(
                "if it changes something, check first whether it did (the audit log has a leaf for every change); then try again"
                    .to_owned(),
            );
        }
        failure
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.code, self.message)?;
        if let Some(why) = &self.reason {
            write!(f, "\n  why:  {}", why.replace('\n', "\n        "))?;
        }
        match self.next_step() {
            Some(next) => write!(f, "\n  next: {next}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

/// An answer of a server that lacks something, or has it in a form that cannot be read.
pub fn invalid_response_error(message: impl Into<String>) -> Failure {
    Failure::from_status(
        "read the server's answer",
        &tonic::Status::internal(message),
    )
}

/// A file that cannot be written or removed.
pub fn write_error(path: &Path, cause: &dyn std::error::Error) -> Failure {
    let message = format!("cannot write {}", path.display());
    Failure::new("MM-3416", Exit::Failure, message)
        .with_cause(cause)
        .with_next_step("check the directory's permissions and space")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_decides_the_exit_code_and_keeps_the_daemons_words() {
        let cases = [
            (tonic::Code::NotFound, Exit::NotFound),
            (tonic::Code::PermissionDenied, Exit::Denied),
            (tonic::Code::Unavailable, Exit::Unavailable),
            (tonic::Code::AlreadyExists, Exit::Conflict),
            (tonic::Code::FailedPrecondition, Exit::Conflict),
            (tonic::Code::DeadlineExceeded, Exit::Timeout),
            (tonic::Code::Cancelled, Exit::Timeout),
            (tonic::Code::Unknown, Exit::Timeout),
            (tonic::Code::InvalidArgument, Exit::Usage),
            (tonic::Code::Internal, Exit::Failure),
        ];
        for (code, exit) in cases {
            let failure =
                Failure::from_status("list entries", &tonic::Status::new(code, "MM-1999 said so"));
            assert_eq!(failure.exit(), exit, "{code:?}");
            assert!(failure.to_string().contains("MM-1999 said so"));
        }
    }

    #[test]
    fn the_next_step_is_the_nearest_that_is_known() {
        let of = |failure: Failure| failure.to_string().lines().last().unwrap().to_owned();
        let plain = || Failure::new("MM-3003", Exit::Usage, "it broke");
        assert_eq!(of(plain()), "  next: Check its path and permissions.");
        let daemons = of(plain().with_reason("MM-1303: sealed"));
        assert!(daemons.contains("key-encryption key"), "{daemons}");
        assert_eq!(
            of(plain()
                .with_reason("MM-1303: sealed")
                .with_next_step("do that")),
            "  next: do that"
        );
    }

    #[test]
    fn causes_are_told_once_each() {
        #[derive(Debug, thiserror::Error)]
        #[error("outer")]
        struct Outer(#[source] std::io::Error);
        let outer = Outer(std::io::Error::other("inner"));
        let text = Failure::new("MM-3000", Exit::Failure, "it broke")
            .with_cause(&outer)
            .to_string();
        assert_eq!(text.lines().nth(1), Some("  why:  outer: inner"), "{text}");
    }
}
