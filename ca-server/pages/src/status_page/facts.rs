//! Collects the status page's data for each request. Data that is expensive to compute is cached in `recent`.
//!
//! Every list is truncated, and read from an index that is already in the required order.

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_queries::rotation::is_private_key_needed;

use super::recent::{RecentActivity, TABLE_ROWS_MAX};
use super::sources::StatusSources;

/// An entry that has an expiry.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpiringEntry {
    pub spiffe_id: String,
    pub hint: String,
    pub dns_names: String,
    pub expires_at: Timestamp,
}

/// All data shown on the page.
#[derive(Debug)]
pub struct PageData {
    pub now: Timestamp,
    /// The same status that `mintmark cluster status` prints.
    pub status: wire::Status,
    /// The readiness conditions that this server does not meet.
    pub unmet_readiness_checks: Vec<&'static str>,
    /// The current and upcoming authorities.
    pub authorities: Vec<Authority>,
    /// The total number of agents, and the number connected to this server.
    pub total_and_connected_agents: (usize, usize),
    pub entry_count: usize,
    /// The entries that expire next.
    pub expiring_entries: Vec<ExpiringEntry>,
    /// Cached data about agents and the audit log.
    pub recent: Arc<RecentActivity>,
}

impl PageData {
    pub fn collect(sources: &StatusSources, recent: Arc<RecentActivity>) -> Self {
        let now = sources.clock.now();
        let unmet_readiness_checks = sources.readiness.pending_conditions();
        let (status, connected) = (sources.live_status)();
        sources.consensus.read(|state| {
            let authorities = state.all_authorities();
            let expiring = state.entries_by_expiry().take(TABLE_ROWS_MAX);
            Self {
                now,
                status,
                unmet_readiness_checks,
                authorities: authorities
                    .filter(|authority| is_private_key_needed(authority))
                    .cloned()
                    .collect(),
                total_and_connected_agents: (state.present_agent_count().all, connected),
                entry_count: state.entry_count(),
                expiring_entries: expiring
                    .filter_map(|entry| {
                        Some(ExpiringEntry {
                            spiffe_id: entry.spiffe_id.to_string(),
                            hint: entry.hint.clone(),
                            dns_names: entry.dns_names.join(", "),
                            expires_at: entry.expires_at?,
                        })
                    })
                    .collect(),
                recent,
            }
        })
    }
}
