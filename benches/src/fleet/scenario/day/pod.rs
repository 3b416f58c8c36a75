//! A pod with its own entry, which is replaced by a new pod at the end of its lifetime.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use mintmark_proto::spire::types::Entry;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::mix::{JWT_PERIOD, JWT_PODS_PER_NODE, Mix, PODS_PER_NODE};
use super::node::{Agent, Deployment};
use super::workload::{self, FIRST_UID};
use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::fleet::agent_process::workload_selector;
use crate::fleet::agent_view::AgentHandle;
use crate::fleet::polling_agent::JWT_SUFFIX;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A call just before the cached token is due would skip a whole period.
const JWT_MARGIN: Duration = Duration::from_millis(200);

pub struct Pod {
    /// Unique in the fleet, and kept by the pod's replacements.
    pub number: usize,
    generation: usize,
    agent_id: String,
    pub entry_ids: Vec<String>,
}

impl Pod {
    pub fn new(number: usize, agent_id: &str) -> Self {
        Self {
            number,
            generation: 0,
            agent_id: agent_id.to_owned(),
            entry_ids: Vec::new(),
        }
    }

    fn uses_jwt(&self) -> bool {
        self.number % PODS_PER_NODE < JWT_PODS_PER_NODE
    }

    fn uid(&self) -> u32 {
        FIRST_UID + self.number as u32
    }

    fn spiffe_id(&self) -> String {
        let suffix = if self.uses_jwt() { JWT_SUFFIX } else { "" };
        format!(
            "spiffe://{TRUST_DOMAIN}/pod/{}-{}{suffix}",
            self.number, self.generation
        )
    }

    pub fn entry(&self, mix: &Mix) -> Entry {
        let selector = if mix.is_spire || mix.is_measured(self.number / PODS_PER_NODE) {
            format!("unix:uid:{}", self.uid())
        } else {
            workload_selector()
        };
        entry(&self.spiffe_id(), &self.agent_id, &selector)
    }

    /// Never returns.
    pub async fn run(mut self, deployment: &Deployment, agent: &Agent, origin: Instant) {
        if let Some(start) = deployment.mix.late_start(self.number) {
            sleep_until(origin + start).await;
            Box::pin(self.replace_entry(deployment)).await;
        }
        let mut end = origin + deployment.mix.first_replacement(self.number);
        loop {
            if let Ok(Err(error)) = timeout_at(end, Box::pin(self.work(deployment, agent))).await {
                deployment.pod_calls.record(Err(error));
            }
            sleep_until(end).await;
            end += deployment.mix.pod_lifetime;
            Box::pin(self.replace_entry(deployment)).await;
        }
    }

    async fn replace_entry(&mut self, deployment: &Deployment) {
        let admin = deployment.cluster.admin();
        if let Err(error) = admin.delete_entries(&self.entry_ids).await {
            deployment.pod_calls.record(Err(error));
        }
        self.entry_ids = loop {
            // A failed call may still have created its entry, so each attempt uses a new name.
            self.generation += 1;
            let entries = [self.entry(&deployment.mix)];
            match admin.create_entries(&entries).await {
                Ok(ids) => break ids,
                Err(error) => deployment.pod_calls.record(Err(error)),
            }
            sleep(RETRY_DELAY).await;
        };
    }

    async fn work(&self, deployment: &Deployment, agent: &Agent) -> Result<()> {
        match agent {
            Agent::Measured(directory) => self.run_process(deployment, directory).await?,
            Agent::Emulated(handle) => self.wait_for_svid(deployment, handle).await,
            Agent::Pooled(handle, directory) => {
                self.wait_for_svid(deployment, handle).await;
                if self.uses_jwt() {
                    // The calls in between would be served from the agent's cache, and would only load the machine.
                    let (id, interval) = (self.spiffe_id(), JWT_PERIOD + JWT_MARGIN);
                    let record = |error: anyhow::Error| deployment.pod_calls.record(Err(error));
                    Box::pin(workload::use_jwt_svids(
                        directory, &id, None, interval, record,
                    ))
                    .await;
                }
            }
        }
        Ok(())
    }

    async fn wait_for_svid(&self, deployment: &Deployment, agent: &AgentHandle) {
        let id = self.spiffe_id();
        let served = agent.wait_until(|view| view.identities.contains(&id));
        self.record_start(deployment, served).await;
    }

    async fn record_start(
        &self,
        deployment: &Deployment,
        served: impl Future<Output = Result<()>>,
    ) {
        let started = Instant::now();
        let served = timeout(deployment.patience, served).await;
        let served = served.context("no SVID in time").flatten();
        if served.is_ok() && self.generation > 0 {
            deployment
                .replaced_pods
                .set(deployment.replaced_pods.get() + 1);
        }
        deployment
            .pod_starts
            .record(served.map(|()| started.elapsed()));
    }

    async fn run_process(&self, deployment: &Deployment, directory: &Path) -> Result<()> {
        let mut command = workload::command(&deployment.workload_program, self.uid());
        let mut child = command.arg(directory).arg(self.spiffe_id()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let served = async {
            lines
                .next_line()
                .await?
                .context("the workload has exited")?;
            anyhow::Ok(())
        };
        self.record_start(deployment, served).await;
        while let Some(line) = lines.next_line().await? {
            if line != workload::READY {
                deployment.pod_calls.record(Err(anyhow!(line)));
            }
        }
        bail!("the workload has exited")
    }
}
