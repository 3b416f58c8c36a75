//! Detects servers of this cluster that are running in a different epoch, and other clusters at members' addresses.
//!
//! When a cluster is restored, or recovered from a minority of its servers, it starts a new epoch with a single server
//! (`restore`). If servers from the previous epoch come back online, both groups issue the same identities and neither
//! sees the other's revocations.
//!
//! Only a fresh statement signed by the trust-domain key is accepted as evidence of a split, so a third party cannot
//! cause a false alarm. Another cluster cannot be authenticated. The job only reports; an operator must resolve both.

use std::collections::BTreeSet;
use std::time::Duration;

use ca_server_api::health::OtherEpochs;
use futures_util::future::join_all;
use mintmark_consensus::Consensus;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1::OtherPart;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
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
    failures: JobFailures,
    stop: CancellationToken,
) {
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
    let mut suspected = Vec::new();
    while schedule.next().await {
        let answering = consensus.reachable_members();
        let asked = consensus.read(|state| EpochSearch::of(state, &answering));
        let Some(search) = asked else { continue };
        let (found, foreign) =
            futures_util::future::join(search.run(&host), search.find_other_clusters(&host)).await;
        if foreign.is_empty() {
            failures.clear_failure(ServerJob::OtherCluster);
        } else {
            let what = format!(
                "a different cluster responds at the address of {}",
                foreign.join(", ")
            );
            failures.record_failure(ServerJob::OtherCluster, what);
        }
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
    cluster_id: [u8; 16],
    /// Names and API addresses of the unreachable members.
    silent: Vec<(String, String)>,
    /// The same for the servers of the previous epoch, whose addresses may have been reused.
    former: Vec<(String, String)>,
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
            cluster_id: state.cluster_id()?,
            silent: silent.collect(),
            former: former.collect(),
        })
    }

    fn target(&self, address: &str) -> Option<JoinTarget> {
        Some(JoinTarget {
            address: Address::parse(address).ok()?,
            pin: self.pin,
            trust_domain: self.trust_domain.clone(),
        })
    }

    /// Compares cluster IDs instead of pins, because this server may have missed a replacement of the trust-domain key.
    async fn find_other_clusters(&self, host: &Host) -> Vec<String> {
        let asked = self.silent.iter().map(async |(name, address)| {
            let target = self.target(address)?;
            let claimed =
                tokio::time::timeout(PROBE_TIMEOUT, join::fetch_claimed_cluster_id(host, &target))
                    .await;
            (claimed.ok()?? != self.cluster_id).then(|| format!("{name} ({address})"))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn run(&self, host: &Host) -> Vec<OtherPart> {
        let asked = self
            .silent
            .iter()
            .chain(&self.former)
            .map(async |(name, address)| {
                let target = self.target(address)?;
                let answer = tokio::time::timeout(
                    PROBE_TIMEOUT,
                    join::fetch_epoch_and_log_key(host, &target),
                )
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
