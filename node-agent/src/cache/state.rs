//! The agent's complete serving state, and how updates, new SVIDs and denials change it.
//!
//! - The position never moves backward.
//! - Every SVID belongs to a cached entry and has that entry's SPIFFE ID.
//! - An SVID is dropped when its trust anchor is removed from the bundle.
//! - A denied agent holds no SVIDs.
//! - A caller that requires post-quantum receives neither a classical root nor a classical X.509-SVID.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{
    bundle::{Bundle, BundleCertificate, BundleSet, JwtAuthority},
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entry::{EntryId, FixedSubject, KeyType, RegistrationEntry},
    secret::SecretBytes,
    selector::Selectors,
    spiffe_id::SpiffeId,
    trust_domain::TrustDomain,
    validity::Validity,
};

use super::{
    change_log::ChangeLog,
    entries::{CachedEntries, CachedEntry},
    renewal_urgency::TaintSchedule,
    svids::CachedSvids,
};

/// Number of keys to remember after they are removed from the bundle. By the time a key is forgotten, all of its tokens
/// have expired.
const REMOVED_KEYS_MAX: usize = 64;

/// A position in the trust domain's history. Positions are ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ServerPosition {
    /// Increases with every restore of the trust domain.
    pub epoch: u64,
    /// Index in that epoch's log.
    pub index: u64,
}

/// The entry fields that determine the contents of an X.509-SVID. Changing any of them requires a new SVID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInputs {
    pub spiffe_id: SpiffeId,
    /// DNS names in the certificate.
    pub dns_names: Vec<String>,
    /// The TTL that the entry requests.
    pub x509_svid_ttl: Option<Duration>,
    pub key_type: KeyType,
    pub subject: FixedSubject,
}

impl CertificateInputs {
    #[must_use]
    pub fn from_entry(entry: &RegistrationEntry) -> Self {
        Self {
            spiffe_id: entry.spiffe_id.clone(),
            dns_names: entry.dns_names.clone(),
            x509_svid_ttl: entry.x509_svid_ttl,
            key_type: entry.key_type,
            subject: entry.subject.clone(),
        }
    }
}

/// An X.509-SVID of a workload, with its key.
#[derive(Clone, Debug)]
pub struct CachedSvid {
    pub entry_id: EntryId,
    /// The entry's fields at the time of issuance.
    pub issued_for: CertificateInputs,
    /// Certificates in DER, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The private key, PKCS#8 DER.
    pub key: SecretBytes,
    /// Certificate serial in hex.
    pub serial: String,
    /// The signing authority.
    pub authority_id: String,
    /// The trust anchor of the chain.
    pub anchor_id: String,
    pub validity: Validity,
    /// When this agent received it.
    pub received_at: Timestamp,
    /// The renewal time, chosen randomly on receipt.
    pub renew_at: Timestamp,
    /// The random seed used to compute `renew_at`. Release 0.4 needs it after a rollback.
    pub jitter_seed: u64,
}

/// Trust-domain settings that servers send to every agent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustDomainDefaults {
    /// Default TTL of X.509-SVIDs.
    pub x509_svid_ttl: Option<Duration>,
    /// Default TTL of JWT-SVIDs.
    pub jwt_svid_ttl: Option<Duration>,
    /// Whether certificates carry the alternative signature.
    pub uses_hybrid_signatures: bool,
    /// API addresses of the servers, to fail over to.
    pub servers: Vec<String>,
    /// The hash of the trust-domain key. Empty if no server has reported it.
    pub trust_domain_key_pin: Vec<u8>,
    /// The `iss` claim of new JWT-SVIDs, or empty if the claim is not set. `None` if no server has reported it.
    pub jwt_issuer: Option<String>,
}

/// This node's aliases.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeAliases {
    /// Stable names that entries can use as their parent.
    pub names: Vec<String>,
    /// Agents on other nodes that joined with one of these names.
    pub conflicting_agents: Vec<String>,
}

