//! Opens update streams at the agent's position, and applies their updates. `connection_task` decides where.
//!
//! A position is acknowledged only after all denials up to that position have been persisted. Updates older than the
//! agent's state are rejected.

use std::sync::Arc;

use mintmark_identity::{tls::SvidSource as _, trust_domain::TrustDomain};
use mintmark_proto::mintmark::agent::v1 as pb;
use mintmark_runtime::{Host, network::Address};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tonic::{Code, Status, transport::Channel};

use self::open_stream::OpenStream;
use crate::{
    cache::{
        AgentCache,
        cache_file::SavedCachePosition,
        state::{AgentDenial, AgentState, NodeAliases, ServerPosition, ServerUpdate},
    },
    code,
    connection::ServerClient,
    metrics::Metrics,
    node_report::NodeReporter,
    pinning::PinnedTrustDomainKey,
    server_tls::OwnSvid,
    trust::ServerTrust,
    verify,
};

mod acknowledgements;
pub mod convert;
mod heartbeats;
mod open_stream;
mod progress;

/// How long updates wait for a replaced node to attest. Withdrawals must still arrive within 5 s.
const HANDOVER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(4);

/// The state that all update streams share.
#[derive(Debug)]
pub struct UpdateStream {
    pub host: Host,
    pub trust_domain: TrustDomain,
    /// State that updates are applied to.
    pub cache: AgentCache,
    pub servers: ServerClient,
    pub own_svid: OwnSvid,
    /// The position up to which the cache is persisted.
    pub saved_cache_position: watch::Receiver<Option<SavedCachePosition>>,
    /// Sequence number of the most recently persisted trust bundle.
    pub saved_bundle_sequence: watch::Receiver<u64>,
    /// The authorities used to verify servers.
    pub trust: ServerTrust,
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    /// Publishes the version of an SVID that the servers want replaced.
    pub superseded_svid_version: watch::Sender<u64>,
    pub next_stream: Mutex<NextStream>,
    pub node_reporter: NodeReporter,
    pub metrics: Arc<Metrics>,
}

/// Work that an ended stream leaves for the next one.
#[derive(Debug, Default)]
pub struct NextStream {
    /// The servers' history does not continue the agent's.
    needs_statement_exchange: bool,
    /// The last new epoch that caused such an exchange.
    announced_epoch: u64,
    /// Only a complete update shows which entries are shared.
    needs_complete_update: bool,
    /// Such an update is expensive, so it is requested at most once for each SVID of the agent.
    complete_update_svid_version: u64,
    /// While the node is reported as replaced, the time until which updates wait for the agent's new ID.
    handover_deadline: Option<Instant>,
}

pub enum StreamEnd {
    /// The server is healthy, but the agent needs another stream.
    Reopen,
    /// The agent is banned or evicted, and has dropped its SVIDs.
    Denied,
    Failed(Status),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// Warns once when another node joins with one of this node's aliases.
fn warn_of_alias_conflict(before: &NodeAliases, now: &NodeAliases) {
    if now.conflicting_agents.is_empty() || now.conflicting_agents == before.conflicting_agents {
        return;
    }
    tracing::warn!(
        names = now.names.join(" "),
        agents = now.conflicting_agents.join(" "),
        "another node joined with the same name, so both serve the entries with that parent: see `mintmark help \
         {code}`",
        code = code::NAMESAKE
    );
}

impl UpdateStream {
    /// Opens a stream, without applying any of its messages.
    pub async fn open(
        &self,
        server: Address,
        channel: Channel,
    ) -> Result<OpenStream<'_>, StreamEnd> {
        if self.next_stream.lock().needs_statement_exchange {
            self.exchange_statements(channel.clone()).await?;
        }
        let status = match OpenStream::open(self, server, channel.clone()).await {
            Ok(stream) => return Ok(stream),
            Err(status) => status,
        };
        // The server is behind the agent.
        if status.code() == Code::FailedPrecondition
            && self.exchange_statements(channel.clone()).await?
        {
            return Err(StreamEnd::Reopen);
        }
        let seen = self.cache.current().bundle_epoch_and_sequence();
        let pinned = &self.pinned_trust_domain_key;
        Err(pinned
            .discard_outdated_denial(status, channel, seen)
            .await
            .into())
    }

