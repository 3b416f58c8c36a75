//! A Kubernetes watch that reconnects indefinitely.

use std::time::Duration;

use async_stream::stream;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::kubernetes::{KubernetesClient, ObjectChange};
use serde::de::DeserializeOwned;

/// Initial and maximum backoff after an error.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Streams a snapshot of the objects at `path` that match `query`, followed by their changes. While the API server is
/// unavailable, the stream is idle and each distinct error is logged once with `resource_name`.
pub fn stream_objects<T: DeserializeOwned + Send + 'static>(
    host: &Host,
    api: &KubernetesClient,
    path: &str,
    query: &str,
    resource_name: &'static str,
) -> BoxStream<'static, ObjectChange<T>> {
    let (host, mut watch) = (host.clone(), api.watch(path, query));
    let changes = stream! {
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        let mut told = String::new();
        loop {
            match watch.next::<T>().await {
                Ok(change) => {
                    if !told.is_empty() {
                        tracing::info!(what = resource_name, "Kubernetes answers again");
                        told.clear();
                    }
                    backoff.reset();
                    yield change;
                }
                Err(error) => {
                    let problem = describe_with_causes(&error);
                    if problem != told {
                        tracing::warn!(what = resource_name, problem, "Kubernetes objects cannot be read; this server keeps trying");
                        told = problem;
                    }
                    tokio::time::sleep(backoff.next_delay(draw_u64(&*host.entropy))).await;
                }
            }
        }
    };
    changes.boxed()
}
