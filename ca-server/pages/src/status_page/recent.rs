//! Cached data about agents and the audit log for the status page.
//!
//! The data is refreshed at most once every two seconds regardless of the number of viewers, and each refresh reads a
//! bounded number of records.

use std::sync::Arc;
use std::time::Duration;

use mintmark_audit::tail::{CHUNK_BYTES_MAX, read_when_stored};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use prost::Message as _;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::sources::StatusSources;

pub const TABLE_ROWS_MAX: usize = 10;
/// How long the cached data is reused.
const AGE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of agents scanned.
const AGENTS_MAX: usize = 10_000;
/// Maximum number of audit events scanned to count issuances.
const LEAVES_MAX: u64 = 2_000;
/// The period over which issuances are counted.
const ISSUANCE_COUNT_WINDOW: Duration = Duration::from_secs(60);

/// One row of the page's table of agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentRow {
    pub svid_expires_at: Timestamp,
    /// The agent's SPIFFE ID.
    pub id: String,
    /// The version that the agent reports.
    pub version: String,
    pub banned: bool,
}

/// Recent agents and audit events for the status page.
#[derive(Debug, Default)]
pub struct RecentActivity {
    /// The agents whose SVIDs expire soonest, including any agents that have stopped renewing.
    pub agents: Vec<AgentRow>,
    /// SVIDs issued by the whole cluster in the last minute; `None` when the log cannot be read.
    pub svids_issued_last_minute: Option<u64>,
    /// The latest audit events, newest first.
    pub leaves: Vec<Leaf>,
}

#[derive(Debug, Default)]
pub struct RecentActivityCache(Mutex<Option<(Instant, Arc<RecentActivity>)>>);

impl RecentActivityCache {
    /// Returns the cached data, refreshing it if it is too old.
    pub async fn get(&self, sources: &StatusSources) -> Arc<RecentActivity> {
        let mut last = self.0.lock().await;
        if let Some((at, found)) = &*last
            && at.elapsed() < AGE_MAX
        {
            return Arc::clone(found);
        }
        let found = Arc::new(read_recent_activity(sources).await);
        *last = Some((Instant::now(), Arc::clone(&found)));
        found
    }
}

async fn read_recent_activity(sources: &StatusSources) -> RecentActivity {
    let agents = agents(sources);
    let Some(mut leaves) = last_leaves(sources).await else {
        return RecentActivity {
            agents,
            ..RecentActivity::default()
        };
    };
    let issued = Some(issued_per_minute(&leaves, sources.clock.now()));
    leaves.reverse();
    leaves.truncate(TABLE_ROWS_MAX);
    RecentActivity {
        agents,
        svids_issued_last_minute: issued,
        leaves,
    }
}

fn agents(sources: &StatusSources) -> Vec<AgentRow> {
    let mut agents: Vec<AgentRow> = sources.consensus.read(|state| {
        let now = state.last_command_time();
        let known = state
            .agent_records()
            .filter(|node| !mintmark_state::has_departed(node, now))
            .take(AGENTS_MAX);
        let mut known: Vec<_> = known.collect();
        known.sort_unstable_by_key(|node| (node.svid_not_after_ms, &node.agent_id));
        let first = known.into_iter().take(TABLE_ROWS_MAX);
        let agent = first.map(|node| AgentRow {
            svid_expires_at: Timestamp::from_unix_millis(node.svid_not_after_ms),
            id: node.agent_id.clone(),
            version: node.agent_version.clone(),
            banned: node.banned,
        });
        agent.collect()
    });
    agents.sort_by_key(|agent| agent.banned);
    agents
}

/// Returns the latest audit events, oldest first, or `None` if they cannot be read.
async fn last_leaves(sources: &StatusSources) -> Option<Vec<Leaf>> {
    let log = sources.audit.reader().leaves;
    let end = log.head().size;
    let mut next = end.saturating_sub(LEAVES_MAX).max(log.first_local());
    let mut leaves = Vec::new();
    while next < end {
        let read = read_when_stored(&*log, next, end, CHUNK_BYTES_MAX)
            .await
            .ok()?;
        next = next.saturating_add(read.len() as u64);
        leaves.extend(read.iter().filter_map(|leaf| Leaf::decode(&**leaf).ok()));
    }
    Some(leaves)
}

/// Counts the issuances of the last minute, extrapolating from their rate if the events cover less than a minute.
fn issued_per_minute(leaves: &[Leaf], now: Timestamp) -> u64 {
    let age = |leaf: &Leaf| now.since(Timestamp::from_unix_millis(leaf.time_ms));
    let issued = |leaf: &&Leaf| leaf.issuance.is_some() && leaf.decision == "accepted";
    let lately = leaves
        .iter()
        .filter(|leaf| age(leaf) <= ISSUANCE_COUNT_WINDOW);
    let count = lately.filter(issued).count() as u64;
    let is_cut = leaves.len() as u64 >= LEAVES_MAX;
    match leaves.first().map(age) {
        Some(span) if is_cut && span < ISSUANCE_COUNT_WINDOW => {
            let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1);
            let window = u64::try_from(ISSUANCE_COUNT_WINDOW.as_millis()).unwrap_or(u64::MAX);
            count
                .saturating_mul(window)
                .checked_div(millis)
                .unwrap_or(count)
        }
        _ => count,
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::audit::v1::Issuance;

    use super::*;

    fn leaves(count: i64, apart_ms: i64) -> Vec<Leaf> {
        let leaf = |number| Leaf {
            time_ms: number * apart_ms,
            decision: "accepted".to_owned(),
            issuance: Some(Issuance::default()),
            ..Leaf::default()
        };
        (1..=count).map(leaf).collect()
    }

    #[test]
    fn issuances_of_a_minute_are_counted_and_very_many_are_estimated() {
        let at = Timestamp::from_unix_millis;
        assert_eq!(issued_per_minute(&[], at(0)), 0);
        assert_eq!(issued_per_minute(&leaves(100, 1_000), at(100_000)), 61);
        let mut few = leaves(10, 1);
        few[0].decision = "denied".to_owned();
        few[1].issuance = None;
        assert_eq!(issued_per_minute(&few, at(10)), 8);
        // 2,000 in 2 s.
        assert_eq!(issued_per_minute(&leaves(2_000, 1), at(2_001)), 60_000);
    }
}
