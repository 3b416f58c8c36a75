//! Encodes state changes as cache file records, and replays them.
//!
//! Replaying all records in order yields the latest state. A malformed record invalidates the whole file, and never
//! produces a wrong state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mintmark_identity::{
    bundle::{Bundle, BundleSet},
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entry::{EntryId, KeyType, RegistrationEntry},
    secret::SecretBytes,
    spiffe_id::SpiffeId,
    trust_domain::TrustDomain,
    validity::Validity,
};
use mintmark_proto::mintmark::{agent::v1::PrivilegedIds, state::v1 as pb};
use prost::Message;

use super::{
    entries::CachedEntry,
    renewal_urgency::TaintSchedule,
    state::{AgentState, CachedSvid, CertificateInputs, ServerPosition, TrustDomainDefaults},
};

/// Number of entries, including their SVIDs, per snapshot frame. This keeps each frame below `FRAME_MAX`.
const SNAPSHOT_FRAME_ENTRIES: usize = 500;

/// One atomic set of changes.
#[derive(Clone, PartialEq, Message)]
pub struct CacheFrame {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<EntryRecord>,
    #[prost(string, repeated, tag = "2")]
    removed_entries: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    bundles: Vec<BundleRecord>,
    #[prost(string, repeated, tag = "4")]
    removed_bundles: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    svids: Vec<SvidRecord>,
    #[prost(string, repeated, tag = "6")]
    removed_svids: Vec<String>,
    #[prost(message, optional, tag = "7")]
    general: Option<StateMetadataRecord>,
    #[prost(message, optional, tag = "8")]
    privileged_ids: Option<PrivilegedIds>,
    /// Hidden from release 0.4, which would serve them with classical roots after a rollback.
    #[prost(message, repeated, tag = "9")]
    post_quantum_svids: Vec<SvidRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct EntryRecord {
    #[prost(message, optional, tag = "1")]
    entry: Option<pb::Entry>,
    #[prost(int64, tag = "2")]
    since_ms: i64,
    #[prost(bool, tag = "3")]
    is_shared: bool,
    #[prost(int64, optional, tag = "4")]
    in_use_until_ms: Option<i64>,
}

impl EntryRecord {
    fn of(held: &CachedEntry) -> Self {
        Self {
            entry: Some(pb::Entry::from(held.entry.as_ref())),
            since_ms: held.received_at.unix_millis(),
            is_shared: held.is_shared,
            in_use_until_ms: held.in_use_until.map(Timestamp::unix_millis),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct BundleRecord {
    #[prost(string, tag = "1")]
    trust_domain: String,
    #[prost(bytes = "vec", tag = "2")]
    document: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
struct SvidRecord {
    #[prost(string, tag = "1")]
    entry_id: String,
    #[prost(string, tag = "2")]
    spiffe_id: String,
    #[prost(string, repeated, tag = "3")]
    dns_names: Vec<String>,
    #[prost(uint64, tag = "4")]
    x509_svid_ttl_seconds: u64,
    #[prost(bytes = "vec", repeated, tag = "5")]
    chain: Vec<Vec<u8>>,
    #[prost(bytes = "vec", tag = "6")]
    key: Vec<u8>,
    #[prost(string, tag = "7")]
    serial: String,
    #[prost(string, tag = "8")]
    authority_id: String,
    #[prost(int64, tag = "9")]
    not_before_ms: i64,
    #[prost(int64, tag = "10")]
    not_after_ms: i64,
    #[prost(int64, tag = "11")]
    received_at_ms: i64,
    #[prost(int64, tag = "12")]
    renew_at_ms: i64,
    #[prost(uint64, tag = "13")]
    jitter_seed: u64,
    /// Empty when it is the same as `authority_id`.
    #[prost(string, tag = "14")]
    anchor_id: String,
    #[prost(string, tag = "15")]
    key_type: String,
    #[prost(string, tag = "16")]
    subject: String,
}

impl std::fmt::Debug for SvidRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SvidRecord")
            .field("serial", &self.serial)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, Message)]
struct StateMetadataRecord {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(int64, tag = "3")]
    last_update_ms: i64,
    #[prost(uint64, tag = "4")]
    bundle_sequence: u64,
    #[prost(btree_map = "string, int64", tag = "5")]
    tainted_authorities: BTreeMap<String, i64>,
    #[prost(uint64, tag = "6")]
    x509_svid_ttl_seconds: u64,
    #[prost(uint64, tag = "7")]
    jwt_svid_ttl_seconds: u64,
    #[prost(bool, tag = "8")]
    hybrid: bool,
    #[prost(string, repeated, tag = "9")]
    servers: Vec<String>,
    /// In seconds.
    #[prost(btree_map = "string, uint64", tag = "10")]
    taint_spreads: BTreeMap<String, u64>,
    #[prost(bytes = "vec", tag = "11")]
    trust_domain_key_pin: Vec<u8>,
    /// False in files written by release 0.3, which did not have `is_shared`.
    #[prost(bool, tag = "12")]
    are_entries_classified: bool,
    #[prost(fixed64, tag = "13")]
    history_fingerprint: u64,
    /// False in files written by release 0.4, which discards the entries' key types and the ML-DSA roots.
    #[prost(bool, tag = "20")]
    has_key_types: bool,
    /// False in files written by release 0.5, which discards the entries' claims and subjects.
    #[prost(bool, tag = "21")]
    has_claims: bool,
    #[prost(string, optional, tag = "130")]
    jwt_issuer: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed cache record: {0}")]
pub struct RecordError(&'static str);

fn seconds(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| ttl.as_secs())
}

fn duration(seconds: u64) -> Option<Duration> {
    (seconds != 0).then(|| Duration::from_secs(seconds))
}

impl CacheFrame {
    /// Returns the changes from `before` to `after`, or `None` if there are none.
    #[must_use]
    pub fn diff(before: &AgentState, after: &AgentState) -> Option<Self> {
        let mut frame = Self::default();
        for id in after.changed_entries(before) {
            frame.diff_entry(&id, before, after);
        }
        frame.diff_privileged_ids(before, after);
        frame.diff_metadata(before, after);
        (frame != Self::default()).then_some(frame)
    }

    /// Lazily generates the frames that rebuild `state` from `empty`.
    pub fn snapshot<'a>(
        empty: &'a AgentState,
        state: &'a AgentState,
    ) -> impl Iterator<Item = Self> + 'a {
        let mut entries = state.entries.iter().peekable();
        let (mut is_first, mut is_done) = (true, false);
        std::iter::from_fn(move || {
            if is_done {
                return None;
            }
            let mut frame = Self::default();
            for held in entries.by_ref().take(SNAPSHOT_FRAME_ENTRIES) {
                frame.diff_entry(&held.entry.id, empty, state);
            }
            // Write the position last, so that a truncated file does not appear complete.
            is_done = entries.peek().is_none();
            if std::mem::take(&mut is_first) {
                frame.diff_privileged_ids(empty, state);
            }
            if is_done {
                frame.diff_metadata(empty, state);
            }
            (frame != Self::default()).then_some(frame)
        })
    }

