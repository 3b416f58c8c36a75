//! Kubernetes watches that reconnect indefinitely, and report their failures to `doctor`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_stream::stream;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_k8s::{KubernetesClient, ObjectChange};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

/// Initial and maximum backoff after an error.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Opens watches on one cluster. Clones share the same list of failures.
#[derive(Debug, Clone)]
pub struct Watcher {
    api: KubernetesClient,
    entropy: Arc<dyn Entropy>,
    pub(crate) failures: JobFailures,
    /// The current error of each failing watch, by resource name.
    problems: Arc<Mutex<BTreeMap<&'static str, String>>>,
}

impl Watcher {
    pub fn new(api: KubernetesClient, entropy: Arc<dyn Entropy>, failures: JobFailures) -> Self {
        Self {
            api,
            entropy,
            failures,
            problems: Arc::default(),
        }
    }

    /// Streams a snapshot of the objects at `path` that match `query`, followed by their changes. While the API server
    /// is unavailable, the stream is idle.
    pub fn stream<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        query: &str,
        resource_name: &'static str,
    ) -> BoxStream<'static, ObjectChange<T>> {
        let mut watch = self.api.watch(path, query);
        let health = WatchHealth {
            watcher: self.clone(),
            resource_name,
        };
        let changes = stream! {
            let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
            loop {
                // A watch is considered healthy as soon as it is reopened, even if no objects change.
                let next = match watch.resume().await {
                    Ok(is_open) => {
                        if is_open {
                            health.record_success();
                        }
                        watch.next::<T>().await
                    }
                    Err(error) => Err(error),
                };
                match next {
                    Ok(change) => {
                        backoff.reset();
                        yield change;
                    }
                    Err(error) => {
                        health.record_failure(describe_with_causes(&error));
                        tokio::time::sleep(backoff.next_delay(draw_u64(&*health.watcher.entropy))).await;
                    }
                }
            }
        };
        changes.boxed()
    }
}

/// Clears a watch's reported failure when the watch is dropped, for example on a leader change.
struct WatchHealth {
    watcher: Watcher,
    resource_name: &'static str,
}

impl WatchHealth {
    fn record_failure(&self, problem: String) {
        if self.replace(Some(problem.clone())).as_ref() != Some(&problem) {
            tracing::warn!(
                what = self.resource_name,
                problem,
                "cannot watch Kubernetes objects; retrying"
            );
        }
    }

    fn record_success(&self) {
        if self.replace(None).is_some() {
            tracing::info!(
                what = self.resource_name,
                "the Kubernetes watch has recovered"
            );
        }
    }

    /// Returns the previous problem.
    fn replace(&self, problem: Option<String>) -> Option<String> {
        let Watcher {
            problems, failures, ..
        } = &self.watcher;
        let mut problems = problems.lock();
        let previous = match problem {
            Some(problem) => problems.insert(self.resource_name, problem),
            None => Some(problems.remove(self.resource_name)?),
        };
        match problems.first_key_value() {
            Some((name, problem)) => {
                let reason = format!("the leader cannot watch {name} in Kubernetes: {problem}");
                failures.record_failure(ServerJob::KubernetesWatch, &reason);
            }
            None => failures.clear_failure(ServerJob::KubernetesWatch),
        }
        previous
    }
}

impl Drop for WatchHealth {
    fn drop(&mut self) {
        self.replace(None);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use serde_json::Value;

    use super::*;
    use crate::testing::TestCluster;

    #[tokio::test(start_paused = true)]
    async fn a_failing_watch_is_reported_until_it_recovers_or_ends() {
        let cluster = TestCluster::new().await;
        let mut pods = cluster
            .watcher()
            .stream::<Value>("/api/v1/pods", "", "pods");
        let mut run = async || {
            let drained = async { while pods.next().await.is_some() {} };
            tokio::time::timeout(PAUSE_MAX * 2, drained)
                .await
                .unwrap_err();
            cluster.failures.list()
        };
        cluster.api_server.write("config", "not a kubeconfig");
        let [(ServerJob::KubernetesWatch, reason)] = &run().await[..] else {
            unreachable!("one job fails");
        };
        assert!(reason.contains("cannot watch pods"), "{reason}");
        let _ = cluster.api_server.config("token: server");
        assert_eq!(run().await, []);

        let mut missing = cluster
            .watcher()
            .stream::<Value>("/api/v1/pods/none", "", "nodes");
        tokio::time::timeout(PAUSE_MAX, missing.next())
            .await
            .unwrap_err();
        assert_eq!(cluster.failures.list().len(), 1);
        drop(missing);
        assert_eq!(cluster.failures.list(), []);
    }
}
