//! Lists and watches the objects of one kind with [`ObjectWatch`].
//!
//! Changes are never missed, because all objects are relisted if the API server cannot resume a watch.

use std::fmt;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Method, StatusCode, header};
use mintmark_runtime::http::client::{HttpError, StreamedResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::{ANSWER_MAX, KubernetesClient, KubernetesError, TIMEOUT, decode, refusal};

/// Initial page size of a list request.
const PAGE: usize = 500;
/// Maximum size of a list, and of the changes received before the next relist. Controllers cache the objects, so
/// without a limit a single API server could exhaust the leader's memory.
const BYTES_MAX: usize = 1 << 30;
/// Fixed overhead added to the size of each object, because even an empty object uses memory.
const OBJECT_OVERHEAD: usize = 512;
/// Minimum interval between watch requests, in case the API server or a proxy closes each watch immediately.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound for `Retry-After`, so that a single response cannot stall a controller for long.
const RETRY_AFTER_MAX: Duration = Duration::from_mins(5);
/// The API server closes a watch after this time. The next watch resumes where it left off.
const WATCH_SECONDS: u64 = 300;
/// A watch that receives no data for this long is considered dead, even if its connection appears to be open.
const SILENCE_MAX: Duration = Duration::from_secs(WATCH_SECONDS + 30);

/// A watch event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectChange<T> {
    /// The complete set of objects. Any previously known object that is missing has been deleted.
    Snapshot(Vec<T>),
    /// An object was created or modified.
    Upserted(T),
    /// An object was deleted; this is its last state.
    Deleted(T),
}

/// A watch on the objects at one path.
pub struct ObjectWatch {
    api: KubernetesClient,
    /// The path, including a possibly empty selector query.
    path: String,
    /// The last resource version that was reported, or `None` if a list is needed.
    version: Option<String>,
    answer: Option<StreamedResponse>,
    /// Received data that does not form a complete line yet.
    received: BytesMut,
    /// The earliest time of the next request.
    not_before: Instant,
    /// Size of the changes since the last list.
    changed_bytes: usize,
    pub(super) bytes_max: usize,
}

impl fmt::Debug for ObjectWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectWatch")
            .field("path", &self.path)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    next: String,
}

#[derive(Deserialize)]
#[serde(bound = "T: DeserializeOwned")]
struct ObjectList<T> {
    metadata: ListMetadata,
    /// This field is required, because otherwise any JSON object would parse as an empty list and imply that all
    /// objects were deleted. Go encodes an empty list as `null`.
    #[serde(deserialize_with = "Option::deserialize")]
    items: Option<Vec<T>>,
}

/// One line of a watch response.
#[derive(Deserialize)]
struct WatchLine {
    #[serde(rename = "type")]
    kind: String,
    object: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VersionedObject {
    metadata: ListMetadata,
    /// Set only for an error.
    code: u16,
    /// Set only for an error.
    message: String,
}

impl KubernetesClient {
    /// Watches the objects at `path`. `query` filters them, for example `fieldSelector=spec.nodeName%3Done`.
    #[must_use]
    pub fn watch(&self, path: &str, query: &str) -> ObjectWatch {
        ObjectWatch {
            api: self.clone(),
            path: format!("{path}?{query}"),
            version: None,
            answer: None,
            received: BytesMut::new(),
            not_before: Instant::now(),
            changed_bytes: 0,
            bytes_max: BYTES_MAX,
        }
    }
}

impl ObjectWatch {
    /// Waits for the next change, starting with a snapshot. After an error, call it again to resume. Cancel safe.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<ObjectChange<T>, KubernetesError> {
        loop {
            if !self.resume().await? {
                return self.list().await;
            }
            let Some(line) = self.next_line().await? else {
                continue;
            };
            self.changed_bytes += line.len() + OBJECT_OVERHEAD;
            if self.changed_bytes > self.bytes_max {
                (self.version, self.answer) = (None, None);
                continue;
            }
            if let Some(change) = self.read_line(&line)? {
                return Ok(change);
            }
        }
    }

