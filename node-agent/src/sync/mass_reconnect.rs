//! Keeps a large fleet from overloading its servers when they return from an outage.
//!
//! If every agent hedged and retried at the usual pace, no handshake would finish before its timeout, and the fleet would
//! never recover. Agents therefore try one server at a time, and back off further if reachable servers are too slow.

use std::time::Duration;

use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::{
    backoff::random_fraction,
    grpc::status::{is_certificate_rejected, is_unknown_authority},
};
use tonic::Status;

use super::UpdateStream;
use crate::server_client::is_server_failure;

/// The statement spread that a server announces when it has 500 agents.
const LARGE_FLEET_SPREAD: Duration = Duration::from_secs(15);
/// An attempt that fails after this long has timed out or waited in a queue.
const SLOW_ATTEMPT: Duration = Duration::from_secs(3);
const CONGESTION_DELAY_MAX: Duration = Duration::from_secs(30);

impl UpdateStream {
    pub(super) fn is_in_large_fleet(&self) -> bool {
        self.cache.current().statement_spread >= LARGE_FLEET_SPREAD
    }

    /// Waits if a failed attempt to open a stream, which `took` this long, shows that the servers are congested.
    pub(super) async fn wait_if_congested(&self, failure: &Status, took: Duration) {
        let servers = self.servers.addresses_in_order();
        if self.is_in_large_fleet()
            && took >= SLOW_ATTEMPT
            && is_server_failure(failure)
            && !is_unknown_authority(failure)
            && !is_certificate_rejected(failure)
            && servers
                .iter()
                .any(|one| self.servers.has_accepted_recently(one))
        {
            let delay = random_fraction(CONGESTION_DELAY_MAX, draw_u64(&*self.host.entropy));
            tracing::info!(
                ?delay,
                "the servers seem overloaded; waiting before reconnecting"
            );
            // A new SVID shows that a server responds again.
            let _ = tokio::time::timeout(delay, self.svid_version.clone().changed()).await;
        }
    }
}