/// The reason that this agent may no longer serve identities.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AgentDenial {
    /// Banned: it may never attest again.
    Banned,
    /// Evicted: it may attest again, with a new token.
    Evicted,
}

/// A bundle that changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BundleChange {
    pub bundle: Arc<Bundle>,
    /// The bundle's sequence number within its trust domain.
    pub sequence: u64,
}

/// A validated update from a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServerUpdate {
    /// The agent's position after this update.
    pub position: ServerPosition,
    /// Fingerprint of the server's history up to `position`. Always 0 for servers running release 0.3.
    pub history_fingerprint: u64,
    /// Whether the update replaces the agent's entire state.
    pub complete: bool,
    /// New and changed entries.
    pub entries: Vec<RegistrationEntry>,
    /// The subset of `entries` that other nodes also serve. `None` for servers running release 0.3, which do not report
    /// it.
    pub shared_entries: Option<BTreeSet<EntryId>>,
    /// Entries this agent may no longer serve.
    pub removed_entries: Vec<EntryId>,
    /// New and changed bundles.
    pub bundles: Vec<BundleChange>,
    /// The authorities that the cluster trusts, included when our own bundle has changed. Servers running release 0.2
    /// do not send them.
    pub cluster_authorities: Option<Arc<ClusterAuthorities>>,
    /// Trust domains whose bundles were removed.
    pub removed_bundles: Vec<TrustDomain>,
    pub tainted_authorities: BTreeSet<String>,
    /// Renewal windows for the SVIDs of some tainted authorities.
    pub taint_schedules: BTreeMap<String, TaintSchedule>,
    pub server_parks_requests: bool,
    /// See [`AgentState::statement_spread`].
    pub statement_spread: Duration,
    /// Set if the defaults have changed.
    pub defaults: Option<TrustDomainDefaults>,
    /// Set when the names of this node changed.
    pub node: Option<NodeAliases>,
    /// Set when [`AgentState::privileged_ids`] changed.
    pub privileged_ids: Option<BTreeSet<SpiffeId>>,
}

/// The reason for rejecting an update.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UpdateError {
    /// The update is older than the agent's state.
    #[error("the update is at position {}/{}, before {}/{}", update_position.epoch, update_position.index, current_position.epoch, current_position.index)]
    Stale {
        update_position: ServerPosition,
        current_position: ServerPosition,
    },
    /// The update is incremental, but the agent has no state to apply it to.
    #[error("the first update is incomplete")]
    FirstUpdateIncomplete,
    /// Without its own bundle, the agent cannot verify any peer.
    #[error("the update leaves no bundle for the agent's own trust domain")]
    NoOwnBundle,
}

