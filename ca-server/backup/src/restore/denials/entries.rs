//! Replays changes to registration entries.
//!
//! The entry is narrowed to the intersection of its old and new versions. It is deleted if it was moved, since the two
//! versions then do not overlap, or if the new version cannot be determined from the log.

use std::time::Duration;

use mintmark_identity::entry::{EntryId, FixedClaims, FixedSubject, KeyType, RegistrationEntry};
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, EntryChange, Leaf};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{DeleteEntries, UpdateEntries};
use mintmark_proto::mintmark::state::v1::Entry;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{DenialReplayStep, LostDenial, Remedy};
use mintmark_state::State;
use mintmark_state::changes::entry_after;

pub(super) fn changed_entry(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let id = EntryId::parse(&denial.subject).ok();
    let Some(old) = id.and_then(|id| state.entry(&id)) else {
        return DenialReplayStep::NothingToReplay;
    };
    let deletion = Body::DeleteEntries(DeleteEntries {
        ids: vec![denial.subject.clone()],
    });
    let recorded = denial.change.as_ref().and_then(|one| recorded(one, denial));
    let new = recorded.or_else(|| reconstruct(old, denial.entry.as_ref()?));
    // Until an agent joins, entries refer to it by a placeholder, and the restored state may predate the join.
    let new = new.map(|new| RegistrationEntry {
        parent_id: state.id_as_stored_in_entries(&new.parent_id),
        selectors: state.selectors_as_stored_in_entries(new.selectors.clone()),
        revision: old.revision,
        created_at: old.created_at,
        ..new
    });
    if new.as_ref() == Some(old) {
        return DenialReplayStep::NothingToReplay;
    }
    match new.and_then(|new| intersection(old, &new, state)) {
        None => DenialReplayStep::withdraw(Some(deletion)),
        Some(narrowed) if narrowed == *old => DenialReplayStep::LIST_ONLY,
        Some(narrowed) => {
            let versions = with_fallbacks(narrowed, old.key_type);
            let mut attempts: Vec<_> = versions.iter().map(narrowing).collect();
            attempts.push((Remedy::Withdrawn, deletion));
            DenialReplayStep::NeedsOperator(attempts)
        }
    }
}

/// Returns the versions of a narrowed entry to try, in order, before deleting it.
pub(super) fn with_fallbacks(
    narrowed: RegistrationEntry,
    old_key_type: KeyType,
) -> Vec<RegistrationEntry> {
    let mut versions = vec![narrowed.clone()];
    // The state may lack an authority for the new key type.
    if narrowed.key_type != old_key_type && !narrowed.require_post_quantum {
        versions.push(RegistrationEntry {
            key_type: old_key_type,
            ..narrowed
        });
    }
    // The approval of a remote confirmation does not cover claims or a subject.
    let plain: Vec<_> = versions
        .iter()
        .filter(|entry| entry.has_claims_or_subject())
        .map(|entry| RegistrationEntry {
            jwt_claims: FixedClaims::default(),
            subject: FixedSubject::default(),
            ..entry.clone()
        })
        .collect();
    [versions, plain].concat()
}

fn narrowing(entry: &RegistrationEntry) -> (Remedy, Body) {
    let updates = vec![Update {
        entry: Some(entry.into()),
        expected_revision: 0,
    }];
    (
        Remedy::Narrowed,
        Body::UpdateEntries(UpdateEntries { updates }),
    )
}

/// Reads the new version of the entry from a format 7 event.
fn recorded(change: &Change, denial: &LostDenial) -> Option<RegistrationEntry> {
    let leaf = Leaf {
        action: denial.action.clone(),
        subject: denial.subject.clone(),
        entry: denial.entry.clone(),
        change: Some(change.clone()),
        ..Leaf::default()
    };
    RegistrationEntry::try_from(&entry_after(&leaf)?).ok()
}

