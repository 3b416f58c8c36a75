//! Starts the tasks of an agent that serves pods, and delays its readiness until it could serve a new one.
//!
//! A rollout with a wrong setting therefore stops at its first node. Each condition must hold only once, so a later
//! outage does not make the agent unready. Workloads are served regardless of these conditions.

use mintmark_runtime::{
    readiness::{PendingCondition, Readiness},
    task::Tasks,
};
use tokio::sync::watch;

use super::assemble::spawn_until_stopped;
use crate::{agent_context::AgentContext, config::Config};

pub(super) fn start_pod_tasks(
    context: &AgentContext,
    config: &Config,
    readiness: &Readiness,
    tasks: &Tasks,
) {
    // The previous agent's cache satisfies "first update", but has no entries for new pods.
    let first_connection = complete_when(
        readiness.add_condition("first connection"),
        context.connected.subscribe(),
    );
    let first_list = readiness.add_condition("first pod list");
    let attestors = context.local_api.workload_attestors.clone();
    let csi = config.csi.clone();
    let is_registered = context.csi_registered.subscribe();
    let readiness = readiness.clone();
    let mut supervisor = tasks.supervisor("pod list");
    let pods = async move {
        attestors.wait_for_pod_list().await;
        // The chart enables the driver by default, also in clusters that only use the shared socket.
        let registration = csi
            .filter(|_| !*is_registered.borrow())
            .filter(|options| attestors.is_csi_driver_in_use(&options.driver))
            .map(|_| readiness.add_condition("csi registration"));
        first_list.complete();
        let registering = async {
            if let Some(condition) = registration {
                tracing::info!(
                    "waiting for the kubelet to register the CSI driver; if it never does, set csi.kubelet_dir \
                     (Helm: kubeletDir) to the kubelet's --root-dir"
                );
                complete_when(condition, is_registered).await;
            }
        };
        let following = async {
            while supervisor
                .should_restart(Box::pin(attestors.follow_pod_list()))
                .await
            {}
        };
        tokio::join!(registering, following);
    };
    spawn_until_stopped(tasks, "pods", async {
        tokio::join!(first_connection, pods);
    });
}

async fn complete_when(condition: PendingCondition, mut is_satisfied: watch::Receiver<bool>) {
    // The sender is dropped only during shutdown.
    let _ = is_satisfied.wait_for(|is_satisfied| *is_satisfied).await;
    condition.complete();
}