/// The agent's serving state. Change entries and SVIDs only through its methods, which log each change.
#[derive(Clone, Debug)]
pub struct AgentState {
    pub trust_domain: TrustDomain,
    /// The position of the last update, or `None` before the first.
    pub position: Option<ServerPosition>,
    /// History fingerprint of the last update. A server only resumes from `position` if its own fingerprint matches.
    pub history_fingerprint: u64,
    pub last_update_at: Option<Timestamp>,
    /// Whether a server has sent an update since the agent started. The cache file may lack the latest entries.
    pub is_confirmed: bool,
    /// The entries that the agent is authorized to serve.
    pub entries: CachedEntries,
    /// Whether some entries came from a server that does not report which ones are shared, or from a cache file
    /// without key types. Either requires a full update.
    pub has_unclassified_entries: bool,
    /// Our own bundle and the federated ones.
    pub bundles: Arc<BundleSet>,
    /// The authorities that the cluster trusts, as sent with our own bundle.
    pub cluster_authorities: Option<Arc<ClusterAuthorities>>,
    pub bundle_sequence: u64,
    /// Tainted authorities, and when the agent learned of each.
    pub tainted_authorities: Arc<BTreeMap<String, Timestamp>>,
    /// Renewal windows for the SVIDs of some tainted authorities.
    pub taint_schedules: Arc<BTreeMap<String, TaintSchedule>>,
    /// Whether the server knows background requests. Release 0.6 would give them normal priority. Not persisted.
    pub server_parks_requests: bool,
    /// This agent's place in all renewal windows. All its SVIDs share it, so that they are renewed in one batch.
    pub node_jitter_seed: u64,
    /// The period over which the server wants its agents to fetch the statement for a new bundle. Not persisted.
    pub statement_spread: Duration,
    pub defaults: TrustDomainDefaults,
    /// Not persisted, because servers send it again.
    pub node: NodeAliases,
    /// The privileged SPIFFE IDs among the agent's entries, which are never served to brokers. Servers running release
    /// 0.3 do not report them, so the previous list is retained even across a full update.
    pub privileged_ids: Arc<BTreeSet<SpiffeId>>,
    /// X.509-SVIDs by entry.
    pub svids: CachedSvids,
    /// Set if this agent is banned or evicted.
    pub denial: Option<AgentDenial>,
    /// Streams have been notified of all entry expiries up to this time.
    pub entry_expiry_notified_until: Timestamp,
    /// JWT keys that have been removed from the agent's own bundle, oldest first.
    left_keys: Arc<Vec<String>>,
    next_arrival: u64,
    change_log: ChangeLog,
}

/// One of a caller's identities, consisting of the entry and its SVID, if any.
#[derive(Clone, Debug)]
pub struct WorkloadIdentity {
    /// The entry that matched.
    pub entry: CachedEntry,
    /// Its SVID, unless it is still being issued.
    pub svid: Option<Arc<CachedSvid>>,
    /// Whether this or any other entry of the caller requires post-quantum.
    pub is_post_quantum_only: bool,
}

/// The X.509 roots that one caller trusts.
#[derive(Debug)]
pub struct CallerRoots {
    pub own: Arc<Bundle>,
    pub federated: BTreeMap<TrustDomain, Arc<Bundle>>,
}

impl WorkloadIdentity {
    /// Returns false if the caller's roots could not verify this entry's X.509-SVIDs.
    #[must_use]
    pub fn serves_x509(&self) -> bool {
        !self.is_post_quantum_only || self.entry.entry.key_type.is_post_quantum()
    }

    /// Describes the problem if this entry is classical and the caller, which has `all` identities, also uses ML-DSA.
    #[must_use]
    pub fn key_type_conflict(&self, all: &[Self]) -> Option<String> {
        let is_ml_dsa = |one: &Self| one.entry.entry.key_type.is_post_quantum();
        let effect = if !self.serves_x509() {
            "requires post-quantum, so this X.509-SVID is withheld"
        } else if is_ml_dsa(self) || !all.iter().any(is_ml_dsa) {
            return None;
        } else {
            "has ml-dsa-65, so a client without ML-DSA support rejects both X.509-SVIDs"
        };
        let RegistrationEntry { id, key_type, .. } = self.entry.entry.as_ref();
        Some(format!(
            "entry {id} has the key type {key_type}, but another entry of the workload {effect}; give the entries \
             the same key type, or narrow their selectors"
        ))
    }

    #[must_use]
    pub fn has_id(&self, id: &SpiffeId) -> bool {
        self.entry.entry.spiffe_id == *id
    }
}

impl AgentState {
    /// Creates the empty state that precedes the first update.
    #[must_use]
    pub fn new(trust_domain: TrustDomain) -> Self {
        Self {
            trust_domain,
            position: None,
            history_fingerprint: 0,
            last_update_at: None,
            is_confirmed: false,
            entries: CachedEntries::default(),
            has_unclassified_entries: false,
            bundles: Arc::default(),
            cluster_authorities: None,
            bundle_sequence: 0,
            tainted_authorities: Arc::default(),
            taint_schedules: Arc::default(),
            server_parks_requests: false,
            node_jitter_seed: u64::MAX / 2,
            statement_spread: Duration::ZERO,
            defaults: TrustDomainDefaults::default(),
            node: NodeAliases::default(),
            privileged_ids: Arc::default(),
            svids: CachedSvids::default(),
            denial: None,
            entry_expiry_notified_until: Timestamp::UNIX_EPOCH,
            left_keys: Arc::default(),
            next_arrival: 1,
            change_log: ChangeLog::default(),
        }
    }

