//! The state of an agent as the benchmark observes it, for all three kinds of agent.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, bail};
use tokio::sync::watch;

#[derive(Debug, Clone, Default)]
pub struct AgentView {
    pub entries: usize,
    pub svids: usize,
    /// SPIFFE IDs that a workload can use. Embedded agents have no workloads, and leave it empty.
    pub identities: BTreeSet<String>,
    pub is_denied: bool,
    /// Why the agent has stopped.
    pub failure: Option<String>,
}

#[derive(Debug, Clone)]
pub struct AgentHandle {
    pub id: String,
    pub view: watch::Receiver<AgentView>,
}

impl AgentHandle {
    /// Waits without a time limit, but fails if the agent stops.
    pub async fn wait_until(&self, condition: impl Fn(&AgentView) -> bool) -> Result<()> {
        let mut views = self.view.clone();
        let view = views.wait_for(|view| condition(view) || view.failure.is_some());
        let view = view.await.map_err(|_| anyhow!("the agent is gone"))?;
        match &view.failure {
            Some(failure) if !condition(&view) => bail!("the agent stopped: {failure}"),
            _ => Ok(()),
        }
    }
}