    fn diff_entry(&mut self, id: &EntryId, before: &AgentState, after: &AgentState) {
        match (before.entries.get(id), after.entries.get(id)) {
            (old, Some(new)) if old != Some(new) => self.entries.push(EntryRecord::of(new)),
            (Some(_), None) => self.removed_entries.push(id.to_string()),
            _ => {}
        }
        let same =
            |a: &CachedSvid, b: &CachedSvid| a.serial == b.serial && a.renew_at == b.renew_at;
        match (before.svids.get(id), after.svids.get(id)) {
            (old, Some(new)) if !old.is_some_and(|old| same(old, new)) => {
                if new.issued_for.key_type.is_post_quantum() {
                    // Release 0.4 must not fall back to the SVID that this one replaces.
                    self.removed_svids.extend(old.map(|_| id.to_string()));
                    self.post_quantum_svids.push(SvidRecord::of(new));
                } else {
                    self.svids.push(SvidRecord::of(new));
                }
            }
            (Some(_), None) => self.removed_svids.push(id.to_string()),
            _ => {}
        }
    }

    fn diff_privileged_ids(&mut self, before: &AgentState, after: &AgentState) {
        if before.privileged_ids != after.privileged_ids {
            let ids = after.privileged_ids.iter().map(ToString::to_string);
            let spiffe_ids = ids.collect();
            self.privileged_ids = Some(PrivilegedIds { spiffe_ids });
        }
    }

