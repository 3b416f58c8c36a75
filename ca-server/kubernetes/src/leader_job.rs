//! Runs jobs only on the leader.

use mintmark_consensus::{Consensus, RaftRole, RaftStatus};
use tokio_util::sync::CancellationToken;

/// Starts `work` whenever this server becomes the leader, and cancels it when leadership is lost. `work` is not
/// expected to return.
pub async fn run_while_leading(
    consensus: Consensus,
    token: CancellationToken,
    mut work: impl AsyncFnMut(),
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
            () = work() => {}
        }
    }
}
