//! Everything the agent serves from, as one value.
//!
//! Responsible for: how a server's update, a new SVID and a denial change that value. Always
//! holds: positions only rise; an SVID is held only for an entry that is held, and is for that
//! entry's SPIFFE ID; the authority that it leads to leaves the bundle only together with it; a
//! denied agent holds no SVID. Not here: when to issue (`rotation_plan`), disk
//! (`cache_file`), the wire (`sync`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{
    bundle::{Bundle, BundleCertificate, BundleSet, JwtAuthority},
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entry::{EntryId, RegistrationEntry},
    secret::SecretBytes,
    selector::Selectors,
    spiffe_id::SpiffeId,
    trust_domain::TrustDomain,
    validity::Validity,
};

use mintmark_runtime::backoff::random_fraction;

use super::{
    change_log::ChangeLog,
    entries::{CachedEntries, CachedEntry},
    rotation_plan::TAINT_RENEWAL_WINDOW,
    svids::CachedSvids,
};

/// How many keys are remembered after they left the bundle. All tokens of the oldest have expired by then.
const REMOVED_KEYS_MAX: usize = 64;

/// A position in the trust domain's history, compared epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ServerPosition {
    /// Rises at every restore of the trust domain.
    pub epoch: u64,
    /// Index in that epoch's log.
    pub index: u64,
}

/// The parts of an entry that an X.509-SVID is made from. When they change, so must the SVID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInputs {
    pub spiffe_id: SpiffeId,
    /// DNS names in the certificate.
    pub dns_names: Vec<String>,
    /// The entry's wish for its lifetime.
    pub x509_svid_ttl: Option<Duration>,
}

impl CertificateInputs {
    /// What this entry's SVID is made from.
    #[must_use]
    pub fn from_entry(entry: &RegistrationEntry) -> Self {
        Self {
            spiffe_id: entry.spiffe_id.clone(),
            dns_names: entry.dns_names.clone(),
            x509_svid_ttl: entry.x509_svid_ttl,
        }
    }
}

/// An X.509-SVID of a workload, with its key.
#[derive(Clone, Debug)]
pub struct CachedSvid {
    /// The entry it was issued for.
    pub entry_id: EntryId,
    /// What of the entry it was made from.
    pub issued_for: CertificateInputs,
    /// Certificates in DER, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The private key, PKCS#8 DER.
    pub key: SecretBytes,
    /// Certificate serial in hex.
    pub serial: String,
    /// Which authority signed it.
    pub authority_id: String,
    /// The authority in the bundle that the chain leads to.
    pub anchor_id: String,
    /// From when to when it holds.
    pub validity: Validity,
    /// When this agent received it.
    pub received_at: Timestamp,
    /// When to renew it: drawn once, when it was received.
    pub renew_at: Timestamp,
    /// The draw behind `renew_at`, which also spreads forced renewals.
    pub jitter_seed: u64,
}

/// What the trust domain tells every agent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustDomainDefaults {
    /// Lifetime of X.509-SVIDs whose entry says nothing.
    pub x509_svid_ttl: Option<Duration>,
    /// Lifetime of JWT-SVIDs whose entry says nothing.
    pub jwt_svid_ttl: Option<Duration>,
    /// Whether certificates carry the alternative signature.
    pub uses_hybrid_signatures: bool,
    /// API addresses of the servers, to fail over to.
    pub servers: Vec<String>,
    /// The hash of the trust-domain key; empty when no server has said it.
    pub trust_domain_key_pin: Vec<u8>,
    /// `iss` of new JWT-SVIDs, empty if they have none; `None` when no server has said it.
    pub jwt_issuer: Option<String>,
}

/// What this machine is called beside the agent's own ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeAliases {
    /// Permanent names, for entries.
    pub names: Vec<String>,
    /// Agents of other machines that joined with such a name.
    pub conflicting_agents: Vec<String>,
}

/// Why this agent may serve nothing any more.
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
    /// The position of this content among those of its trust domain.
    pub sequence: u64,
}

/// A server's update, checked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServerUpdate {
    /// Where in the trust domain's history this leaves the agent.
    pub position: ServerPosition,
    /// Whether it replaces all that the agent has.
    pub complete: bool,
    /// New and changed entries.
    pub entries: Vec<RegistrationEntry>,
    /// Those of `entries` that other nodes serve too; `None` from servers of release 0.3, which do not report it.
    pub shared_entries: Option<BTreeSet<EntryId>>,
    /// Entries this agent may no longer serve.
    pub removed_entries: Vec<EntryId>,
    /// New and changed bundles.
    pub bundles: Vec<BundleChange>,
    /// The authorities that the cluster obeys, if the own bundle changed. Servers of release 0.2 do not send them.
    pub cluster_authorities: Option<Arc<ClusterAuthorities>>,
    /// Trust domains whose bundle is gone.
    pub removed_bundles: Vec<TrustDomain>,
    pub tainted_authorities: BTreeSet<String>,
    /// Over how long to replace what some of them signed.
    pub taint_spreads: BTreeMap<String, Duration>,
    /// Set when they changed.
    pub defaults: Option<TrustDomainDefaults>,
    /// Set when the names of this node changed.
    pub node: Option<NodeAliases>,
}

