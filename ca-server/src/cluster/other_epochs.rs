//! Servers of this cluster that run in another epoch.
//!
//! A cluster that is restored, or goes on with less than half of its servers, begins a new epoch with one server. If servers
//! of the epoch before run again, both parts issue the same identities, and neither knows what the other withdraws.
//!
//! Always: only a fresh statement under the trust-domain key counts, so nobody else can make a server suspect another. This
//! job stops nothing: an operator decides.
//!
//! Not here: beginning an epoch (`restore`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1::OtherPart;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use super::join::{self, JoinTarget};
use crate::authority::statement::trust_domain_pin;
use crate::server_context::ServerContext;
use crate::state::State;

/// How often it is looked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a server may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Looks until the server ends.
pub async fn watch_for_other_epochs(context: ServerContext) {
    let mut schedule = PeriodicSchedule::new(
        CHECK_INTERVAL,
        LoopWaker::new(),
        context.tasks.cancellation_token(),
    );
    let mut suspected = Vec::new();
    while schedule.next().await {
        let answering = context.consensus.reachable_members();
        let asked = context
            .consensus
            .read(|state| EpochSearch::of(state, &answering));
        let Some(search) = asked else { continue };
        let found = search.run(&context.host).await;
        // A server that has just started learns of an epoch a moment after the others.
        let (certain, new): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|one| suspected.contains(one));
        suspected = [&*certain, &new].concat();
        let known = context
            .job_failures
            .set_servers_in_other_epochs(certain.clone());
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
            "the cluster goes on without this server, in a newer epoch, so there are two clusters with the same identities: \
             stop this server; `mintmark doctor` says how it joins the other one"
        );
    } else {
        tracing::error!(
            name,
            address,
            epoch,
            own,
            "a server runs that this cluster went on without, so there are two clusters with the same identities: stop \
             that one; `mintmark doctor` says how it joins this cluster"
        );
    }
}

/// Whom to ask, and what only a server of another epoch answers.
struct EpochSearch {
    epoch: u64,
    log_key: String,
    pin: TrustDomainKeyPin,
    trust_domain: TrustDomain,
    /// Names and API addresses.
    servers: Vec<(String, String)>,
}

impl EpochSearch {
    /// Members that do not speak with this server, and servers that the cluster went on without.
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
            let door = JoinTarget {
                address: Address::parse(address).ok()?,
                pin: self.pin,
                trust_domain: self.trust_domain.clone(),
            };
            let answer =
                tokio::time::timeout(PROBE_TIMEOUT, join::fetch_epoch_and_log_key(host, &door))
                    .await;
            let (epoch, log_key) = answer.ok()?.ok()?;
            // Two servers that went on separately began the same epoch, each with a log of its own.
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
