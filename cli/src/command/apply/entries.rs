//! The `entries` section.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mintmark_cli_common::join_token::is_join_token_alias;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::convert::entry::{entry_from_spire, entry_to_spire};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use tonic::transport::Channel;

use super::invalid;
use super::matching::{DeclaredEntry, check_no_duplicates, matched_ids, reaches_no_further};
use super::ownership::{Claim, Owner, Source};
use super::plan::{
    Action, Change, Concern, Kind, Plan, Target, Verb, concern_about, fingerprint, lockout,
};
use crate::command::entry::changes::{differences, key};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::{advice, requests, safeguards};

pub fn client(channel: Channel) -> EntryClient<Channel> {
    EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub async fn fetch(channel: Channel) -> Result<Vec<EntryDocument>, Failure> {
    requests::list(
        &mut client(channel),
        Filter::default(),
        Consistency::Linearizable,
    )
    .await
}

/// Returns true if a Kubernetes custom resource manages the entry.
pub fn is_from_kubernetes(entry: &EntryDocument) -> bool {
    entry.id.starts_with("k8s.")
}

pub fn owner(entry: &EntryDocument) -> Owner<'_> {
    let origin = entry
        .id
        .strip_prefix("file-")
        .and_then(|rest| rest.split_once('-'));
    match origin {
        _ if is_from_kubernetes(entry) => Owner::Named("a Kubernetes resource"),
        _ if !entry.owner.is_empty() => Owner::Named(&entry.owner),
        Some((hash, _)) if hash.len() == 8 && hex::decode(hash).is_ok() => Owner::Origin(hash),
        _ => Owner::Unknown(""),
    }
}

pub fn parse<'a>(
    written: Vec<(Arc<Source>, EntryDocument)>,
    target: &Target<'_>,
) -> Result<Vec<DeclaredEntry<'a>>, Failure> {
    let mut declared = Vec::new();
    for (source, written) in written {
        let wire = written.to_wire().map_err(|e| e.in_file(&source.file))?;
        let mut entry = match normalize(&written, target) {
            Ok(entry) => entry,
            // `entry apply` lets the server reject this entry, and applies the others.
            Err(_) if target.is_entries_only => EntryDocument::from_wire(&wire),
            Err(why) => {
                return Err(invalid(
                    &source.file,
                    format!("entry {}: {why}", written.spiffe_id),
                ));
            }
        };
        entry.revision = written.revision;
        let has_expired = entry.expires_at.has_passed(target.context.now());
        declared.push(DeclaredEntry {
            source,
            entry,
            has_expired,
            existing: None,
            candidates: Vec::new(),
        });
    }
    check_no_duplicates(&declared)?;
    Ok(declared)
}

/// Validates an entry with the server-side parser, and normalizes it to the form that a server would return.
fn normalize(entry: &EntryDocument, target: &Target<'_>) -> Result<EntryDocument, String> {
    let mut wire = entry.to_wire().map_err(|e| e.message().to_owned())?;
    if wire.id.is_empty() {
        "new".clone_into(&mut wire.id);
    }
    let parsed = entry_from_spire(&wire).map_err(|error| error.full_message())?;
    let domain = &target.trust_domain;
    let is_foreign = |id: &&SpiffeId| !id.is_member_of(domain);
    if let Some(id) = [&parsed.spiffe_id, &parsed.parent_id]
        .into_iter()
        .find(is_foreign)
    {
        return Err(format!(
            "{id} is not in the cluster's trust domain, {domain}"
        ));
    }
    Ok(EntryDocument {
        id: entry.id.clone(),
        ..EntryDocument::from_wire(&entry_to_spire(&parsed, None))
    })
}

