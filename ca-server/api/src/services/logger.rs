//! SPIRE's `Logger` service, which controls this server's log level (`mintmark_runtime::telemetry`).
//!
//! A change lasts until the server exits or reloads its configuration.

use mintmark_access::Action;
use mintmark_proto::spire::logger as wire;
use mintmark_proto::spire::types::{LogLevel, Logger};
use mintmark_runtime::telemetry::{LevelFilter, LogControl};
use tonic::{Request, Response, Status};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maps SPIRE's levels to those of `tracing`. SPIRE also has `panic` and `fatal`, which are treated as `error`.
const LEVELS: [(LogLevel, LevelFilter, &str); 5] = [
    (LogLevel::Error, LevelFilter::ERROR, "error"),
    (LogLevel::Warn, LevelFilter::WARN, "warn"),
    (LogLevel::Info, LevelFilter::INFO, "info"),
    (LogLevel::Debug, LevelFilter::DEBUG, "debug"),
    (LogLevel::Trace, LevelFilter::TRACE, "trace"),
];

/// Implements SPIRE's `Logger` service.
#[derive(Debug, Clone)]
pub struct LoggerService(pub RequestGuard);

fn process_log() -> Result<&'static LogControl, ApiError> {
    LogControl::global().ok_or(ApiError::NotReady(
        "logging is not configured in this process",
    ))
}

fn to_wire(level: LevelFilter) -> i32 {
    let known = LEVELS.iter().find(|(_, known, _)| *known == level);
    known.map_or(LogLevel::Fatal, |(wire, ..)| *wire).into()
}

fn describe(log: &LogControl) -> Response<Logger> {
    Response::new(Logger {
        current_level: to_wire(log.level()),
        launch_level: to_wire(log.initial_level()),
    })
}

/// Returns the filter directive for a requested level.
fn filter_for(level: i32) -> Result<&'static str, ApiError> {
    let wanted = match LogLevel::try_from(level) {
        Ok(LogLevel::Panic | LogLevel::Fatal) => LogLevel::Error,
        Ok(level) => level,
        Err(_) => LogLevel::Unspecified,
    };
    let known = LEVELS.iter().find(|(wire, ..)| *wire == wanted);
    let known = known.ok_or_else(|| ApiError::invalid("new_level", "is not a log level"));
    known.map(|(.., filter)| *filter)
}

impl wire::logger_server::Logger for LoggerService {
    async fn get_logger(
        &self,
        request: Request<wire::GetLoggerRequest>,
    ) -> Result<Response<Logger>, Status> {
        let _permit = self.0.authorize(&request, Action::GetLogger).await?;
        Ok(describe(process_log()?))
    }

    async fn set_log_level(
        &self,
        request: Request<wire::SetLogLevelRequest>,
    ) -> Result<Response<Logger>, Status> {
        let _permit = self.0.authorize(&request, Action::SetLogLevel).await?;
        let filter = filter_for(request.get_ref().new_level)?;
        let log = process_log()?;
        let changed = log.set_filter(filter);
        changed.map_err(|error| ApiError::Internal(error.to_string()))?;
        tracing::info!(level = filter, "an operator changed the log level");
        Ok(describe(log))
    }

    async fn reset_log_level(
        &self,
        request: Request<wire::ResetLogLevelRequest>,
    ) -> Result<Response<Logger>, Status> {
        let _permit = self.0.authorize(&request, Action::ResetLogLevel).await?;
        let log = process_log()?;
        let changed = log.reset_filter();
        changed.map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok(describe(log))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn every_level_of_spire_is_one_here_and_comes_back() {
        for level in 1..=7 {
            let filter = filter_for(level).unwrap();
            let (_, known, _) = LEVELS.iter().find(|(.., name)| *name == filter).unwrap();
            assert_eq!(to_wire(*known), level.max(LogLevel::Error.into()));
        }
        for nothing in [0, 8, -1] {
            assert!(filter_for(nothing).is_err());
        }
    }
}