/// Why an update was refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UpdateError {
    /// It is older than what the agent has seen.
    #[error("the update is at position {}/{}, before {}/{}", update_position.epoch, update_position.index, current_position.epoch, current_position.index)]
    Stale {
        /// Position of the update.
        update_position: ServerPosition,
        /// Position of the agent.
        current_position: ServerPosition,
    },
    /// It changes what the agent does not have.
    #[error("the first update is not complete")]
    FirstUpdateIncomplete,
    /// Without its own bundle the agent cannot verify anybody.
    #[error("the update leaves no bundle for the agent's own trust domain")]
    NoOwnBundle,
}

/// What the agent serves from. Change entries and SVIDs only through its methods, which log each change.
#[derive(Clone, Debug)]
pub struct AgentState {
    /// This agent's trust domain.
    pub trust_domain: TrustDomain,
    /// Up to where it knows the trust domain's history; `None` before the first update.
    pub position: Option<ServerPosition>,
    /// When the last update came.
    pub last_update_at: Option<Timestamp>,
    /// The entries it may serve.
    pub entries: CachedEntries,
    /// Whether some entries came from a server that does not report which ones are shared.
    pub has_unclassified_entries: bool,
    /// Bundles, the own and the foreign.
    pub bundles: Arc<BundleSet>,
    /// Whom the cluster obeys, as servers said with the own bundle.
    pub cluster_authorities: Option<Arc<ClusterAuthorities>>,
    pub bundle_sequence: u64,
    /// Tainted authorities, and when the agent learned of each.
    pub tainted_authorities: Arc<BTreeMap<String, Timestamp>>,
    /// Over how long to replace what some of them signed.
    pub taint_spreads: Arc<BTreeMap<String, Duration>>,
    /// What the trust domain tells every agent.
    pub defaults: TrustDomainDefaults,
    /// What this machine is called; not kept on disk, because servers say it again.
    pub node: NodeAliases,
    /// X.509-SVIDs by entry.
    pub svids: CachedSvids,
    /// Set when this agent may serve nothing any more.
    pub denial: Option<AgentDenial>,
    /// Streams have heard of all entries that expired up to this time.
    pub entry_expiry_notified_until: Timestamp,
    /// JWT keys that left the own bundle, the latest last.
    left_keys: Arc<Vec<String>>,
    next_arrival: u64,
    change_log: ChangeLog,
}

/// An identity of one caller: the entry, and its SVID if there is one.
#[derive(Clone, Debug)]
pub struct WorkloadIdentity {
    /// The entry that matched.
    pub entry: CachedEntry,
    /// Its SVID, unless it is still being issued.
    pub svid: Option<Arc<CachedSvid>>,
}

