//! The product's agent, running in this process on an in-memory disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures_util::FutureExt as _;
use mintmark_identity::clock::{Clock as _, SystemClock, Timestamp};
use mintmark_identity::entry::EntryId;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::disk::Disk as _;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::testing::disk::SimDisk;
use node_agent::attestation::registry::AttestationMethod;
use node_agent::attestation::x509pop::X509PopSettings;
use node_agent::cache::state::AgentState;
use node_agent::config::AttestationEvidence;
use node_agent::workload::WorkloadAttestors;
use node_agent::{Agent, Config};
use tokio::sync::watch;

use super::agent_view::AgentView;
use super::latencies::SharedLatencies;
use crate::TRUST_DOMAIN;
use crate::agent_session::Evidence;
use crate::node_network::NodeNetwork;

/// Renewals are not tracked on agents with more SVIDs, because each change would cost the generator a scan.
const TRACKED_SVIDS_MAX: usize = 16;
/// A failed attestation does not change the state, so an agent without SVIDs is checked at this interval.
const FAILURE_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub struct EmbeddedAgent {
    pub network: NodeNetwork,
    pub servers: Vec<Address>,
    pub pin: TrustDomainKeyPin,
    pub evidence: Evidence,
    /// Receives the time from when each renewal was due until it was complete.
    pub renewals: SharedLatencies,
}

impl EmbeddedAgent {
    /// Runs until the agent fails.
    pub async fn run(self, view: &watch::Sender<AgentView>) -> Result<()> {
        let disk = SimDisk::new(0);
        let domain = TrustDomain::parse(TRUST_DOMAIN)?;
        let mut config = Config::in_dir(domain, self.servers, Path::new("/agent"));
        config.trust_domain_key = Some(self.pin);
        config.evidence = install(self.evidence, &disk)?;
        let host = Host {
            network: Arc::new(self.network),
            disk: Arc::new(disk),
            ..Host::os()
        };
        let attestors = WorkloadAttestors::new(Vec::new());
        let mut agent = Box::pin(Agent::start_with_attestors(host, config, attestors)).await?;
        let mut states = agent.watch_state();
        let mut schedule = RenewalSchedule::default();
        loop {
            // This future is not `Send`, so it is polled and not awaited.
            let failure = agent.wait_for_failure().now_or_never();
            let state = Arc::clone(&states.borrow_and_update());
            schedule.update(&state, &self.renewals);
            let is_serving = !state.svids.is_empty();
            view.send_modify(|view| {
                view.entries = state.entries.len();
                view.svids = state.svids.len();
                if let Some(bundle) = state.trust_bundle() {
                    view.x509_authorities = bundle.x509.iter().map(|one| one.id().into()).collect();
                }
                view.is_denied = state.denial.is_some();
                view.trusted_keys = trusted_keys(&state);
                let svids = state.svids.values().take(TRACKED_SVIDS_MAX);
                view.anchors = svids.map(|svid| svid.anchor_id.clone()).collect();
                view.hedged_calls = agent.metrics().hedged_calls.get();
                view.failed_svids = agent.metrics().issue_failures.get();
            });
            // A second reference would make the agent copy its state for the next change.
            drop(state);
            if let Some(error) = failure {
                return Err(error.into());
            }
            tokio::select! {
                changed = states.changed() => changed?,
                () = tokio::time::sleep(FAILURE_POLL_INTERVAL), if !is_serving => {}
            }
        }
    }
}

fn trusted_keys(state: &AgentState) -> Vec<String> {
    let Some(bundle) = state.trust_bundle() else {
        return Vec::new();
    };
    let x509 = bundle.x509.iter().map(|one| one.id().to_owned());
    x509.chain(bundle.jwt.iter().map(|one| one.kid().to_owned()))
        .chain([hex::encode(&state.defaults.trust_domain_key_pin)])
        .collect()
}

fn install(evidence: Evidence, disk: &SimDisk) -> Result<AttestationEvidence> {
    let node = match evidence {
        Evidence::JoinToken(token) => return Ok(AttestationEvidence::JoinToken(token)),
        Evidence::Certificate(node) => node,
    };
    let (certificate, key) = (Path::new("/node.pem"), Path::new("/node.key"));
    disk.write_atomic(certificate, node.certificate.pem().as_bytes(), 0o600)?;
    disk.write_atomic(key, node.key.serialize_pem().as_bytes(), 0o600)?;
    let files = X509PopSettings::Files {
        certificate: certificate.to_owned(),
        private_key: key.to_owned(),
        intermediates: None,
    };
    Ok(AttestationEvidence::Method(AttestationMethod::X509Pop(
        files,
    )))
}

struct ScheduledRenewal {
    serial: String,
    due: Timestamp,
    expiry: Timestamp,
}

#[derive(Default)]
struct RenewalSchedule(BTreeMap<EntryId, ScheduledRenewal>);

impl RenewalSchedule {
    fn update(&mut self, state: &AgentState, renewals: &SharedLatencies) {
        let now = SystemClock.now();
        self.0.retain(|id, old| {
            let current = state.svids.get(id);
            if current.is_some_and(|svid| svid.serial == old.serial) {
                return true;
            }
            if now > old.expiry {
                renewals.record(Err(anyhow!("an SVID expired before it was renewed")));
            } else if current.is_some() && now >= old.due {
                renewals.record(Ok(now.since(old.due)));
            }
            false
        });
        if state.svids.len() <= TRACKED_SVIDS_MAX {
            for (id, svid) in state.svids.iter() {
                self.0
                    .entry(id.clone())
                    .or_insert_with(|| ScheduledRenewal {
                        serial: svid.serial.clone(),
                        due: svid.renew_at,
                        expiry: svid.validity.not_after,
                    });
            }
        }
    }
}