    /// The bundle of the agent's own trust domain.
    #[must_use]
    pub fn trust_bundle(&self) -> Option<&Arc<Bundle>> {
        self.bundles.get(&self.trust_domain)
    }

    /// Returns true if the agent's own bundle contains this X.509 authority.
    #[must_use]
    pub fn has_anchor(&self, id: &str) -> bool {
        self.trust_bundle().is_some_and(|bundle| {
            bundle
                .all_x509_authorities()
                .any(|anchor| anchor.id() == id)
        })
    }

    /// Whether tokens signed by this authority must no longer be served, either because it is tainted or because its
    /// key was removed from the bundle and verifiers would reject them.
    #[must_use]
    pub fn is_jwt_authority_withdrawn(&self, jwt_authority: &str) -> bool {
        self.tainted_authorities.contains_key(jwt_authority)
            || self.left_keys.iter().any(|kid| kid == jwt_authority)
    }

    /// Returns true if no cached workload SVID was signed by a tainted authority.
    #[must_use]
    pub fn is_free_of_tainted_svids(&self) -> bool {
        let mut tainted = self.tainted_authorities.keys();
        !tainted.any(|id| self.svids.has_any_signed_by(id))
    }

    /// The IDs whose entry or SVID may differ from an `earlier` snapshot.
    #[must_use]
    pub fn changed_entries(&self, earlier: &Self) -> BTreeSet<EntryId> {
        if let Some(changes) = self.logged_changes(earlier) {
            return changes.cloned().collect();
        }
        let differs = |id: &&EntryId| {
            self.entries.get(id) != earlier.entries.get(id)
                || self.svids.get(id).map(Arc::as_ptr) != earlier.svids.get(id).map(Arc::as_ptr)
        };
        let all = self.entries.iter().chain(earlier.entries.iter());
        let ids = all.map(|held| &held.entry.id);
        ids.filter(differs).cloned().collect()
    }

    pub(super) fn logged_changes(&self, earlier: &Self) -> Option<impl Iterator<Item = &EntryId>> {
        self.change_log.since(&earlier.change_log)
    }

    fn log_change(&mut self, id: &EntryId) {
        self.change_log.record(id, self.entries.len());
    }

    /// Returns the epoch and sequence of the agent's own bundle. Older statements are rejected.
    #[must_use]
    pub fn bundle_epoch_and_sequence(&self) -> (u64, u64) {
        let epoch = self.position.map_or(0, |position| position.epoch);
        (epoch, self.bundle_sequence)
    }

    /// Returns a caller's identities, in response order.
    #[must_use]
    pub fn identities(
        &self,
        caller_selectors: &Selectors,
        now: Timestamp,
    ) -> Vec<WorkloadIdentity> {
        if self.denial.is_some() {
            return Vec::new();
        }
        let is_post_quantum_only = self.entries.require_post_quantum(caller_selectors, now);
        let found = self.entries.matching(caller_selectors, now);
        found
            .into_iter()
            .map(|held| {
                let svid = self.svids.get(&held.entry.id);
                let svid = svid.filter(|svid| now <= svid.validity.not_after);
                // The SVID may date from before the entry's key type changed.
                let svid = svid.filter(|svid| {
                    !is_post_quantum_only || svid.issued_for.key_type.is_post_quantum()
                });
                WorkloadIdentity {
                    entry: held,
                    svid: svid.cloned(),
                    is_post_quantum_only,
                }
            })
            .collect()
    }

