//! What the status page shows, looked up for each request.
//!
//! Always: each list is cut, and comes from an index that has its order.
//!
//! Not here: what is looked up less often (`recent`), and how it looks (`document`).

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::state::v1::Authority;

use super::recent::RecentActivity;
use crate::api::cluster::ClusterService;
use crate::server_context::ServerContext;
use crate::state::rotation::is_private_key_needed;

pub const TABLE_ROWS_MAX: usize = 10;

/// An entry that ends.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpiringEntry {
    pub spiffe_id: String,
    pub hint: String,
    pub dns_names: String,
    /// When it ends.
    pub expires_at: Timestamp,
}

/// Everything on the page.
#[derive(Debug)]
pub struct PageData {
    pub now: Timestamp,
    /// What `mintmark cluster status` tells.
    pub status: wire::Status,
    /// What keeps this server from being ready.
    pub unmet_readiness_checks: Vec<&'static str>,
    /// The authorities that are in use or will be.
    pub authorities: Vec<Authority>,
    /// How many agents there are, and how many of them listen to this server.
    pub total_and_connected_agents: (usize, usize),
    /// How many entries there are.
    pub entry_count: usize,
    /// The entries that end first.
    pub expiring_entries: Vec<ExpiringEntry>,
    /// Agents and the log.
    pub recent: Arc<RecentActivity>,
}

impl PageData {
    pub fn collect(
        context: &ServerContext,
        unmet_readiness_checks: Vec<&'static str>,
        recent: Arc<RecentActivity>,
    ) -> Self {
        let now = context.host.clock.now();
        let status = ClusterService::from(context).status();
        let listening = context.push_streams.open_stream_count();
        context.consensus.read(|state| {
            let authorities = state.all_authorities();
            let ending = state.entries_by_expiry().take(TABLE_ROWS_MAX);
            Self {
                now,
                status,
                unmet_readiness_checks,
                authorities: authorities
                    .filter(|authority| is_private_key_needed(authority))
                    .cloned()
                    .collect(),
                total_and_connected_agents: (state.agent_records().len(), listening),
                entry_count: state.entry_count(),
                expiring_entries: ending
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
