//! Command errors, for both users and scripts.
//!
//! Every failure has a message, a reason, a next step, a stable code (listed in `docs/errors.md`) and an exit code.
//! Failures are printed once, by `main`.

use std::fmt;
use std::path::Path;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::code::{self, Code};
use mintmark_runtime::daemon::error_log_line;
use mintmark_runtime::error_text::{cause_lines, describe_with_causes};

/// Process exit codes, stable and documented in `mintmark help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// A failure with no more specific exit code.
    Failure = 1,
    /// The command line, or a file specified on it, is invalid.
    Usage = 2,
    /// The requested resource does not exist.
    NotFound = 3,
    /// The caller is not authorized.
    Denied = 4,
    /// The daemon is unreachable, or there is no quorum.
    Unavailable = 5,
    /// The resource already exists or was modified concurrently.
    Conflict = 6,
    /// The request timed out and its outcome is unknown.
    Timeout = 7,
    /// A verification or health check found a problem.
    Unhealthy = 8,
}

impl Exit {
    fn for_code(code: Code) -> Self {
        match code.exit_status() {
            2 => Self::Usage,
            3 => Self::NotFound,
            4 => Self::Denied,
            5 => Self::Unavailable,
            6 => Self::Conflict,
            7 => Self::Timeout,
            8 => Self::Unhealthy,
            _ => Self::Failure,
        }
    }
}

/// A failed command.
#[derive(Debug)]
pub struct Failure {
    code: Code,
    exit: Exit,
    message: String,
    reason: Option<String>,
    next_step: Option<String>,
    status: Option<Box<tonic::Status>>,
    output_closed: bool,
}

impl Failure {
    /// Creates a failure from a one-sentence message. The code determines the exit status and the default next step.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            exit: Exit::for_code(code),
            message: message.into(),
            reason: None,
            next_step: None,
            status: None,
            output_closed: false,
        }
    }

    /// Signals that the reader closed the output, as `| head` does. The command exits quietly, since this is not an
    /// error.
    pub fn output_closed() -> Self {
        Self {
            output_closed: true,
            ..Self::new(code::OUTPUT_FAILED, "the output was closed")
        }
    }

    /// Returns true if the daemon logs might explain the failure. Returns false for usage errors and closed output.
    pub fn daemon_logs_may_help(&self) -> bool {
        self.exit != Exit::Usage && !self.output_closed
    }

    /// Whether this is [`Self::output_closed`].
    pub fn is_output_closed(&self) -> bool {
        self.output_closed
    }

    /// Sets the reason from an error and its sources.
    #[must_use]
    pub fn with_cause(mut self, cause: &dyn std::error::Error) -> Self {
        self.reason = Some(describe_with_causes(cause));
        self
    }

    /// Converts a daemon's startup or exit error. Uses the first error code in the chain of causes, or else `code`.
    pub fn from_daemon_error(code: Code, error: &dyn std::error::Error) -> Self {
        let layers = cause_lines(error.to_string(), error);
        let own = layers.iter().find_map(|words| Code::find(words));
        let code = own.unwrap_or(code);
        let mut layers = layers
            .iter()
            .map(|words| words.replacen(&format!("{code}: "), "", 1));
        let failure = Self::new(code, layers.next().unwrap_or_default());
        let causes: Vec<String> = layers.collect();
        if causes.is_empty() {
            return failure;
        }
        failure.with_reason(causes.join(": "))
    }

    /// Prefixes the message with a file name.
    #[must_use]
    pub fn in_file(mut self, file: &str) -> Self {
        self.message = format!("{file}: {}", self.message);
        self
    }

    /// Selects the exit status for a code that has several, or for a daemon's code.
    #[must_use]
    pub fn with_exit(mut self, exit: Exit) -> Self {
        self.exit = exit;
        self
    }

    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    /// Sets the command or step to suggest to the user.
    #[must_use]
    pub fn with_next_step(mut self, next: impl Into<String>) -> Self {
        self.next_step = Some(next.into());
        self
    }

    /// Returns the explicit next step, if set. Otherwise falls back to the table of codes, looking up the daemon's code
    /// first and then this failure's code.
    pub fn next_step(&self) -> Option<&str> {
        let of_daemon = || self.daemon_code()?.advice();
        let given = self.next_step.as_deref().or_else(of_daemon);
        given.or_else(|| self.code.advice())
    }

    /// Formats the failure as a line of a daemon's JSON log.
    pub fn log_line(&self, now: Timestamp) -> String {
        let mut message = self.message.clone();
        if let Some(why) = &self.reason {
            message.push_str(": ");
            message.push_str(why);
        }
        let next = self.next_step().unwrap_or_default();
        error_log_line(now, &self.code.to_string(), &message, next)
    }

    /// Returns the stable error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns the code of the daemon's error that caused this failure.
    pub fn daemon_code(&self) -> Option<Code> {
        Code::find(self.reason())
    }

    /// Returns the status of the RPC that failed.
    pub fn status(&self) -> Option<&tonic::Status> {
        self.status.as_deref()
    }

    /// Returns true if the daemon is too old to know the method.
    pub fn is_unknown_method(&self) -> bool {
        self.status().map(tonic::Status::code) == Some(tonic::Code::Unimplemented)
            && self.daemon_code().is_none()
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the cause, or an empty string if it is unknown.
    pub fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }

    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// Converts a failed RPC. The exit code is derived from the gRPC status code. The reason is the daemon's message,
    /// which includes its own stable error code.
    pub fn from_status(operation: &str, status: &tonic::Status) -> Self {
        use tonic::Code;
        let code = match status.code() {
            Code::NotFound => code::RPC_NOT_FOUND,
            Code::PermissionDenied | Code::Unauthenticated => code::RPC_DENIED,
            Code::Unavailable => code::RPC_UNAVAILABLE,
            Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => code::RPC_CONFLICT,
            // `Cancelled` and `Unknown` mean that the connection closed before a response arrived.
            Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => code::RPC_TIMEOUT,
            Code::InvalidArgument | Code::OutOfRange => code::RPC_INVALID,
            _ => code::DAEMON_FAILED,
        };
        let mut failure = Self::new(code, format!("cannot {operation}"));
        failure.status = Some(Box::new(status.clone()));
        failure.reason = Some(if status.message().is_empty() {
            status.code().description().to_owned()
        } else {
            status.message().to_owned()
        });
        if code == code::RPC_TIMEOUT {
            failure.next_step = Some(
                "if the command makes a change, first check whether it took effect (the audit log records every \
                 change); then try again"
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

/// The error for an incomplete or malformed server response.
pub fn invalid_response_error(message: impl Into<String>) -> Failure {
    Failure::from_status(
        "read the server's response",
        &tonic::Status::internal(message),
    )
}

/// The error for a file that cannot be written or removed.
pub fn write_error(path: &Path, cause: &dyn std::error::Error) -> Failure {
    let message = format!("cannot write {}", path.display());
    Failure::new(code::WRITE_FAILED, message)
        .with_cause(cause)
        .with_next_step("check the directory's permissions and free space")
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
        let plain = || Failure::new(code::FILE_UNREADABLE, "it broke");
        assert_eq!(of(plain()), "  next: Check its path and permissions.");
        assert_eq!(of(plain().with_reason("MM-1999: newer")), of(plain()));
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
        let text = Failure::new(code::SETUP_FAILED, "it broke")
            .with_cause(&outer)
            .to_string();
        assert_eq!(text.lines().nth(1), Some("  why:  outer: inner"), "{text}");
    }
}