    /// Returns only the foreign bundles that these entries federate with (WLA-N4).
    #[must_use]
    pub fn federated_bundles(
        &self,
        identities: &[WorkloadIdentity],
    ) -> BTreeMap<TrustDomain, Arc<Bundle>> {
        identities
            .iter()
            .flat_map(|identity| &identity.entry.entry.federates_with)
            .filter(|domain| **domain != self.trust_domain)
            .filter_map(|domain| Some((domain.clone(), Arc::clone(self.bundles.get(domain)?))))
            .collect()
    }

    /// Returns the roots that every local API delivers with these identities, or `None` before the first update.
    #[must_use]
    pub fn roots_for(&self, identities: &[WorkloadIdentity]) -> Option<CallerRoots> {
        let mut own = Arc::clone(self.trust_bundle()?);
        if !identities.iter().any(|one| one.is_post_quantum_only) {
            let federated = self.federated_bundles(identities);
            return Some(CallerRoots { own, federated });
        }
        let served = identities.iter().filter(|one| one.serves_x509());
        let mut federated = self.federated_bundles(&Vec::from_iter(served.cloned()));
        for bundle in federated.values_mut().chain([&mut own]) {
            *bundle = Arc::new(bundle.post_quantum_only());
        }
        // Some clients reject a response that contains an empty bundle.
        federated.retain(|_, bundle| bundle.all_x509_authorities().next().is_some());
        Some(CallerRoots { own, federated })
    }

    /// Applies a server's update.
    ///
    /// # Errors
    /// Fails if the update is stale or would leave the agent unable to serve. The state is then unchanged, and the
    /// caller should try another server.
    pub fn apply(&mut self, mut update: ServerUpdate, now: Timestamp) -> Result<(), UpdateError> {
        match self.position {
            Some(current_position) if update.position < current_position => {
                return Err(UpdateError::Stale {
                    update_position: update.position,
                    current_position,
                });
            }
            None if !update.complete => return Err(UpdateError::FirstUpdateIncomplete),
            _ => {}
        }
        let bundles = self.changed_bundles(&update)?;
        let before = std::mem::replace(&mut self.bundles, bundles);
        let own = &self.trust_domain;
        if let Some(change) = update
            .bundles
            .iter()
            .find(|b| b.bundle.trust_domain == *own)
        {
            self.bundle_sequence = change.sequence;
            let unlisted = || {
                Arc::new(ClusterAuthorities::trusting_whole_bundle(Arc::clone(
                    &change.bundle,
                )))
            };
            self.cluster_authorities =
                Some(update.cluster_authorities.clone().unwrap_or_else(unlisted));
        }
        self.change_entries(&mut update, now);
        // Set this before the taint itself, because other tasks wake up as soon as the taint changes.
        if *self.taint_schedules != update.taint_schedules {
            self.taint_schedules = Arc::new(update.taint_schedules);
        }
        self.change_tainted(update.tainted_authorities, now);
        if let Some(defaults) = update.defaults {
            self.defaults = defaults;
        }
        if let Some(node) = update.node {
            self.node = node;
        }
        if let Some(ids) = update.privileged_ids
            && ids != *self.privileged_ids
        {
            self.privileged_ids = Arc::new(ids);
        }
        self.position = Some(update.position);
        self.history_fingerprint = update.history_fingerprint;
        self.server_parks_requests = update.server_parks_requests;
        self.statement_spread = update.statement_spread;
        self.last_update_at = Some(now);
        self.is_confirmed = true;
        if !Arc::ptr_eq(&before, &self.bundles) {
            self.drop_unanchored_svids(&before);
            self.remember_left_keys(&before);
        }
        Ok(())
    }