    /// Lets restored servers recover lost authorities from the saved statement. If their own statement shows that they
    /// are a new cluster, which would otherwise always appear to be behind, resets the agent and returns true.
    async fn exchange_statements(&self, channel: Channel) -> Result<bool, Status> {
        let known = self.cache.current().cluster_authorities.clone();
        let pinned = &self.pinned_trust_domain_key;
        let is_replaced = pinned
            .exchange_statements(channel, known.as_deref())
            .await?;
        self.next_stream.lock().needs_statement_exchange = false;
        if is_replaced {
            tracing::warn!(
                "the servers belong to a new cluster; discarding the state of the previous cluster"
            );
            self.cache.update(AgentState::forget_cluster);
        }
        Ok(is_replaced)
    }

    fn begin_message(&self) -> pb::agent_message::Begin {
        let state = self.cache.current();
        let is_complete = std::mem::take(&mut self.next_stream.lock().needs_complete_update);
        let seen = state.position.filter(|_| !is_complete);
        let history_fingerprint = seen.map(|_| state.history_fingerprint);
        pb::agent_message::Begin {
            resume_from: seen.map(to_wire),
            history_fingerprint: history_fingerprint.unwrap_or(0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            configured_pin: self
                .pinned_trust_domain_key
                .pins
                .configured_pin()
                .map(Vec::from)
                .unwrap_or_default(),
            revoked_keys: Some(self.pinned_trust_domain_key.pins.revoked_keys()),
            log_vkey: seen
                .and_then(|seen| self.pinned_trust_domain_key.log_vkey_for_epoch(seen.epoch))
                .unwrap_or_default(),
            host: self.host.machine_name().unwrap_or_default(),
            wants_heartbeats: true,
        }
    }

    /// Returns true if a tainted authority may have signed this version of the agent's SVID. Its revocation would end
    /// the stream, so only the stream of the new SVID reports that the agent is done.
    fn is_own_tainted(&self, svid_version: u64) -> bool {
        let state = self.cache.current();
        let Some(own_svid) = self
            .own_svid
            .svid()
            .filter(|_| !state.tainted_authorities.is_empty())
        else {
            return false;
        };
        let chain: Vec<Vec<u8>> = own_svid.chain().iter().map(|one| one.to_vec()).collect();
        let now = self.host.clock.now();
        let authority =
            verify::own_svid_authority_id(&chain, &self.trust.current_authorities(), now);
        svid_version != self.servers.svid_version()
            || authority.is_none_or(|id| state.tainted_authorities.contains_key(&id))
    }

    /// Notifies once per version, so that the replacement's backoff applies.
    pub fn request_new_svid(&self, version: u64) {
        self.superseded_svid_version
            .send_if_modified(|last| std::mem::replace(last, version) != version);
    }

    /// The entries of a replaced Kubernetes node move to its new agent ID, which this stream reports as their removal.
    /// The agent therefore attests first. That closes the stream, and the next one delivers the same entries.
    async fn wait_for_handover(&self, node: &pb::Node) {
        if !node.replaced {
            self.next_stream.lock().handover_deadline = None;
            return;
        }
        tracing::info!("this Kubernetes node has registered again with a new UID; attesting again");
        self.request_new_svid(self.servers.svid_version());
        let deadline = *self
            .next_stream
            .lock()
            .handover_deadline
            .get_or_insert(Instant::now() + HANDOVER_TIMEOUT);
        sleep_until(deadline).await;
    }

    pub fn deny(&self, denial: AgentDenial) {
        tracing::error!(
            ?denial,
            "the trust domain has denied this agent; dropping all SVIDs"
        );
        self.cache.update(|state| state.deny(denial));
    }

    fn apply(&self, mut update: pb::Update, is_resumed: bool) -> Result<(), StreamEnd> {
        let denial = match (update.banned, update.evicted) {
            (true, _) => Some(AgentDenial::Banned),
            (false, true) => Some(AgentDenial::Evicted),
            (false, false) => None,
        };
        if let Some(denial) = denial {
            let at = update.position.as_ref().map(from_wire);
            // The ban may have been lifted since then. A server restored from old data must not cause an agent to lose
            // its identity.
            if at.is_some_and(|at| self.cache.current().position > Some(at)) {
                let behind = "denied by a server with older state than this agent";
                return Err(Status::unavailable(behind).into());
            }
            self.deny(denial);
            return Err(StreamEnd::Denied);
        }
        self.check_epoch(&update)?;
        let can_classify = update.marks_shared_entries && is_resumed;
        let now = self.host.clock.now();
        let before = self.cache.current();
        let revocations = std::mem::take(&mut update.key_revocations);
        let pins = &self.pinned_trust_domain_key.pins;
        let applied = convert::parse_update(update, &self.trust_domain)
            .map_err(|error| Status::data_loss(error.to_string()))
            .and_then(|update| {
                self.check_bundle(&update)?;
                self.cache.try_update(|state| {
                    state
                        .apply(update, now)
                        .map_err(|error| Status::failed_precondition(error.to_string()))?;
                    pins.follow_update(&before, state, &revocations, now)
                        .map_err(|error| Status::unavailable(error.to_string()))
                })
            });
        let mut next = self.next_stream.lock();
        if let Err(status) = applied {
            self.metrics.updates_refused.inc();
            tracing::error!(code = %code::SERVER_MISBEHAVED, %status, "update refused");
            next.needs_statement_exchange |= status.code() == Code::FailedPrecondition;
            return Err(status.into());
        }
        self.metrics.last_update.set(now.unix_secs());
        let state = self.cache.current();
        self.servers
            .addresses
            .set_advertised(&state.defaults.servers);
        warn_of_alias_conflict(&before.node, &state.node);
        let version = self.servers.svid_version();
        if can_classify
            && state.has_unclassified_entries
            && next.complete_update_svid_version != version
        {
            tracing::info!("requesting all entries again to determine which are shared");
            (
                next.needs_complete_update,
                next.complete_update_svid_version,
            ) = (true, version);
            return Err(StreamEnd::Reopen);
        }
        Ok(())
    }

    /// Defers the first update of a new epoch. Restored servers must first recover their lost authorities, or the agent
    /// would drop every SVID signed by those authorities.
    fn check_epoch(&self, update: &pb::Update) -> Result<(), StreamEnd> {
        let epoch = update
            .position
            .as_ref()
            .map_or(0, |position| position.epoch);
        if self
            .cache
            .current()
            .position
            .is_none_or(|seen| epoch <= seen.epoch)
        {
            return Ok(());
        }
        let mut next = self.next_stream.lock();
        next.needs_statement_exchange |=
            std::mem::replace(&mut next.announced_epoch, epoch) != epoch;
        if next.needs_statement_exchange {
            return Err(StreamEnd::Reopen);
        }
        Ok(())
    }

    /// Rejects a bundle that is older than the trusted bundle. Otherwise, a lagging server could cause an agent that
    /// has lost its cache to serve revoked authorities.
    fn check_bundle(&self, update: &ServerUpdate) -> Result<(), Status> {
        let mut bundles = update.bundles.iter().map(|change| &change.bundle);
        let is_outdated =
            bundles.any(|one| one.trust_domain == self.trust_domain && self.trust.is_outdated(one));
        if is_outdated {
            return Err(Status::unavailable(
                "the server's bundle is older than the one that this agent trusts",
            ));
        }
        Ok(())
    }
}

const fn from_wire(position: &pb::Position) -> ServerPosition {
    ServerPosition {
        epoch: position.epoch,
        index: position.index,
    }
}

fn to_wire(position: ServerPosition) -> pb::Position {
    pb::Position {
        epoch: position.epoch,
        index: position.index,
    }
}
