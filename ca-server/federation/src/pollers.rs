//! Records bundle endpoint clients in the replicated state, so that the activation of new authorities is delayed for
//! them.
//!
//! Serving the bundle never blocks on the log. If a request is not recorded, the client is recorded on its next request
//! instead.

use std::net::IpAddr;
use std::sync::Arc;

use mintmark_consensus::Consensus;
use mintmark_identity::clock::Clock;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordBundlePoll, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::Tasks;
use mintmark_state::BUNDLE_POLLERS_MAX;
use tokio::sync::{Mutex, mpsc};

/// Starts the task that records pollers, and returns its queue.
pub(super) fn spawn_poll_recorder(
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    tasks: &Tasks,
) -> mpsc::Sender<IpAddr> {
    let (queue, receiver) = mpsc::channel::<IpAddr>(BUNDLE_POLLERS_MAX);
    let shared = Arc::new(Mutex::new(receiver));
    let record = move || async move {
        let mut polls = shared.lock().await;
        while let Some(address) = polls.recv().await {
            let now = clock.now();
            if !consensus.read(|state| state.should_record_bundle_poll(address, now)) {
                continue;
            }
            let address = address.to_string();
            let body = command::Body::RecordBundlePoll(RecordBundlePoll { address });
            let actor = Actor::server(consensus.node_id());
            if let Err(error) = consensus.propose(body, actor, None).await {
                let error = describe_with_causes(&error);
                tracing::debug!(error, "failed to record a client of the bundle endpoint");
            }
        }
    };
    let cancellation = tasks.cancellation_token();
    tasks.spawn_supervised("bundle pollers", move || async move {
        cancellation.run_until_cancelled(record()).await;
    });
    queue
}