impl AgentState {
    /// The state before anything was heard.
    #[must_use]
    pub fn new(trust_domain: TrustDomain) -> Self {
        Self {
            trust_domain,
            position: None,
            last_update_at: None,
            entries: CachedEntries::default(),
            has_unclassified_entries: false,
            bundles: Arc::default(),
            cluster_authorities: None,
            bundle_sequence: 0,
            tainted_authorities: Arc::default(),
            taint_spreads: Arc::default(),
            defaults: TrustDomainDefaults::default(),
            node: NodeAliases::default(),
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

    /// Whether an authority with this id stands in the agent's own bundle.
    #[must_use]
    pub fn has_anchor(&self, id: &str) -> bool {
        let anchors = self.trust_bundle().map_or(&[][..], |bundle| &bundle.x509);
        anchors.iter().any(|anchor| anchor.id() == id)
    }

    /// Whether tokens of this authority may not be handed out: it is tainted, or its key left the bundle, so that no
    /// verifier accepts them.
    #[must_use]
    pub fn is_jwt_authority_withdrawn(&self, jwt_authority: &str) -> bool {
        self.tainted_authorities.contains_key(jwt_authority)
            || self.left_keys.iter().any(|kid| kid == jwt_authority)
    }

    /// When to replace an SVID with this draw that this authority signed; `None` unless the authority is tainted.
    #[must_use]
    pub fn taint_replacement_time(
        &self,
        authority_id: &str,
        jitter_seed: u64,
    ) -> Option<Timestamp> {
        let since = self.tainted_authorities.get(authority_id)?;
        let spread = self.taint_spreads.get(authority_id);
        let spread = spread.copied().unwrap_or(TAINT_RENEWAL_WINDOW);
        Some(since.saturating_add(random_fraction(spread, jitter_seed)))
    }

    /// Whether it holds no SVID of a tainted authority for any workload.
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

    /// Epoch and sequence of the agent's own bundle: no statement that is older is believed.
    #[must_use]
    pub fn bundle_epoch_and_sequence(&self) -> (u64, u64) {
        let epoch = self.position.map_or(0, |position| position.epoch);
        (epoch, self.bundle_sequence)
    }

    /// What a caller with these selectors may have, in the order it is shown.
    #[must_use]
    pub fn identities(
        &self,
        caller_selectors: &Selectors,
        now: Timestamp,
    ) -> Vec<WorkloadIdentity> {
        if self.denial.is_some() {
            return Vec::new();
        }
        let found = self.entries.matching(caller_selectors, now);
        found
            .into_iter()
            .map(|held| {
                let svid = self.svids.get(&held.entry.id);
                let svid = svid.filter(|svid| now <= svid.validity.not_after);
                let svid = svid.cloned();
                WorkloadIdentity { entry: held, svid }
            })
            .collect()
    }

    /// The foreign bundles that these entries federate with, and only those (WLA-N4).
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

    /// Applies a server's update.
    ///
    /// # Errors
    /// When the update is older than what the agent knows or leaves it unable to serve; nothing
    /// has changed then, and another server should be asked.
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
        // Before the taint itself, which others wait for.
        if *self.taint_spreads != update.taint_spreads {
            self.taint_spreads = Arc::new(update.taint_spreads);
        }
        self.change_tainted(update.tainted_authorities, now);
        if let Some(defaults) = update.defaults {
            self.defaults = defaults;
        }
        if let Some(node) = update.node {
            self.node = node;
        }
        self.position = Some(update.position);
        self.last_update_at = Some(now);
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
        if update.complete {
            let named: BTreeSet<&EntryId> = update.entries.iter().map(|entry| &entry.id).collect();
            // Entries that stay keep their time of arrival, and with it their SVIDs.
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

    /// Adds or replaces an entry. Without `is_shared`, it keeps its previous classification.
    pub fn put_entry(
        &mut self,
        entry: RegistrationEntry,
        is_shared: Option<bool>,
        arrived_at: Timestamp,
    ) {
        let id = entry.id.clone();
        let svid = self.svids.get(&id);
        if svid.is_some_and(|svid| svid.issued_for.spiffe_id != entry.spiffe_id) {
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

    /// Records until when an entry counts as used by a local workload.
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
        // A known taint keeps its time, or every update would put off the replacement.
        let since = |id: &String| self.tainted_authorities.get(id).copied().unwrap_or(now);
        self.tainted_authorities = Arc::new(
            tainted_authorities
                .into_iter()
                .map(|id| (id.clone(), since(&id)))
                .collect(),
        );
    }

    /// Drops SVIDs whose authority stood in the bundle before and does not now: no peer accepts them.
    fn drop_unanchored_svids(&mut self, before: &BundleSet) {
        let Some(before) = before.get(&self.trust_domain) else {
            return;
        };
        let ids = before.x509.iter().map(BundleCertificate::id);
        let left: BTreeSet<&str> = ids.filter(|id| !self.has_anchor(id)).collect();
        if left.is_empty() {
            return;
        }
        let svids = self.svids.values();
        let unanchored = svids.filter(|svid| left.contains(svid.anchor_id.as_str()));
        let ids: Vec<EntryId> = unanchored.map(|svid| svid.entry_id.clone()).collect();
        if !ids.is_empty() {
            let count = ids.len();
            tracing::warn!(count, "dropping SVIDs whose authority left the bundle");
        }
        for id in &ids {
            self.drop_svid(id);
        }
    }

    /// Remembers keys that left the bundle. One that was never in it may be newer than the bundle, and its tokens
    /// are good.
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

    /// Takes an SVID in, unless its entry is gone, was replaced since the SVID was asked for,
    /// or the agent is denied. Returns whether it was taken.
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

    /// Forgets every SVID and entry: this agent is denied.
    pub fn deny(&mut self, denial: AgentDenial) {
        self.denial = Some(denial);
        self.entries = CachedEntries::default();
        self.svids = CachedSvids::default();
        self.change_log = ChangeLog::default();
    }

    /// Starts again as another agent, or after a denial has ended: servers have to send everything again.
    pub fn reset(&mut self) {
        self.denial = None;
        self.position = None;
    }

    /// Starts again with a cluster that has taken the place of the one that it knows. Workloads keep what they have until the
    /// first update.
    pub fn forget_cluster(&mut self) {
        self.reset();
        self.bundle_sequence = 0;
        self.cluster_authorities = None;
    }

    /// Takes back an SVID that was read from the disk, if it is still of use.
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