    fn changed_bundles(&self, update: &ServerUpdate) -> Result<Arc<BundleSet>, UpdateError> {
        if !update.complete && update.bundles.is_empty() && update.removed_bundles.is_empty() {
            return Ok(Arc::clone(&self.bundles));
        }
        let mut bundles = if update.complete {
            BundleSet::default()
        } else {
            (*self.bundles).clone()
        };
        for removed in &update.removed_bundles {
            bundles.remove(removed);
        }
        for change in &update.bundles {
            bundles.insert(Arc::clone(&change.bundle));
        }
        if bundles.get(&self.trust_domain).is_none() {
            return Err(UpdateError::NoOwnBundle);
        }
        Ok(Arc::new(bundles))
    }

    fn change_entries(&mut self, update: &mut ServerUpdate, now: Timestamp) {
        let mut gone = std::mem::take(&mut update.removed_entries);
        let named: BTreeSet<&EntryId> = update.entries.iter().map(|entry| &entry.id).collect();
        // For older agents, servers remove and add an entry whose subject changed. Renewing its SVID avoids the gap.
        gone.retain(|id| !named.contains(id));
        if update.complete {
            // Unchanged entries keep their arrival time, and therefore their SVIDs.
            let held = self.entries.iter().map(|held| &held.entry.id);
            gone.extend(held.filter(|id| !named.contains(id)).cloned());
            self.has_unclassified_entries = false;
        }
        for id in &gone {
            self.remove_entry(id);
        }
        for entry in std::mem::take(&mut update.entries) {
            let shared = update.shared_entries.as_ref();
            let is_shared = shared.map(|shared| shared.contains(&entry.id));
            self.has_unclassified_entries |= is_shared.is_none();
            self.put_entry(entry, is_shared, now);
        }
    }

    /// Adds or replaces an entry. If `is_shared` is not given, the entry keeps its previous classification.
    pub fn put_entry(
        &mut self,
        entry: RegistrationEntry,
        is_shared: Option<bool>,
        arrived_at: Timestamp,
    ) {
        let id = entry.id.clone();
        let svid = self.svids.get(&id);
        // A withdrawn subject must not reach workloads that never had it.
        let is_moved = || {
            self.entries
                .get(&id)
                .is_some_and(|held| held.entry.selectors != entry.selectors)
        };
        let is_withdrawn =
            |subject: &FixedSubject| !subject.is_empty() && *subject != entry.subject;
        if svid.is_some_and(|svid| {
            svid.issued_for.spiffe_id != entry.spiffe_id
                || is_withdrawn(&svid.issued_for.subject) && is_moved()
        }) {
            self.drop_svid(&id);
        }
        let is_new = self.entries.put(entry, arrived_at, self.next_arrival);
        if is_new {
            self.next_arrival = self.next_arrival.saturating_add(1);
        }
        let is_reclassified = is_shared.is_some_and(|flag| self.entries.set_shared(&id, flag));
        if is_new || is_reclassified {
            self.log_change(&id);
        }
    }

    /// Removes an entry and its SVID.
    pub fn remove_entry(&mut self, id: &EntryId) {
        self.svids.remove(id);
        if self.entries.remove(id) {
            self.log_change(id);
        }
    }

    /// Records the time until which an entry is considered in use by a local workload.
    pub fn set_in_use_until(&mut self, id: &EntryId, until: Timestamp) {
        if self.entries.set_in_use_until(id, until) {
            self.log_change(id);
        }
    }

    fn change_tainted(&mut self, tainted_authorities: BTreeSet<String>, now: Timestamp) {
        if tainted_authorities
            .iter()
            .eq(self.tainted_authorities.keys())
        {
            return;
        }
        // Keep the original time for an already known taint. Otherwise, every update would postpone the replacement.
        let since = |id: &String| self.tainted_authorities.get(id).copied().unwrap_or(now);
        self.tainted_authorities = Arc::new(
            tainted_authorities
                .into_iter()
                .map(|id| (id.clone(), since(&id)))
                .collect(),
        );
    }