/// Earlier formats record only the parent, the selectors (since format 5) and a hash of the new version. If nothing
/// else changed apart from `admin` and `downstream`, there are only a few candidates, and the hash identifies the
/// correct one.
fn reconstruct(old: &RegistrationEntry, event: &EntryChange) -> Option<RegistrationEntry> {
    let logged = event.selectors.iter().filter_map(|one| one.parse().ok());
    let logged: Selectors = logged.collect();
    // The event contains only a hash of the parent ID if the ID is too long or the parent has not joined yet.
    let parent_id = SpiffeId::parse(&event.parent_id).unwrap_or_else(|_| old.parent_id.clone());
    let marks = [(false, false), (false, true), (true, false), (true, true)];
    let candidates = [&logged, &old.selectors].into_iter();
    let candidates = candidates.flat_map(|selectors| marks.map(|marks| (selectors, marks)));
    let mut candidates = candidates.map(|(selectors, (admin, downstream))| RegistrationEntry {
        revision: event.revision,
        parent_id: parent_id.clone(),
        selectors: selectors.clone(),
        admin,
        downstream,
        ..old.clone()
    });
    candidates.find(|one| {
        Sha256::digest(Entry::from(one).encode_to_vec()).as_slice() == event.entry_sha256
    })
}

/// Returns the intersection of the two versions of an entry, or `None` if they do not overlap.
fn intersection(
    old: &RegistrationEntry,
    new: &RegistrationEntry,
    state: &State,
) -> Option<RegistrationEntry> {
    if (&old.spiffe_id, &old.parent_id) != (&new.spiffe_id, &new.parent_id)
        || old.store_svid != new.store_svid
    {
        return None;
    }
    let ttls = state.ttl_policy()?;
    let shorter = |both: [Option<Duration>; 2], effective: &dyn Fn(_) -> Duration| {
        both.into_iter().min_by_key(|ttl| effective(*ttl)).flatten()
    };
    let names = old.dns_names.iter();
    let names = names.filter(|name| new.dns_names.contains(name));
    // No `..old`: a new field must be considered here.
    Some(RegistrationEntry {
        id: old.id.clone(),
        revision: old.revision,
        spiffe_id: old.spiffe_id.clone(),
        parent_id: old.parent_id.clone(),
        selectors: &old.selectors | &new.selectors,
        x509_svid_ttl: shorter([old.x509_svid_ttl, new.x509_svid_ttl], &|ttl| {
            ttls.x509_svid_ttl_for(ttl)
        }),
        jwt_svid_ttl: shorter([old.jwt_svid_ttl, new.jwt_svid_ttl], &|ttl| {
            ttls.jwt_svid_ttl_for(ttl)
        }),
        federates_with: &old.federates_with & &new.federates_with,
        admin: old.admin && new.admin,
        downstream: old.downstream && new.downstream,
        expires_at: old.expires_at.into_iter().chain(new.expires_at).min(),
        dns_names: names.cloned().collect(),
        store_svid: old.store_svid,
        hint: old.hint.clone(),
        created_at: old.created_at,
        disable_x509_svid_prefetch: old.disable_x509_svid_prefetch,
        jwt_svid_include_jti: old.jwt_svid_include_jti || new.jwt_svid_include_jti,
        // A key type grants no access, and peers depend on it. A restore keeps the post-quantum requirements of both
        // versions, so it must also keep the ML-DSA keys of both.
        key_type: if old.key_type.is_post_quantum() {
            old.key_type
        } else {
            new.key_type
        },
        require_post_quantum: old.require_post_quantum || new.require_post_quantum,
        // The former owner's files no longer declare a moved entry, and would prune it.
        owner: new.owner.clone(),
        jwt_claims: old.jwt_claims.intersection(&new.jwt_claims),
        // A part of a subject is another name, which may belong to another database user. The first DNS name is the
        // subject's common name.
        subject: if old.subject == new.subject && old.dns_names.first() == new.dns_names.first() {
            old.subject.clone()
        } else {
            FixedSubject::default()
        },
    })
}
