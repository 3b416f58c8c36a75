//! Small builders for this crate's own tests.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::{collections::BTreeSet, path::Path, sync::Arc};

use mintmark_identity::{
    bundle::Bundle,
    clock::Timestamp,
    entry::{EntryId, FixedClaims, FixedSubject, KeyType, RegistrationEntry},
    secret::SecretBytes,
    selector::Selector,
    spiffe_id::SpiffeId,
    trust_domain::TrustDomain,
    validity::Validity,
};
use mintmark_runtime::{
    disk::{Disk as _, MODE_DIRECTORY, MODE_PUBLIC},
    testing::MemoryHost,
};

use crate::{
    cache::state::{
        AgentState, BundleChange, CachedSvid, CertificateInputs, ServerPosition, ServerUpdate,
    },
    workload::attestor::AttestedProcess,
};

/// The trust domain of all tests here.
pub fn test_trust_domain() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

/// An entry with a path below the trust domain and these selectors.
pub fn entry(id: &str, path: &str, selectors: &[&str]) -> RegistrationEntry {
    RegistrationEntry {
        id: EntryId::parse(id).unwrap(),
        revision: 0,
        spiffe_id: SpiffeId::from_path(&test_trust_domain(), path).unwrap(),
        parent_id: SpiffeId::from_path(&test_trust_domain(), "/spire/agent/join_token/t").unwrap(),
        selectors: selectors
            .iter()
            .map(|text| Selector::parse(text).unwrap())
            .collect(),
        x509_svid_ttl: None,
        jwt_svid_ttl: None,
        federates_with: BTreeSet::new(),
        admin: false,
        downstream: false,
        expires_at: None,
        dns_names: Vec::new(),
        store_svid: false,
        hint: String::new(),
        created_at: Timestamp::from_unix_secs(50),
        disable_x509_svid_prefetch: false,
        jwt_svid_include_jti: false,
        key_type: KeyType::default(),
        require_post_quantum: false,
        owner: String::new(),
        jwt_claims: FixedClaims::default(),
        subject: FixedSubject::default(),
    }
}

/// Seconds since 1970.
pub fn at_second(seconds: i64) -> Timestamp {
    Timestamp::from_unix_secs(seconds)
}

/// An SVID for an entry that is valid for these seconds and due for renewal then.
pub fn cached_svid(entry: &RegistrationEntry, from: i64, renew: i64, to: i64) -> CachedSvid {
    CachedSvid {
        entry_id: entry.id.clone(),
        issued_for: CertificateInputs::from_entry(entry),
        chain: vec![vec![0x30, 1, 2]],
        key: SecretBytes::new(vec![7; 40]),
        serial: format!("{}-{from}", entry.id),
        authority_id: "authority".to_owned(),
        anchor_id: "authority".to_owned(),
        validity: Validity {
            not_before: at_second(from),
            not_after: at_second(to),
        },
        received_at: at_second(from),
        renew_at: at_second(renew),
        jitter_seed: u64::MAX / 2,
    }
}

/// A first update with these entries and an empty own bundle.
pub fn first_update(entries: Vec<RegistrationEntry>) -> ServerUpdate {
    ServerUpdate {
        position: ServerPosition { epoch: 1, index: 1 },
        complete: true,
        entries,
        bundles: vec![BundleChange {
            bundle: Arc::new(Bundle::empty(test_trust_domain())),
            sequence: 1,
        }],
        ..ServerUpdate::default()
    }
}

/// The state after that update, at second 100.
pub fn state(entries: Vec<RegistrationEntry>) -> AgentState {
    let mut state = AgentState::new(test_trust_domain());
    state.apply(first_update(entries), at_second(100)).unwrap();
    state
}

/// Puts an SVID into a state for the present arrival of its entry.
pub fn put_svid(state: &mut AgentState, svid: CachedSvid) {
    let arrival_number = state.entries.get(&svid.entry_id).unwrap().arrival_number;
    assert!(state.put_svid(Arc::new(svid), arrival_number));
}

/// Writes the control groups of a process, of the agent itself without a pid, into a machine's `/proc`.
pub fn put_groups(machine: &MemoryHost, pid: Option<u32>, groups: &str) {
    let folder = format!("/proc/{}", pid.unwrap_or_else(std::process::id));
    let (folder, disk) = (Path::new(&folder), &machine.disk);
    disk.create_dir_all(folder, MODE_DIRECTORY).unwrap();
    disk.write_atomic(&folder.join("cgroup"), groups.as_bytes(), MODE_PUBLIC)
        .unwrap();
}

/// Returns the attested selectors as strings.
pub fn selector_texts(process: &AttestedProcess) -> Vec<String> {
    process.selectors.iter().map(ToString::to_string).collect()
}
