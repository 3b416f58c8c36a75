//! A node as its workload sees it.
//!
//! The workload uses the generated client, because an unoptimised build cannot validate a fleet's keys quickly enough.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mintmark_identity::clock::{Clock as _, SystemClock, Timestamp};
use mintmark_identity::svid::x509::Certificate;
use mintmark_proto::spiffe::workload::spiffe_workload_api_client::SpiffeWorkloadApiClient;
use mintmark_proto::spiffe::workload::{JwtsvidRequest, X509svid, X509svidRequest};
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_workload_api::client::SecurityHeader;
use tokio::sync::watch;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use crate::TRUST_DOMAIN;
use crate::admin::Admin;

pub const ENTRIES_PER_NODE: usize = 10;
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Whether the node has a short-lived SVID, and is used to time withdrawals.
pub fn is_canary(node: usize) -> bool {
    node.is_multiple_of(30)
}

pub fn workload_id(node: usize, service: usize) -> String {
    format!("spiffe://{TRUST_DOMAIN}/node-{node}/service-{service}")
}

pub struct Node {
    pub number: usize,
    pub directory: PathBuf,
    pub probes: SocketAddr,
    client: SpiffeWorkloadApiClient<InterceptedService<Channel, SecurityHeader>>,
    state: watch::Sender<WorkloadState>,
}

impl Node {
    pub fn new(number: usize, directory: PathBuf, probes: SocketAddr) -> Self {
        let target = DialTarget::Unix(directory.join("public/api.sock"));
        // Pings would wake every agent, and would close the stream of one that is short of CPU.
        let options = ChannelOptions {
            keep_alive_interval: Duration::from_secs(86_400),
            ..ChannelOptions::default()
        };
        let channel = create_channel(Host::os().network, target, options);
        Self {
            number,
            directory,
            probes,
            client: SpiffeWorkloadApiClient::with_interceptor(channel, SecurityHeader),
            state: watch::Sender::default(),
        }
    }

    pub fn expect_entries(&self, entry_ids: &[String]) {
        let ids = (0..).map(|service| workload_id(self.number, service));
        let entries = ids.zip(entry_ids.iter().cloned()).collect();
        self.state.send_modify(|state| state.entries = entries);
    }

    pub fn expect_rotation(&self) {
        self.state.send_modify(WorkloadState::expect_rotation);
    }

    /// Keeps a stream open, and never returns.
    pub async fn run_workload(self: Arc<Self>) {
        loop {
            // At first, the agent does not listen or has no identity. A later outage shows as expired SVIDs.
            tokio::time::sleep(RETRY_DELAY).await;
            let _ = Box::pin(self.follow_stream()).await;
        }
    }

    async fn follow_stream(&self) -> Result<()> {
        let mut client = self.client.clone();
        let mut stream = client
            .fetch_x509svid(X509svidRequest {})
            .await?
            .into_inner();
        while let Some(response) = stream.message().await? {
            let svids = response
                .svids
                .iter()
                .map(|wire| Svid::parse(wire, &self.state()))
                .collect::<Result<_>>()?;
            let bundle = response.svids.first().context("no SVID")?.bundle.to_vec();
            self.state
                .send_modify(|state| state.update(svids, bundle, SystemClock.now()));
        }
        Ok(())
    }

    /// A new audience bypasses the agent's cache.
    pub async fn fetch_token(self: Arc<Self>) -> Result<()> {
        let request = JwtsvidRequest {
            audience: vec![format!("audience-{}", rand::random::<u64>())],
            spiffe_id: workload_id(self.number, 0),
        };
        self.client.clone().fetch_jwtsvid(request).await?;
        Ok(())
    }

    /// The first entry is kept for tokens.
    pub fn can_withdraw(&self) -> bool {
        self.state.borrow().entries.len() > 1
    }

    /// Deletes an entry, and waits until the workload has lost its SVID.
    pub async fn withdraw(self: Arc<Self>, admin: Admin) -> Result<()> {
        let mut last = None;
        self.state
            .send_modify(|state| last = state.entries.pop_last());
        let (id, entry_id) = last.context("the node has no entry")?;
        admin.delete_entries(&[entry_id]).await?;
        let mut states = self.state.subscribe();
        states
            .wait_for(|state| !state.svids.contains_key(&id))
            .await?;
        Ok(())
    }

    pub fn state(&self) -> watch::Ref<'_, WorkloadState> {
        self.state.borrow()
    }

    pub fn forget_lapses(&self) {
        self.state.send_modify(|state| state.lapsed.clear());
    }
}

