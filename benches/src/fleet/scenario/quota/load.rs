//! Open-loop requests to the nodes in turn, for as long as an event lasts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{interval, timeout_at};

use super::deployment::Deployment;
use super::node::{Node, is_canary};
use crate::fleet::latencies::{Latencies, SharedLatencies};

/// 900 nodes fetch five tokens per second.
const TOKEN_INTERVAL_PER_NODE: Duration = Duration::from_secs(180);
/// An agent checks its first token in the audit log. If all nodes took turns, the steady state would begin minutes later.
const NODES_PER_TOKEN_USER: usize = 10;
const WITHDRAWAL_INTERVAL: Duration = Duration::from_secs(4);
const REQUEST_LIMIT: Duration = Duration::from_secs(15);

/// Starts no more requests once it is dropped.
pub struct Load {
    outcomes: SharedLatencies,
    running: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Load {
    pub fn tokens(deployment: &Deployment) -> Self {
        let period = TOKEN_INTERVAL_PER_NODE / deployment.nodes.len() as u32;
        let users = deployment.nodes.iter().step_by(NODES_PER_TOKEN_USER);
        Self::start(users.cloned().collect(), period, |node| {
            let is_enrolled = node.state().is_enrolled();
            is_enrolled.then(|| node.fetch_token())
        })
    }

    pub fn withdrawals(deployment: &Deployment) -> Self {
        let admin = deployment.cluster.admin().clone();
        let canaries = deployment
            .nodes
            .iter()
            .filter(|node| is_canary(node.number));
        Self::start(
            canaries.cloned().collect(),
            WITHDRAWAL_INTERVAL,
            move |node| node.can_withdraw().then(|| node.withdraw(admin.clone())),
        )
    }

    fn start<F: Future<Output = Result<()>> + Send + 'static>(
        mut nodes: Vec<Arc<Node>>,
        period: Duration,
        request: impl Fn(Arc<Node>) -> Option<F> + Send + 'static,
    ) -> Self {
        // Servers may serve agents in the order in which they enrolled.
        nodes.sort_by_cached_key(|_| rand::random::<u64>());
        let outcomes = SharedLatencies::default();
        let recorder = outcomes.clone();
        let (running, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut ticks = interval(period);
            let mut requests = JoinSet::new();
            for node in nodes.into_iter().cycle() {
                let due = tokio::select! {
                    due = ticks.tick() => due,
                    _ = &mut stopped => break,
                };
                let Some(response) = request(node).map(Box::pin) else {
                    continue;
                };
                let recorder = recorder.clone();
                requests.spawn(async move {
                    let outcome = timeout_at(due + REQUEST_LIMIT, response).await;
                    recorder.record(
                        outcome
                            .context("no response")
                            .flatten()
                            .map(|()| due.elapsed()),
                    );
                });
            }
            requests.join_all().await;
        });
        Self {
            outcomes,
            running,
            task,
        }
    }

    pub fn failures(&self) -> u64 {
        self.outcomes.errors().values().sum()
    }

    /// Waits for the requests that are in progress.
    pub async fn finish(self) -> Latencies {
        drop(self.running);
        self.task.await.expect("requests do not panic");
        self.outcomes.take()
    }
}
