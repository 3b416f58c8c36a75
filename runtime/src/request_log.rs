//! What the log says about requests.
//!
//! Always: whatever callers do, the log grows slowly (`CallerLogLimiter`), and strangers do not use up the lines of others; a
//! request is told by its name only if its caller showed who it is, because anybody can send a name.
//!
//! Not here: what is said.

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
    /// The request that is worked on.
    static REQUEST: RequestLogContext;
}

/// The lines that requests to one server cause. A clone counts the same ones.
#[derive(Debug, Clone, Default)]
pub struct RequestLog {
    known: CallerLogLimiter,
    strangers: CallerLogLimiter,
}

/// What the log may say of one request.
#[derive(Debug, Clone)]
struct RequestLogContext {
    lines: CallerLogLimiter,
    connection: Option<ConnectionInfo>,
}

/// Works on a request where the log knows whose it is, until its answer was sent. One that has a name shows it in all of
/// its lines.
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

/// Whether the log may have a line about the caller of this request. What no caller causes always may.
#[must_use]
pub fn may_log_about_caller() -> bool {
    let may_tell = REQUEST.try_with(|told| {
        let caller = told.connection.as_ref().map(ConnectionInfo::rate_limit_key);
        told.lines.may_log(&caller.unwrap_or_default())
    });
    may_tell.unwrap_or(true)
}

/// The same for `message` this server says to everybody for as long as it is so.
#[must_use]
pub fn may_log_server_state(message: &str) -> bool {
    let may_tell = REQUEST.try_with(|told| told.lines.may_log_deduplicated("", message));
    may_tell.unwrap_or(true)
}

/// An answer that is made where the log knows whose it is.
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