    /// Reopens the watch if necessary, without waiting for a change. Returns false if the objects must be listed first.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn resume(&mut self) -> Result<bool, KubernetesError> {
        if self.answer.is_none()
            && let Some(version) = self.version.clone()
        {
            self.open(&version).await?;
        }
        Ok(self.version.is_some())
    }

    async fn list<T: DeserializeOwned>(&mut self) -> Result<ObjectChange<T>, KubernetesError> {
        let (mut all, mut next, mut limit) = (Vec::new(), String::new(), PAGE);
        let mut size = 0;
        self.changed_bytes = 0;
        loop {
            let (page, bytes) = match self.fetch_page::<T>(limit, &next).await {
                // The API server limits pages by object count rather than size, so anyone who can create large pods can
                // make a page exceed our size limit.
                Err(KubernetesError::Http(
                    HttpError::TooLong { .. } | HttpError::TimedOut { .. },
                )) if limit > 1 => {
                    limit /= 4;
                    continue;
                }
                page => page?,
            };
            size += bytes + page.items.iter().flatten().count() * OBJECT_OVERHEAD;
            if size > self.bytes_max {
                self.not_before = Instant::now() + RETRY_AFTER_MAX;
                let problem = format!(
                    "the list is larger than {} MiB; delete objects, such as finished pods",
                    self.bytes_max >> 20
                );
                return Err(KubernetesError::UnexpectedResponse(problem));
            }
            if page.metadata.resource_version.is_empty() {
                let problem = "the list has no resourceVersion".to_owned();
                return Err(KubernetesError::UnexpectedResponse(problem));
            }
            all.extend(page.items.into_iter().flatten());
            next = page.metadata.next;
            if next.is_empty() {
                self.version = Some(page.metadata.resource_version);
                return Ok(ObjectChange::Snapshot(all));
            }
        }
    }

    async fn fetch_page<T: DeserializeOwned>(
        &mut self,
        limit: usize,
        next: &str,
    ) -> Result<(ObjectList<T>, usize), KubernetesError> {
        tokio::time::sleep_until(self.not_before).await;
        let path = format!("{}&limit={limit}&continue={next}", self.path);
        let (client, request) = self
            .api
            .prepare(Method::GET, &path, None, Bytes::new())
            .await?;
        let response = client.send(request).await?;
        self.api.observe(response.status());
        self.obey_retry_after(response.headers());
        Ok((decode(&response)?, response.body().len()))
    }

    fn obey_retry_after(&mut self, headers: &HeaderMap) {
        let seconds = headers.get(header::RETRY_AFTER);
        if let Some(seconds) = seconds.and_then(|text| text.to_str().ok()?.parse().ok()) {
            let delay = RETRY_AFTER_MAX.min(Duration::from_secs(seconds));
            self.not_before = self.not_before.max(Instant::now() + delay);
        }
    }

    async fn open(&mut self, version: &str) -> Result<(), KubernetesError> {
        tokio::time::sleep_until(self.not_before).await;
        self.not_before = Instant::now() + REOPEN_INTERVAL;
        let path = format!(
            "{}&watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}",
            self.path
        );
        let (client, request) = self
            .api
            .prepare(Method::GET, &path, None, Bytes::new())
            .await?;
        let mut answer = client.send_streamed(request).await?;
        self.api.observe(answer.status());
        self.obey_retry_after(answer.headers());
        self.received.clear();
        if answer.status().is_success() {
            self.answer = Some(answer);
            return Ok(());
        }
        if answer.status() == StatusCode::GONE {
            self.version = None;
            return Ok(());
        }
        let body = tokio::time::timeout(TIMEOUT, answer.next_chunk()).await;
        let body = body.ok().and_then(Result::ok).flatten().unwrap_or_default();
        Err(refusal(answer.status(), &body))
    }

    /// Returns the next line, or `None` once the response has ended.
    async fn next_line(&mut self) -> Result<Option<Bytes>, KubernetesError> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line = self.received.split_to(end).freeze();
                self.received.advance(1);
                return Ok(Some(line));
            }
            if self.received.len() > ANSWER_MAX {
                self.answer = None;
                let problem = "an object exceeds the maximum size".to_owned();
                return Err(KubernetesError::UnexpectedResponse(problem));
            }
            let Some(answer) = &mut self.answer else {
                return Ok(None);
            };
            let part = tokio::time::timeout(SILENCE_MAX, answer.next_chunk()).await;
            match part {
                Ok(Ok(Some(part))) => self.received.extend_from_slice(&part),
                Ok(Err(error)) => {
                    self.answer = None;
                    return Err(error.into());
                }
                Ok(Ok(None)) | Err(_) => {
                    self.answer = None;
                    return Ok(None);
                }
            }
        }
    }

    fn read_line<T: DeserializeOwned>(
        &mut self,
        line: &[u8],
    ) -> Result<Option<ObjectChange<T>>, KubernetesError> {
        let unreadable =
            |error: serde_json::Error| KubernetesError::UnexpectedResponse(error.to_string());
        let WatchLine { kind, object } = serde_json::from_slice(line).map_err(unreadable)?;
        let known = VersionedObject::deserialize(&object).map_err(unreadable)?;
        if kind == "ERROR" {
            self.answer = None;
            self.version = None;
            let status = StatusCode::from_u16(known.code).unwrap_or(StatusCode::BAD_GATEWAY);
            // The resource version has expired, so list everything again.
            if status == StatusCode::GONE {
                return Ok(None);
            }
            return Err(refusal(status, known.message.as_bytes()));
        }
        let as_change = match kind.as_str() {
            "ADDED" | "MODIFIED" => ObjectChange::Upserted,
            "DELETED" => ObjectChange::Deleted,
            _ => {
                self.version = Some(known.metadata.resource_version);
                return Ok(None);
            }
        };
        let change = as_change(serde_json::from_value(object).map_err(unreadable)?);
        self.version = Some(known.metadata.resource_version);
        Ok(Some(change))
    }
}
