//! The `--consistency` flag of read commands.
//!
//! By default, a read on any server observes every write that was acknowledged before the read started. If this cannot
//! be guaranteed, the read fails and suggests `--consistency local`. Potentially stale results are returned only when
//! explicitly requested.

use clap::{Args, ValueEnum};
use mintmark_proto::code;
use mintmark_proto::header::CONSISTENCY_HEADER;
use serde::Serialize;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::connect::send_request;
use crate::failure::{Exit, Failure};

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Read the state that this server has applied so far. Works without a quorum.
    Local,
    /// Include every write acknowledged by any server before the request. Requires a quorum.
    #[default]
    Linearizable,
}

/// The `--consistency` flag.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct ConsistencyArgs {
    /// Read consistency.
    #[arg(long, value_enum, default_value_t)]
    pub consistency: Consistency,
}

impl Consistency {
    fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Linearizable => "linearizable",
        }
    }

    /// Sends a request at this consistency level.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`crate::connect::send_request`], with an added hint if the read could not be
    /// confirmed by a quorum.
    pub async fn send_request<Q, A, F>(
        self,
        operation: &str,
        message: Q,
        call: impl FnOnce(Request<Q>) -> F,
    ) -> Result<A, Failure>
    where
        F: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let answer = send_request(operation, call(self.to_request(message))).await;
        answer.map_err(|failure| self.add_no_quorum_hint(failure))
    }

    /// Wraps a message in a request at this consistency level.
    pub fn to_request<Q>(self, message: Q) -> Request<Q> {
        let mut asked = Request::new(message);
        let value = MetadataValue::from_static(self.as_str());
        asked.metadata_mut().insert(CONSISTENCY_HEADER, value);
        asked
    }

    /// Adds advice if the failure is due to a missing quorum.
    pub fn add_no_quorum_hint(self, failure: Failure) -> Failure {
        let stale = failure.exit() == Exit::Unavailable
            && failure.daemon_code() == Some(code::STALE)
            && self == Self::Linearizable;
        if !stale {
            return failure;
        }
        failure.with_next_step(
            "cannot confirm with a quorum that this server is up to date: query another server with \
             --server-socket, or accept possibly stale data with `--consistency local`",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn out_of_touch() -> Failure {
        let status = tonic::Status::unavailable(format!("{}: lost touch", code::STALE));
        Failure::from_status("list entries", &status)
    }

    #[test]
    fn who_cannot_get_a_fresh_answer_is_told_how_to_get_another() {
        let told = |consistency: Consistency, failure| {
            let told = consistency.add_no_quorum_hint(failure).to_string();
            told.contains("--consistency local")
        };
        assert!(told(Consistency::Linearizable, out_of_touch()));
        assert!(!told(Consistency::Local, out_of_touch()));
        let other = tonic::Status::unavailable("MM-1310: shutting down");
        let other = Failure::from_status("list entries", &other);
        assert!(!told(Consistency::Linearizable, other));
    }
}
