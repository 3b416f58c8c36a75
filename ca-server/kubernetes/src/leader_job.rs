//! Runs jobs only on the leader.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mintmark_consensus::{Consensus, RaftRole, RaftStatus};
use mintmark_runtime::task::Tasks;
use tokio_util::sync::CancellationToken;

/// Calls `run` whenever this server becomes the leader, and cancels it when leadership is lost. `run` is not expected
/// to return, and is restarted if it panics.
pub fn spawn_while_leading<J: Send + Sync + 'static>(
    tasks: &Tasks,
    name: &'static str,
    consensus: Consensus,
    token: CancellationToken,
    job: J,
    run: fn(&J) -> BoxFuture<'_, ()>,
) {
    let shared = Arc::new(job);
    tasks.spawn_supervised(name, move || {
        run_while_leading(consensus, token, shared, run)
    });
}

async fn run_while_leading<J>(
    consensus: Consensus,
    token: CancellationToken,
    job: Arc<J>,
    run: fn(&J) -> BoxFuture<'_, ()>,
) {
    let mut status = consensus.watch_roles();
    let leads = |status: &RaftStatus| status.role == RaftRole::Leader;
    loop {
        let leading = async { status.wait_for(leads).await.is_ok() };
        if token.run_until_cancelled(leading).await != Some(true) {
            return;
        }
        let replaced = async { status.wait_for(|status| !leads(status)).await.is_ok() };
        tokio::select! {
            () = token.cancelled() => return,
            should_continue = replaced => if !should_continue { return },
            () = run(&job) => {}
        }
    }
}