#[derive(Clone)]
struct Svid {
    der: Vec<u8>,
    not_after: Timestamp,
    authority_key_id: Vec<u8>,
}

impl Svid {
    fn parse(wire: &X509svid, state: &WorkloadState) -> Result<(String, Self)> {
        // A new bundle repeats all of the fleet's SVIDs at once. Parsing them again would delay the timed requests.
        if let Some(known) = state.svids.get(&wire.spiffe_id)
            && known.der[..] == wire.x509_svid[..]
        {
            return Ok((wire.spiffe_id.clone(), known.clone()));
        }
        let content = Certificate::parse(&wire.x509_svid)?.content;
        let svid = Self {
            der: wire.x509_svid.to_vec(),
            not_after: content.validity.not_after,
            authority_key_id: content.authority_key_id.context("no authority key ID")?,
        };
        Ok((wire.spiffe_id.clone(), svid))
    }
}

/// The maps and the set are keyed by SPIFFE ID.
#[derive(Default)]
pub struct WorkloadState {
    /// The IDs of the entries that have not been withdrawn.
    entries: BTreeMap<String, String>,
    svids: BTreeMap<String, Svid>,
    lapsed: BTreeSet<String>,
    /// The key ID of the authority that a rotation replaces.
    old_authority: Option<Vec<u8>>,
    trusts_old_authority: bool,
}

impl WorkloadState {
    fn expect_rotation(&mut self) {
        self.old_authority = self
            .svids
            .values()
            .next()
            .map(|svid| svid.authority_key_id.clone());
        self.trusts_old_authority = true;
    }

    fn update(&mut self, svids: BTreeMap<String, Svid>, bundle: Vec<u8>, now: Timestamp) {
        self.trusts_old_authority = self
            .old_authority
            .as_ref()
            .is_some_and(|id| bundle.windows(id.len()).any(|bytes| bytes == id));
        for (id, previous) in std::mem::replace(&mut self.svids, svids) {
            let is_trusted = |svid| self.trusts_old_authority || !self.is_old(svid);
            let continues =
                previous.not_after >= now && self.svids.get(&id).is_some_and(is_trusted);
            if !continues && self.entries.contains_key(&id) {
                self.lapsed.insert(id);
            }
        }
    }

    fn is_old(&self, svid: &Svid) -> bool {
        self.old_authority.as_ref() == Some(&svid.authority_key_id)
    }

    pub fn is_enrolled(&self) -> bool {
        !self.svids.is_empty()
    }

    /// Whether each entry has a valid SVID of the current authority.
    pub fn has_current_svids(&self, now: Timestamp) -> bool {
        let is_current = |svid: &Svid| svid.not_after >= now && !self.is_old(svid);
        self.entries
            .keys()
            .all(|id| self.svids.get(id).is_some_and(is_current))
    }

    pub fn trusts_old_authority(&self) -> bool {
        self.trusts_old_authority
    }

    /// Counts the SVIDs that expired, disappeared or lost their authority before they were replaced.
    pub fn lapses(&self, now: Timestamp) -> usize {
        let expired = self
            .svids
            .iter()
            .filter(|(id, svid)| svid.not_after < now && !self.lapsed.contains(*id));
        self.lapsed.len() + expired.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_unix_secs(seconds)
    }

    fn svids(authority: &str, not_after: i64) -> BTreeMap<String, Svid> {
        let svid = Svid {
            der: Vec::new(),
            not_after: at(not_after),
            authority_key_id: authority.into(),
        };
        [("web".to_owned(), svid)].into()
    }

    #[test]
    fn only_a_timely_replacement_avoids_a_lapse() {
        for (next, bundle, now, lapses, is_current) in [
            (svids("new", 200), "old new", 50, 0, true),
            (svids("new", 200), "old new", 61, 1, true),
            (svids("old", 60), "old new", 50, 0, false),
            (svids("old", 60), "new", 50, 1, false),
            (BTreeMap::new(), "old new", 50, 1, false),
        ] {
            let mut state = WorkloadState::default();
            state.entries.insert("web".to_owned(), "1".to_owned());
            state.update(svids("old", 60), "old".into(), at(0));
            assert_eq!(state.lapses(at(61)), 1);
            state.expect_rotation();
            state.update(next, bundle.into(), at(now));
            assert_eq!(state.lapses(at(now)), lapses);
            assert_eq!(state.has_current_svids(at(now)), is_current);
        }
    }
}
