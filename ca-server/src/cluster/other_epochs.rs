//! Detects servers of this cluster that are running in a different epoch.
//!
//! When a cluster is restored, or recovered from a minority of its servers, it starts a new epoch with a single server
//! (`restore`). If servers from the previous epoch come back online, both groups issue the same identities and neither
//! sees the other's revocations.
//!
//! Only a fresh statement signed by the trust-domain key is accepted as evidence, so a third party cannot cause a false
//! alarm. The job only reports the split; an operator must resolve it.

use std::collections::BTreeSet;
use std::time::Duration;

use ca_server_api::health::OtherEpochs;
use futures_util::future::join_all;
use mintmark_consensus::Consensus;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1::OtherPart;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::authority::statement::trust_domain_pin;
use mintmark_state::State;
use tokio_util::sync::CancellationToken;

use super::join::{self, JoinTarget};

/// How often other servers are probed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of each probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Probes for other epochs until `stop` is cancelled.
pub async fn watch_for_other_epochs(
    host: Host,
    consensus: Consensus,
    other_epochs: OtherEpochs,
    stop: CancellationToken,
) {
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
    let mut suspected = Vec::new();
    while schedule.next().await {
        let answering = consensus.reachable_members();
        let asked = consensus.read(|state| EpochSearch::of(state, &answering));
        let Some(search) = asked else { continue };
        let found = search.run(&host).await;
        // Require two consecutive observations, because a server that has just started may briefly be unaware of a new
        // epoch.
        let (certain, new): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|one| suspected.contains(one));
        suspected = [&*certain, &new].concat();
        let known = other_epochs.replace(certain.clone());
        for part in certain.iter().filter(|part| !known.contains(part)) {
            warn_of_other_part(part, search.epoch);
        }
    }
}

fn warn_of_other_part(part: &OtherPart, own: u64) {
    let OtherPart {
        name,
        api_address: address,
        epoch,
    } = part;
    if *epoch > own {
        tracing::error!(
            name,
            address,
            epoch,
            own,
            "the cluster has continued without this server in a newer epoch, so there are two clusters with the \
             same identities: stop this server; `mintmark doctor` explains how to rejoin it"
        );
    } else {
        tracing::error!(
            name,
            address,
            epoch,
            own,
            "a server from an earlier epoch is still running, so there are two clusters with the same \
             identities: stop that server; `mintmark doctor` explains how to rejoin it"
        );
    }
}

/// The servers to probe, and the local epoch to compare against.
struct EpochSearch {
    epoch: u64,
    log_key: String,
    pin: TrustDomainKeyPin,
    trust_domain: TrustDomain,
    /// Names and API addresses.
    servers: Vec<(String, String)>,
}

impl EpochSearch {
    /// Selects the unreachable members, and the servers that were left behind when this epoch started.
    fn of(state: &State, answering: &BTreeSet<u64>) -> Option<Self> {
        let silent = state
            .servers()
            .filter(|one| !answering.contains(&one.node_id));
        let silent = silent.map(|one| (one.name.clone(), one.api_address.clone()));
        let former = state
            .epoch_start()
            .into_iter()
            .flat_map(|it| &it.former_servers);
        let former = former.map(|one| (one.name.clone(), one.api_address.clone()));
        Some(Self {
            epoch: state.epoch(),
            log_key: state.log_verifier()?.to_string(),
            pin: trust_domain_pin(&state.trust_domain_key()?.certificate).ok()?,
            trust_domain: state.trust_domain()?.clone(),
            servers: silent.chain(former).collect(),
        })
    }

    async fn run(&self, host: &Host) -> Vec<OtherPart> {
        let asked = self.servers.iter().map(async |(name, address)| {
            let target = JoinTarget {
                address: Address::parse(address).ok()?,
                pin: self.pin,
                trust_domain: self.trust_domain.clone(),
            };
            let answer =
                tokio::time::timeout(PROBE_TIMEOUT, join::fetch_epoch_and_log_key(host, &target))
                    .await;
            let (epoch, log_key) = answer.ok()?.ok()?;
            // Two servers that were recovered separately have the same epoch number but different logs.
            let is_other = epoch != self.epoch || log_key != self.log_key;
            is_other.then(|| OtherPart {
                name: name.clone(),
                api_address: address.clone(),
                epoch,
            })
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}