pub fn plan(
    declared: &[DeclaredEntry<'_>],
    existing: &[EntryDocument],
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let mut recreated = 0;
    for one in declared {
        let change = match one.existing {
            Some(old) => update(one, old, target, plan),
            None => create(one, target),
        };
        let Some(mut change) = change else {
            continue;
        };
        if let Err(failure) = advice::check_usable(&one.entry, target.context.now()) {
            let failure = failure.in_file(&one.source.file);
            // Time makes an entry expire, which does not make the files invalid.
            if !one.has_expired {
                return Err(failure);
            }
            change.fail(failure);
        }
        recreated += usize::from(one.existing.is_none() && one.entry.revision > 0);
        plan.changes.push(change);
    }
    if recreated > 0 {
        print_note(&format!(
            "warning: entries that have a `revision` but do not exist in the cluster ({recreated}) are recreated, even \
             if they were deleted"
        ));
    }
    plan_undeclared(&matched_ids(declared), existing, target, plan);
    prevent_lockout(existing, target, plan);
    order_takeovers(existing, &mut plan.changes);
    Ok(())
}

fn put(one: &DeclaredEntry<'_>, verb: Verb, action: Action) -> Change {
    let entry = &one.entry;
    // An update waits only for what it adds, so that a pending issuer or federation does not delay a restriction.
    let has_new_parent = one
        .existing
        .is_none_or(|old| old.parent_id != entry.parent_id);
    let issuer = entry
        .parent_id
        .split_once("/spire/issuer/")
        .filter(|_| has_new_parent);
    let issuer = issuer.map(|(_, name)| (Kind::Issuers, name.to_owned()));
    let is_added = |name: &&String| {
        one.existing
            .is_none_or(|old| !old.federates_with.contains(name))
    };
    let domains = entry.federates_with.iter().filter(is_added);
    let domains = domains.map(|name| (Kind::Federations, name.clone()));
    let mut change = Change::new(Kind::Entries, verb, &entry.spiffe_id, action);
    change.id = change.entry().map(|one| one.id.clone()).unwrap_or_default();
    change.key = one.key();
    change.fingerprint = fingerprint(Kind::Entries, &entry.values());
    change.needs = domains.chain(issuer).collect();
    change
}

fn create(one: &DeclaredEntry<'_>, target: &Target<'_>) -> Option<Change> {
    let name = &one.entry.spiffe_id;
    if one.has_expired {
        print_note(&format!(
            "the entry for {name} has expired, so it is skipped"
        ));
        return None;
    }
    // Its new owner may have revoked it.
    if one.source.moved_to.is_some() && one.candidates.is_empty() {
        return None;
    }
    let mut entry = Box::new(one.entry.clone());
    entry.owner = target.ownership.name.clone().unwrap_or_default();
    // A scoped role cannot choose IDs, but its dumps contain them.
    if target.is_scoped() {
        entry.id.clear();
    }
    let action = Action::CreateEntry(entry, target.ownership.origin(&one.source));
    let mut change = put(one, Verb::Create, action);
    if let Some(failure) = one.ambiguity() {
        change.verb = Verb::Update;
        change.fail(failure);
    }
    Some(change)
}

fn update(
    one: &DeclaredEntry<'_>,
    old: &EntryDocument,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Option<Change> {
    let ownership = &target.ownership;
    let claim = ownership.claim(Kind::Entries, owner(old), &one.source);
    if let Some(concern) = concern_about(Kind::Entries, claim, &one.source, ownership) {
        plan.report(concern, Kind::Entries, &old.spiffe_id, &old.id);
    }
    let mut fields = differences(old, &one.entry);
    let mut entry = Box::new(one.entry.clone());
    entry.id.clone_from(&old.id);
    if let (Claim::Own | Claim::Take, Some(name)) = (claim, &ownership.name) {
        entry.owner.clone_from(name);
        let is_taken = claim == Claim::Take;
        fields.extend(is_taken.then(|| ("owner", old.owner.clone(), name.clone())));
    }
    // Files without an owner, such as a dump, claim nothing by listing an entry.
    let is_contested = claim == Claim::Refused && ownership.name.is_some();
    if claim == Claim::Released || (fields.is_empty() && !is_contested) {
        plan.unchanged += 1;
        return None;
    }
    // The revision protects against a concurrent move, or reassignment to another workload.
    let mut change = put(one, Verb::Update, Action::UpdateEntry(entry, old.revision));
    change.fields = fields;
    if !reaches_no_further(old, &one.entry) {
        change.needs.push((Kind::Secrets, old.id.clone()));
    }
    if claim == Claim::Refused {
        change.fail(owner(old).conflict(&format!("the entry for {}", old.spiffe_id)));
    } else if (1..old.revision).contains(&one.entry.revision) {
        plan.refuse(Some(safeguards::stale(old, one.entry.revision)));
    }
    Some(change)
}

/// Prunes or reports the entries that are not in the files.
fn plan_undeclared(
    matched: &BTreeSet<&str>,
    existing: &[EntryDocument],
    target: &Target<'_>,
    plan: &mut Plan,
) {
    let ownership = &target.ownership;
    let (mut deletions, mut owned, reassigned) = (Vec::new(), 0, reassigned(plan));
    for old in existing.iter().filter(|one| !is_join_token_alias(&one.id)) {
        let is_eligible = !is_from_kubernetes(old)
            && old.id != DEVELOPMENT_USER_ENTRY_ID
            && ownership.prune_scope.as_ref().is_none_or(|scope| {
                SpiffeId::parse(&old.spiffe_id).is_ok_and(|id| scope.contains_id(&id))
            });
        let is_prunable =
            is_eligible && (ownership.owns(owner(old)) || ownership.owns_all(Kind::Entries));
        let is_foreign = ownership.is_foreign(Kind::Entries, owner(old));
        owned += usize::from(is_prunable && !is_foreign);
        if matched.contains(&*old.id) {
            continue;
        }
        let name = &old.spiffe_id;
        if is_prunable && !is_foreign {
            let action = Action::DeleteEntry(Box::new(old.clone()));
            deletions.push(Change {
                id: old.id.clone(),
                key: old.id.clone(),
                ..Change::new(Kind::Entries, Verb::Delete, name, action)
            });
        } else if is_prunable || (is_eligible && ownership.may_have_declared(owner(old))) {
            plan.report(Concern::Undeclared, Kind::Entries, name, &old.id);
        }
        let is_deleted = is_prunable && !is_foreign && plan.prunes;
        // The same service on other nodes is not reported, unless a file may have specified the wrong node.
        if !is_deleted
            && reassigned.contains(name)
            && (ownership.is_source_of(owner(old))
                || traits(old).iter().any(|one| reassigned.contains(one)))
        {
            plan.kept.push(old.clone());
        }
    }
    // Developers can create entries that last a day, and must not be able to stop a run by exceeding the default limit.
    if plan.prunes && plan.prune_max.is_none() {
        let tomorrow = target
            .context
            .now()
            .saturating_add(Duration::from_hours(24));
        let is_temporary = |one: &mut Change| {
            one.entry()
                .is_some_and(|old| old.expires_at.has_passed(tomorrow))
        };
        plan.changes.extend(deletions.extract_if(.., is_temporary));
    }
    plan.prune(Kind::Entries, deletions, owned);
}

/// Returns an entry's SPIFFE ID combined with its parent, and with its selectors.
fn traits(entry: &EntryDocument) -> [String; 2] {
    let (id, parent, selectors) = key(entry);
    [format!("{id} {parent}"), format!("{id} {selectors:?}")]
}

/// Returns the SPIFFE IDs and [`traits`] of the changes that affect which workloads receive an identity.
fn reassigned(plan: &Plan) -> BTreeSet<String> {
    let decides =
        |field: &(&str, String, String)| ["spiffe_id", "parent_id", "selectors"].contains(&field.0);
    let moves = |one: &&Change| one.verb == Verb::Create || one.fields.iter().any(decides);
    let mut all = BTreeSet::new();
    for entry in plan.changes.iter().filter(moves).filter_map(Change::entry) {
        all.insert(entry.spiffe_id.clone());
        all.extend(traits(entry));
    }
    all
}

/// No two entries may have the same [`key`], so a change needs the update or deletion that frees its new one.
///
/// A dependency that would close a cycle, as in a swap, is left out, and the server rejects that change.
fn order_takeovers(existing: &[EntryDocument], changes: &mut [Change]) {
    let by_id = BTreeMap::from_iter(existing.iter().map(|one| (&*one.id, one)));
    let (mut holders, mut needs) = (BTreeMap::new(), BTreeMap::new());
    for change in changes.iter().filter(|one| one.kind == Kind::Entries) {
        holders.extend(
            by_id
                .get(&*change.id)
                .map(|old| (key(old), change.key.clone())),
        );
        let entries = change.needs.iter().filter(|need| need.0 == Kind::Entries);
        needs.insert(
            change.key.clone(),
            Vec::from_iter(entries.map(|need| need.1.clone())),
        );
    }
    let mut awaited = BTreeSet::new();
    for change in changes.iter_mut().filter(|one| !one.is_deletion()) {
        if let Some(holder) = change.entry().and_then(|new| holders.get(&key(new)))
            && !leads_to(holder, &change.key, &needs)
        {
            needs
                .entry(change.key.clone())
                .or_default()
                .push(holder.clone());
            change.needs.push((Kind::Entries, holder.clone()));
            awaited.insert(holder);
        }
    }
    for change in changes.iter_mut().filter(|one| one.kind == Kind::Entries) {
        change.makes_way = awaited.contains(&change.key);
    }
}

/// Returns true if `from` is `to`, or needs it directly or indirectly.
fn leads_to(from: &str, to: &str, needs: &BTreeMap<String, Vec<String>>) -> bool {
    let (mut open, mut seen) = (vec![from], BTreeSet::new());
    while let Some(next) = open.pop() {
        if seen.insert(next) {
            open.extend(needs.get(next).into_iter().flatten().map(String::as_str));
        }
    }
    seen.contains(to)
}

/// Ensures that the caller's last admin entry is removed only after a replacement has been stored.
fn prevent_lockout(existing: &[EntryDocument], target: &Target<'_>, plan: &mut Plan) {
    let caller = &target.caller.caller;
    let is_callers = |entry: &EntryDocument| entry.admin && entry.spiffe_id == *caller;
    let gives = |one: &Change| !one.is_deletion() && one.entry().is_some_and(is_callers);
    let own = Vec::from_iter(
        existing
            .iter()
            .filter(|one| is_callers(one))
            .map(|one| &one.id),
    );
    let takes = |one: &Change| one.kind == Kind::Entries && own.contains(&&one.id) && !gives(one);
    if own.is_empty() || plan.changes.iter().filter(|one| takes(one)).count() < own.len() {
        return;
    }
    let Some(key) = plan
        .changes
        .iter()
        .find(|one| gives(one))
        .map(|one| one.key.clone())
    else {
        let reason = format!("no admin entry would remain for {caller}");
        return plan.refuse(Some(lockout(reason)));
    };
    // All of them wait, because the caller may obtain its SVID through any of them.
    for change in plan.changes.iter_mut().filter(|one| takes(one)) {
        change.needs.push((Kind::Entries, key.clone()));
    }
}
