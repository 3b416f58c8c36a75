//! Answers that are read as they come, such as those that last as long as the server has something to tell.

use std::fmt;

use ::http::{Request, StatusCode};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;

use super::{HttpClient, HttpConnection, HttpError};

/// An answer that has begun. Dropping it closes the connection.
pub struct StreamedResponse {
    status: StatusCode,
    body: Incoming,
    /// `None` once it has ended.
    connection: Option<HttpConnection>,
    client: HttpClient,
    /// Without it the connection would take no more requests, and might end early.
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
    /// Sends a request, and returns once its answer has begun. The time limit is for that.
    ///
    /// # Errors
    /// [`HttpError`] when there is no answer.
    pub async fn send_streamed(
        &self,
        request: Request<Bytes>,
    ) -> Result<StreamedResponse, HttpError> {
        match tokio::time::timeout(self.timeout, self.begin(request)).await {
            Ok(begun) => begun,
            Err(_) => Err(HttpError::TimedOut {
                target: self.target.to_string(),
                limit: self.timeout,
            }),
        }
    }

    async fn begin(&self, request: Request<Bytes>) -> Result<StreamedResponse, HttpError> {
        let (mut sender, connection) = self.connect().await?;
        let mut connection = Some(connection);
        let request = self.with_host(request);
        let answer = sender.send_request(request.map(Full::new));
        let answer = drive(&mut connection, answer).await;
        let (head, body) = answer.map_err(|source| self.broken(source))?.into_parts();
        Ok(StreamedResponse {
            status: head.status,
            body,
            connection,
            client: self.clone(),
            _sender: sender,
        })
    }
}

impl StreamedResponse {
    /// The status that it began with.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// The next part of the body; `None` at its end. Waits as long as the server says nothing. Cancel safe.
    ///
    /// # Errors
    /// [`HttpError`] when the connection breaks.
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

/// Waits for something that a connection brings, and has the connection work meanwhile.
async fn drive<T>(connection: &mut Option<HttpConnection>, wanted: impl Future<Output = T>) -> T {
    tokio::pin!(wanted);
    if let Some(working) = connection.as_mut() {
        tokio::select! {
            found = &mut wanted => return found,
            _ = working => {}
        }
    }
    // It may have brought the rest before it ended.
    *connection = None;
    wanted.await
}