    fn diff_metadata(&mut self, before: &AgentState, after: &AgentState) {
        if !Arc::ptr_eq(&before.bundles, &after.bundles) {
            self.diff_bundles(&before.bundles, after);
        }
        let general = StateMetadataRecord::of(after);
        if StateMetadataRecord::of(before) != general {
            self.general = Some(general);
        }
    }

    fn diff_bundles(&mut self, before: &BundleSet, now: &AgentState) {
        let document = |bundle: &Arc<Bundle>| match &now.cluster_authorities {
            Some(trust) if bundle.trust_domain == now.trust_domain => trust.to_document(),
            _ => bundle.to_document(),
        };
        let now = &now.bundles;
        self.bundles = now
            .iter()
            .filter(|bundle| before.get(&bundle.trust_domain) != Some(bundle))
            .map(|bundle| BundleRecord {
                trust_domain: bundle.trust_domain.to_string(),
                document: document(bundle),
            })
            .collect();
        self.removed_bundles = before
            .iter()
            .filter(|bundle| now.get(&bundle.trust_domain).is_none())
            .map(|bundle| bundle.trust_domain.to_string())
            .collect();
    }

    /// Decodes a frame and applies it to `state`.
    ///
    /// # Errors
    /// Fails if the frame is malformed, in which case `state` must be discarded.
    pub fn replay(bytes: &[u8], state: &mut AgentState, now: Timestamp) -> Result<(), RecordError> {
        let frame = Self::decode(bytes).map_err(|_| RecordError("frame"))?;
        for id in &frame.removed_entries {
            let id = EntryId::parse(id.as_str()).map_err(|_| RecordError("entry id"))?;
            state.remove_entry(&id);
        }
        for id in &frame.removed_svids {
            state.drop_svid(&EntryId::parse(id.as_str()).map_err(|_| RecordError("entry id"))?);
        }
        for record in &frame.entries {
            let wire = record.entry.as_ref().ok_or(RecordError("entry"))?;
            let entry = RegistrationEntry::try_from(wire).map_err(|_| RecordError("entry"))?;
            let (id, since) = (
                entry.id.clone(),
                Timestamp::from_unix_millis(record.since_ms),
            );
            state.put_entry(entry, Some(record.is_shared), since);
            if let Some(until) = record.in_use_until_ms {
                state.set_in_use_until(&id, Timestamp::from_unix_millis(until));
            }
        }
        if let Some(list) = &frame.privileged_ids {
            let ids = list.spiffe_ids.iter().map(|id| SpiffeId::parse(id));
            let ids = ids.collect::<Result<_, _>>();
            state.privileged_ids = Arc::new(ids.map_err(|_| RecordError("spiffe id"))?);
        }
        replay_bundles(&frame, state)?;
        for record in frame.svids.into_iter().chain(frame.post_quantum_svids) {
            let svid = record.read()?;
            state.drop_svid(&svid.entry_id.clone());
            // Skip the SVID if it has expired or its entry now has a different identity.
            let _kept = state.restore_svid(svid, now);
        }
        if let Some(general) = frame.general {
            general.apply(state);
        }
        Ok(())
    }
}

fn replay_bundles(frame: &CacheFrame, state: &mut AgentState) -> Result<(), RecordError> {
    let bundles = Arc::make_mut(&mut state.bundles);
    for name in &frame.removed_bundles {
        bundles.remove(&TrustDomain::parse(name).map_err(|_| RecordError("trust domain"))?);
    }
    for record in &frame.bundles {
        let domain =
            TrustDomain::parse(&record.trust_domain).map_err(|_| RecordError("trust domain"))?;
        let (trust, _skipped) = ClusterAuthorities::from_document(&domain, &record.document)
            .map_err(|_| RecordError("bundle"))?;
        bundles.insert(Arc::clone(trust.bundle()));
        if domain == state.trust_domain {
            state.cluster_authorities = Some(Arc::new(trust));
        }
    }
    Ok(())
}

impl SvidRecord {
    fn of(svid: &CachedSvid) -> Self {
        Self {
            entry_id: svid.entry_id.to_string(),
            spiffe_id: svid.issued_for.spiffe_id.to_string(),
            dns_names: svid.issued_for.dns_names.clone(),
            x509_svid_ttl_seconds: seconds(svid.issued_for.x509_svid_ttl),
            key_type: svid.issued_for.key_type.as_field().to_owned(),
            subject: svid.issued_for.subject.to_string(),
            chain: svid.chain.clone(),
            key: svid.key.expose().to_vec(),
            serial: svid.serial.clone(),
            authority_id: svid.authority_id.clone(),
            not_before_ms: svid.validity.not_before.unix_millis(),
            not_after_ms: svid.validity.not_after.unix_millis(),
            received_at_ms: svid.received_at.unix_millis(),
            renew_at_ms: svid.renew_at.unix_millis(),
            jitter_seed: svid.jitter_seed,
            anchor_id: if svid.anchor_id == svid.authority_id {
                String::new()
            } else {
                svid.anchor_id.clone()
            },
        }
    }

