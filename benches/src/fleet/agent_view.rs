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
    /// Identifies the X.509 authorities in the bundle. Polling agents leave it empty.
    pub x509_authorities: BTreeSet<Vec<u8>>,
    pub is_denied: bool,
    /// IDs of the authorities in the bundle, and the announced pin. Only embedded agents set this and the following fields.
    pub trusted_keys: Vec<String>,
    /// IDs of the X.509 authorities that the SVIDs chain to.
    pub anchors: BTreeSet<String>,
    /// Calls that were repeated on another server, of which one is then cancelled.
    pub hedged_calls: u64,
    /// SVIDs whose request failed or timed out.
    pub failed_svids: u64,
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
