//! Streaming responses, which may stay open indefinitely.

use std::fmt;

use ::http::{HeaderMap, Request, StatusCode};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;

use super::{HttpClient, HttpConnection, HttpError};

/// A response whose body is read incrementally. Dropping it closes the connection.
pub struct StreamedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Incoming,
    /// `None` once the connection has finished.
    connection: Option<HttpConnection>,
    client: HttpClient,
    /// Kept alive because dropping it could close the connection early.
    _sender: http1::SendRequest<Full<Bytes>>,
}

impl fmt::Debug for StreamedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamedAnswer")
            .field("status", &self.status)
            .field("client", &self.client)
            .finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Sends a request and returns once the response head has arrived. The timeout does not cover the body.
    ///
    /// # Errors
    /// [`HttpError`] if there is no response.
    pub fn send_streamed(
        &self,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<StreamedResponse, HttpError>> {
        Box::pin(async move {
            match tokio::time::timeout(self.timeout, self.begin(request)).await {
                Ok(begun) => begun,
                Err(_) => Err(HttpError::TimedOut {
                    target: self.target.to_string(),
                    limit: self.timeout,
                }),
            }
        })
    }

    async fn begin(&self, request: Request<Bytes>) -> Result<StreamedResponse, HttpError> {
        let (mut sender, connection) = self.connect().await?;
        let mut connection = Some(connection);
        let request = self.with_headers(request);
        let answer = sender.send_request(request.map(Full::new));
        let answer = drive(&mut connection, answer).await;
        let (head, body) = answer.map_err(|source| self.broken(source))?.into_parts();
        Ok(StreamedResponse {
            status: head.status,
            headers: head.headers,
            body,
            connection,
            client: self.clone(),
            _sender: sender,
        })
    }
}

impl StreamedResponse {
    /// Returns the response status.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the response headers.
    #[must_use]
    pub fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// Returns the next chunk of the body, or `None` at its end. Has no timeout. Cancel safe.
    ///
    /// # Errors
    /// [`HttpError`] if the connection breaks.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        loop {
            let frame = drive(&mut self.connection, self.body.frame()).await;
            match frame {
                None => return Ok(None),
                Some(Err(source)) => return Err(self.client.broken(source)),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
    }
}

/// Awaits `wanted` while driving the connection.
async fn drive<T>(connection: &mut Option<HttpConnection>, wanted: impl Future<Output = T>) -> T {
    tokio::pin!(wanted);
    if let Some(working) = connection.as_mut() {
        tokio::select! {
            found = &mut wanted => return found,
            _ = working => {}
        }
    }
    // The connection may have delivered the remaining data before it finished.
    *connection = None;
    wanted.await
}
