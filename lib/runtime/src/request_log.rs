//! The logging context of a request.
//!
//! Log lines that callers trigger are rate-limited (`CallerLogLimiter`), with a separate budget for unauthenticated
//! callers. A request ID is logged only for an authenticated caller, because any client can send one.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body::{Frame, SizeHint};
use tracing::Instrument as _;

use crate::caller_log::CallerLogLimiter;
use crate::grpc::ConnectionInfo;
use crate::request_id::RequestId;

tokio::task_local! {
    /// The context of the current request.
    static REQUEST: RequestLogContext;
}

/// The log rate limiters of one server. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct RequestLog {
    known: CallerLogLimiter,
    strangers: CallerLogLimiter,
}

/// The limiter and connection that apply to one request.
#[derive(Debug, Clone)]
struct RequestLogContext {
    lines: CallerLogLimiter,
    connection: Option<ConnectionInfo>,
}

/// Middleware that sets a request's logging context until its response is sent, and adds the request ID, if any, to all
/// its log lines.
pub async fn with_request_log(
    State(request_log): State<RequestLog>,
    request: Request,
    next: Next,
) -> Response {
    let connection = request.extensions().get::<ConnectionInfo>().cloned();
    let is_known = connection
        .as_ref()
        .is_some_and(ConnectionInfo::has_identity);
    let told = RequestLogContext {
        lines: if is_known {
            request_log.known
        } else {
            request_log.strangers
        },
        connection,
    };
    let name = RequestId::from_headers(request.headers()).filter(|_| is_known);
    let work = match name {
        Some(name) => next.run(request).instrument(name.span()).left_future(),
        None => next.run(request).right_future(),
    };
    let answer = REQUEST.scope(told.clone(), work).await;
    answer.map(|body| Body::new(Answer { body, told }))
}

/// Returns true if a line about the current caller may be logged. Always true outside a request.
#[must_use]
pub fn may_log_about_caller() -> bool {
    let may_tell = REQUEST.try_with(|told| {
        let caller = told.connection.as_ref().map(ConnectionInfo::rate_limit_key);
        told.lines.may_log(&caller.unwrap_or_default())
    });
    may_tell.unwrap_or(true)
}

/// Like `may_log_about_caller`, for a `message` about this server's state that every caller would trigger.
#[must_use]
pub fn may_log_server_state(message: &str) -> bool {
    let may_tell = REQUEST.try_with(|told| told.lines.may_log_deduplicated("", message));
    may_tell.unwrap_or(true)
}

/// A response body that is polled within the request's logging context.
struct Answer {
    body: Body,
    told: RequestLogContext,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, told } = &mut *self;
        REQUEST.sync_scope(told.clone(), || Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
