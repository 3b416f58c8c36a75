//! Tells the cluster that this server's agents are late with their renewals because the server is busy.
//!
//! A routine rotation waits while these reports arrive. An offline node has no stream, and a stuck one causes no backlog.

use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::raft::v1::{AcknowledgeBundle, Actor, command};
use mintmark_queries::renewal_pace::BACKLOG_REPORT_INTERVAL;
use mintmark_runtime::task::Tasks;
use mintmark_state::State;

use crate::PushStreams;

/// Starts the task that reports. `is_backlogged` returns whether requests are waiting for this server's capacity.
pub fn start(
    streams: PushStreams,
    consensus: Consensus,
    is_backlogged: Box<dyn Fn() -> bool + Send + Sync>,
    tasks: &Tasks,
) {
    let stop = tasks.cancellation_token();
    let reporting = async move {
        let mut applied = consensus.watch_changes();
        while consensus.read(State::tracked_taint).is_some() || applied.changed().await.is_ok() {
            if is_backlogged() {
                report(&streams, &consensus).await;
            }
            tokio::time::sleep(BACKLOG_REPORT_INTERVAL).await;
        }
    };
    tasks.spawn("backlog reports", async move {
        stop.run_until_cancelled(reporting).await;
    });
}

async fn report(streams: &PushStreams, consensus: &Consensus) {
    let unfinished = consensus.read(|state| {
        let taint = state.tracked_taint()?;
        let open = streams.lock();
        open.by_agent
            .keys()
            .find(|agent| state.has_renewals_left(agent, taint))
            .map(ToString::to_string)
    });
    let Some(agent_id) = unfinished else { return };
    let body = command::Body::AcknowledgeBundle(AcknowledgeBundle {
        acknowledgements: vec![Acknowledgement {
            agent_id,
            awaits_capacity: true,
            ..Acknowledgement::default()
        }],
    });
    if let Err(error) = consensus
        .propose(body, Actor::server(consensus.node_id()), None)
        .await
    {
        tracing::debug!(%error, "cannot report the backlog of renewals");
    }
}
