//! Upgrades the cluster format (`mintmark_state::format`) once every server is running a newer release.
//!
//! The format is only upgraded to a version that every server confirms at that moment.
//! This happens automatically one day after the last server upgrade, which leaves time
//! to roll back, or earlier at an operator's request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_access::proposer::Proposer;
use mintmark_consensus::{Consensus, RaftRole};
use mintmark_proto::mintmark::raft::v1::{Actor, RaiseFormat, Refusal, command};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::{FORMAT_NEWEST, State};
use tokio::time::Instant;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// How often the leader checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a rollback to the previous build remains possible. A new leader restarts the timer.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(24 * 3600);

pub fn start_format_upgrade_job(consensus: Consensus, tasks: &Tasks) {
    let mut schedule =
        PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), tasks.cancellation_token());
    tasks.spawn("format", async move {
        let mut upgraded: Option<Instant> = None;
        while schedule.next().await {
            if consensus.role() != RaftRole::Leader {
                upgraded = None;
                continue;
            }
            // An unreachable server may be restarting, so wait for it to report its version.
            let Some(format) = common_format_version(&consensus) else {
                continue;
            };
            if format <= consensus.read(State::format_version) {
                upgraded = None;
                continue;
            }
            if upgraded.get_or_insert_with(Instant::now).elapsed() < ROLLBACK_WINDOW
                || probe_common_format_version(&consensus).await != Some(format)
            {
                continue;
            }
            let actor = Actor::server(consensus.node_id());
            let body = command::Body::RaiseFormat(RaiseFormat { format });
            match consensus.propose(body, actor, None).await {
                Ok(_) => tracing::info!(
                    format,
                    "all servers are upgraded: raising the cluster's format"
                ),
                Err(error) => tracing::debug!(%error, "cannot raise the format yet"),
            }
        }
    });
}

/// Returns the newest format that all servers support, including admitted servers that are not yet Raft members.
/// Returns `None` if any server has not reported its version.
#[must_use]
pub(crate) fn common_format_version(consensus: &Consensus) -> Option<u32> {
    consensus.common_format_version(consensus.read(server_ids))
}

async fn probe_common_format_version(consensus: &Consensus) -> Option<u32> {
    let servers = consensus.read(server_ids);
    consensus.probe_common_format_version(servers).await
}

fn server_ids(state: &State) -> BTreeSet<u64> {
    state.servers().map(|server| server.node_id).collect()
}

/// Returns the newest format supported by each server, omitting servers that have not reported recently.
#[must_use]
pub(crate) fn format_of_each_server(consensus: &Consensus) -> BTreeMap<u64, u32> {
    let servers = consensus.read(server_ids).into_iter();
    let said = servers.filter_map(|server| Some((server, consensus.format_version_of(server)?)));
    said.collect()
}

/// Raises the format immediately.
///
/// # Errors
/// Fails if a server is unreachable or has not been upgraded.
pub(crate) async fn upgrade_format_now(
    guard: &RequestGuard,
    proposer: Proposer,
) -> Result<u32, ApiError> {
    let now = guard.consensus.read(State::format_version);
    if now >= FORMAT_NEWEST {
        return Ok(now);
    }
    let refused = |detail: String| ApiError::Refused {
        kind: Refusal::Conflict,
        detail,
    };
    let Some(format) = probe_common_format_version(&guard.consensus).await else {
        let detail = "not all servers are reachable; see `mintmark cluster status`";
        return Err(refused(detail.to_owned()));
    };
    if format <= now {
        let detail =
            format!("a server's version supports no format above {format}: upgrade it, then retry");
        return Err(refused(detail));
    }
    let body = command::Body::RaiseFormat(RaiseFormat { format });
    guard.propose(proposer, body, None).await?;
    Ok(format)
}