    fn read(self) -> Result<CachedSvid, RecordError> {
        if self.chain.is_empty() {
            return Err(RecordError("chain"));
        }
        let spiffe_id = SpiffeId::parse(&self.spiffe_id).map_err(|_| RecordError("spiffe id"))?;
        let anchor_id = match self.anchor_id {
            same if same.is_empty() => self.authority_id.clone(),
            other => other,
        };
        Ok(CachedSvid {
            entry_id: EntryId::parse(self.entry_id).map_err(|_| RecordError("entry id"))?,
            issued_for: CertificateInputs {
                spiffe_id,
                dns_names: self.dns_names,
                key_type: KeyType::from_field(&self.key_type)
                    .map_err(|_| RecordError("key type"))?,
                subject: self.subject.parse().map_err(|_| RecordError("subject"))?,
                x509_svid_ttl: duration(self.x509_svid_ttl_seconds),
            },
            chain: self.chain,
            key: SecretBytes::new(self.key),
            serial: self.serial,
            authority_id: self.authority_id,
            anchor_id,
            validity: Validity {
                not_before: Timestamp::from_unix_millis(self.not_before_ms),
                not_after: Timestamp::from_unix_millis(self.not_after_ms),
            },
            received_at: Timestamp::from_unix_millis(self.received_at_ms),
            renew_at: Timestamp::from_unix_millis(self.renew_at_ms),
            jitter_seed: self.jitter_seed,
        })
    }
}

impl StateMetadataRecord {
    fn of(state: &AgentState) -> Self {
        let position = state.position.unwrap_or_default();
        Self {
            epoch: position.epoch,
            index: position.index,
            history_fingerprint: state.history_fingerprint,
            last_update_ms: state.last_update_at.map_or(0, Timestamp::unix_millis),
            bundle_sequence: state.bundle_sequence,
            tainted_authorities: state
                .tainted_authorities
                .iter()
                .map(|(id, at)| (id.clone(), at.unix_millis()))
                .collect(),
            x509_svid_ttl_seconds: seconds(state.defaults.x509_svid_ttl),
            jwt_svid_ttl_seconds: seconds(state.defaults.jwt_svid_ttl),
            hybrid: state.defaults.uses_hybrid_signatures,
            servers: state.defaults.servers.clone(),
            trust_domain_key_pin: state.defaults.trust_domain_key_pin.clone(),
            are_entries_classified: !state.has_unclassified_entries,
            has_key_types: true,
            has_claims: true,
            jwt_issuer: state.defaults.jwt_issuer.clone(),
            taint_spreads: state
                .taint_schedules
                .iter()
                .map(|(id, one)| (id.clone(), one.spread.as_secs()))
                .collect(),
        }
    }