    /// Drops SVIDs whose trust anchor has been removed from the bundle, since peers would reject them.
    fn drop_unanchored_svids(&mut self, before: &BundleSet) {
        let Some(before) = before.get(&self.trust_domain) else {
            return;
        };
        let ids = before.all_x509_authorities().map(BundleCertificate::id);
        let left: BTreeSet<&str> = ids.filter(|id| !self.has_anchor(id)).collect();
        if left.is_empty() {
            return;
        }
        let svids = self.svids.values();
        let unanchored = svids.filter(|svid| left.contains(svid.anchor_id.as_str()));
        let ids: Vec<EntryId> = unanchored.map(|svid| svid.entry_id.clone()).collect();
        if !ids.is_empty() {
            let count = ids.len();
            tracing::warn!(
                count,
                "dropping SVIDs whose authority was removed from the bundle"
            );
        }
        for id in &ids {
            self.drop_svid(id);
        }
    }

    /// Records JWT keys that were removed from the bundle. A key that was never in the bundle may simply be newer than
    /// it, so its tokens remain valid.
    fn remember_left_keys(&mut self, before: &BundleSet) {
        let Some((before, now)) = before.get(&self.trust_domain).zip(self.trust_bundle()) else {
            return;
        };
        let kids = before.jwt.iter().map(JwtAuthority::kid);
        let kids = self.left_keys.iter().map(String::as_str).chain(kids);
        let left: Vec<&str> = kids
            .filter(|kid| now.jwt_authority(kid).is_none())
            .collect();
        if !left.iter().eq(self.left_keys.iter()) {
            let old = left.len().saturating_sub(REMOVED_KEYS_MAX);
            let left = left.into_iter().skip(old).map(str::to_owned);
            self.left_keys = Arc::new(left.collect());
        }
    }

    /// Stores an SVID, unless its entry was deleted or replaced since the request, or the agent is denied. Returns
    /// whether it was stored.
    pub fn put_svid(&mut self, svid: Arc<CachedSvid>, arrival_number_at_request: u64) -> bool {
        let current = self.entries.get(&svid.entry_id).is_some_and(|held| {
            held.arrival_number == arrival_number_at_request
                && held.entry.spiffe_id == svid.issued_for.spiffe_id
        });
        if self.denial.is_some() || !current {
            return false;
        }
        self.log_change(&svid.entry_id);
        self.svids.insert(svid);
        true
    }

    /// Drops an SVID. Returns whether it was there.
    pub fn drop_svid(&mut self, id: &EntryId) -> bool {
        let was_held = self.svids.remove(id);
        if was_held {
            self.log_change(id);
        }
        was_held
    }

    /// Marks the agent as denied and discards all SVIDs and entries.
    pub fn deny(&mut self, denial: AgentDenial) {
        self.denial = Some(denial);
        self.entries = CachedEntries::default();
        self.svids = CachedSvids::default();
        self.change_log = ChangeLog::default();
    }

    /// Clears the denial and position, so that servers send a full update. Used when the agent ID changes or a denial
    /// is lifted.
    pub fn reset(&mut self) {
        self.denial = None;
        self.position = None;
    }

    /// Resets the state for a replacement cluster. Workloads keep their SVIDs until the first update.
    pub fn forget_cluster(&mut self) {
        self.reset();
        self.bundle_sequence = 0;
        self.cluster_authorities = None;
    }

    /// Restores an SVID loaded from disk, if it is unexpired and still matches its entry.
    pub fn restore_svid(&mut self, svid: CachedSvid, now: Timestamp) -> bool {
        let current = self
            .entries
            .get(&svid.entry_id)
            .is_some_and(|held| held.entry.spiffe_id == svid.issued_for.spiffe_id);
        if !current || svid.validity.not_after < now {
            return false;
        }
        self.log_change(&svid.entry_id);
        self.svids.insert(Arc::new(svid));
        true
    }
}

#[cfg(test)]
mod tests;
