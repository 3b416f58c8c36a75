//! Checks whether the cluster that was backed up is still running.
//!
//! Only a statement signed by the trust-domain key is accepted as a response.

use std::time::Duration;

use futures_util::future::join_all;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_state::State;

use crate::cluster::join::{JoinTarget, fetch_epoch_and_bundle_sequence};

/// Timeout of each probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A running server whose state is at least as new as the backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveServer {
    pub name: String,
    /// The server's API address.
    pub address: String,
}

/// Probes every server in the restored state except `except_node_id`.
pub async fn find_live_servers(
    host: &Host,
    state: &State,
    trust_domain: &TrustDomain,
    pin: TrustDomainKeyPin,
    except_node_id: Option<u64>,
) -> Vec<LiveServer> {
    let known = (state.epoch(), state.bundle_sequence());
    let others = state
        .servers()
        .filter(|server| Some(server.node_id) != except_node_id);
    let probes = others.map(async |server| {
        let target = JoinTarget {
            address: Address::parse(&server.api_address).ok()?,
            pin,
            trust_domain: trust_domain.clone(),
        };
        let answer = tokio::time::timeout(
            PROBE_TIMEOUT,
            fetch_epoch_and_bundle_sequence(host, &target),
        )
        .await;
        let live = LiveServer {
            name: server.name.clone(),
            address: server.api_address.clone(),
        };
        (answer.ok()?.ok()? >= known).then_some(live)
    });
    join_all(probes).await.into_iter().flatten().collect()
}