    fn apply(self, state: &mut AgentState) {
        let known = self.last_update_ms != 0;
        state.position = known.then_some(ServerPosition {
            epoch: self.epoch,
            index: self.index,
        });
        state.last_update_at = known.then(|| Timestamp::from_unix_millis(self.last_update_ms));
        state.history_fingerprint = self.history_fingerprint;
        state.bundle_sequence = self.bundle_sequence;
        state.has_unclassified_entries =
            !self.are_entries_classified || !self.has_key_types || !self.has_claims;
        let tainted_authorities = self.tainted_authorities.into_iter();
        state.tainted_authorities = Arc::new(
            tainted_authorities
                .map(|(id, at)| (id, Timestamp::from_unix_millis(at)))
                .collect(),
        );
        let spreads = self.taint_spreads.into_iter();
        state.taint_schedules = Arc::new(
            spreads
                .map(|(id, seconds)| (id, TaintSchedule::spread_over(Duration::from_secs(seconds))))
                .collect(),
        );
        state.defaults = TrustDomainDefaults {
            x509_svid_ttl: duration(self.x509_svid_ttl_seconds),
            jwt_svid_ttl: duration(self.jwt_svid_ttl_seconds),
            uses_hybrid_signatures: self.hybrid,
            servers: self.servers,
            trust_domain_key_pin: self.trust_domain_key_pin,
            jwt_issuer: self.jwt_issuer,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at_second, cached_svid, entry, put_svid, state, test_trust_domain};

    fn replay(frames: &[CacheFrame]) -> AgentState {
        let mut state = AgentState::new(test_trust_domain());
        for frame in frames {
            CacheFrame::replay(&frame.encode_to_vec(), &mut state, at_second(300)).unwrap();
        }
        state
    }

    #[test]
    fn release_0_4_finds_no_svid_for_an_ml_dsa_entry() {
        let mut app = entry("app", "/app", &["unix:uid:1"]);
        let mut before = state(vec![app.clone()]);
        put_svid(&mut before, cached_svid(&app, 100, 500, 900));
        let mut after = before.clone();
        app.key_type = KeyType::MlDsa65;
        after.put_entry(app.clone(), None, at_second(200));
        put_svid(&mut after, cached_svid(&app, 200, 500, 900));
        let mut frames = Vec::from_iter(CacheFrame::snapshot(&replay(&[]), &before));
        frames.extend(CacheFrame::diff(&before, &after));
        assert_eq!(
            replay(&frames).svids.get(&app.id).unwrap().serial,
            "app-200"
        );
        frames[1].post_quantum_svids.clear();
        assert!(replay(&frames).svids.is_empty());
    }

    #[test]
    fn subjects_survive_a_restart_and_a_file_from_release_0_5_requires_a_full_update() {
        let mut app = entry("app", "/app", &["unix:uid:1"]);
        app.subject = "O=Example".parse().unwrap();
        let mut before = state(vec![app.clone()]);
        put_svid(&mut before, cached_svid(&app, 100, 500, 900));
        before.has_unclassified_entries = false;
        let mut frames = Vec::from_iter(CacheFrame::snapshot(&replay(&[]), &before));
        let after = replay(&frames);
        assert_eq!(
            after.svids.get(&app.id).unwrap().issued_for.subject,
            app.subject
        );
        assert!(!after.has_unclassified_entries);
        for general in frames.iter_mut().filter_map(|frame| frame.general.as_mut()) {
            general.has_claims = false;
        }
        assert!(replay(&frames).has_unclassified_entries);
    }

    #[test]
    fn a_file_from_release_0_4_requires_a_full_update() {
        let mut frames = Vec::from_iter(CacheFrame::snapshot(&replay(&[]), &state(Vec::new())));
        assert!(!replay(&frames).has_unclassified_entries);
        frames[0].general.as_mut().unwrap().has_key_types = false;
        assert!(replay(&frames).has_unclassified_entries);
    }
}
