//! The `entries` section. Entries are compared using the same rules as `entry apply`.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::convert::entry::{entry_from_spire, entry_to_spire};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use tonic::transport::Channel;

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Plan, Target, Verb, fingerprint, lockout};
use crate::command::entry::apply::{check_changes, describe_kept};
use crate::command::entry::changes::{DesiredEntry, EntryChanges, check_no_duplicates};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::{requests, safeguards};

/// The entries that will exist once the plan has been applied.
#[derive(Default)]
pub struct PlannedEntries {
    /// Entry IDs by SPIFFE ID. An ID is empty if the server has not generated it yet.
    pub ids: BTreeMap<String, Vec<String>>,
    /// SPIFFE IDs by entry ID, including those of entries to be deleted.
    pub spiffe_ids: BTreeMap<String, String>,
    /// The SPIFFE IDs of the unexpired entries in the files.
    pub declared: BTreeSet<String>,
}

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

pub async fn plan(
    declared: Declared<EntryDocument>,
    has_secrets: bool,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<PlannedEntries, Failure> {
    let (ownership, context) = (&target.ownership, target.context);
    let owns_all = ownership.owns_all(Kind::Entries);
    if declared.is_empty() && !has_secrets && !ownership.is_named && !owns_all {
        return Ok(PlannedEntries::default());
    }
    let desired = parse(declared, target)?;
    let live = desired.iter().map(|one| &one.entry);
    let live = live.filter(|one| !one.expires_at.has_passed(context.now()));
    let mut after = PlannedEntries {
        declared: live.map(|one| one.spiffe_id.clone()).collect(),
        ..PlannedEntries::default()
    };
    let existing = fetch(target.channel.clone()).await?;
    after.spiffe_ids = existing
        .iter()
        .map(|one| (one.id.clone(), one.spiffe_id.clone()))
        .collect();
    let is_callers = |entry: &EntryDocument| entry.admin && entry.spiffe_id == target.caller.caller;
    let own_admin_entries = existing.iter().filter(|one| is_callers(one));
    let mut admin_ids: BTreeSet<String> = own_admin_entries.map(|one| one.id.clone()).collect();
    let was_admin = !admin_ids.is_empty();
    let prefix = ownership.origin.entry_id_prefix();
    let is_owned = |entry: &EntryDocument| {
        (owns_all && !is_from_kubernetes(entry))
            || (ownership.is_named && entry.id.starts_with(&prefix))
    };
    let changes = EntryChanges::pruning_where(desired, existing, is_owned, context.now());
    check_changes(&changes, context)?;
    let stale = changes.update.iter().find(|one| one.is_stale());
    plan.refuse(stale.map(safeguards::stale));
    let deleted = changes.delete.iter().filter(|_| plan.prunes);
    let deleted: BTreeSet<&String> = deleted.map(|one| &one.id).collect();
    admin_ids.retain(|id| !deleted.contains(id));
    for one in &changes.update {
        after
            .spiffe_ids
            .insert(one.entry.id.clone(), one.entry.spiffe_id.clone());
        if !is_callers(&one.entry) {
            admin_ids.remove(&one.entry.id);
        }
    }
    if was_admin && admin_ids.is_empty() && !changes.create.iter().any(|one| is_callers(&one.entry))
    {
        plan.refuse(Some(lockout(format!(
            "no admin entry would remain for {}",
            target.caller.caller
        ))));
    }
    let kept = after
        .spiffe_ids
        .iter()
        .filter(|(id, _)| !deleted.contains(id));
    let created = changes
        .create
        .iter()
        .map(|one| (&one.entry.id, &one.entry.spiffe_id));
    for (id, spiffe_id) in kept.chain(created) {
        after
            .ids
            .entry(spiffe_id.clone())
            .or_default()
            .push(id.clone());
    }
    let named = changes
        .create
        .iter()
        .map(|one| &one.entry)
        .filter(|one| !one.id.is_empty());
    after
        .spiffe_ids
        .extend(named.map(|one| (one.id.clone(), one.spiffe_id.clone())));
    if let Some(warning) = describe_kept(&changes.kept) {
        print_note(&warning);
    }
    add_changes(changes, plan);
    Ok(after)
}

fn parse(
    declared: Declared<EntryDocument>,
    target: &Target<'_>,
) -> Result<Vec<DesiredEntry>, Failure> {
    let mut desired = Vec::new();
    for (file, entry) in declared {
        let mut one = DesiredEntry::new(&entry, &file, target.ownership.origin)?;
        let wrong = |why| invalid(&file, format!("entry {}: {why}", entry.spiffe_id));
        one.entry = normalize(&one.entry, target).map_err(wrong)?;
        desired.push(one);
    }
    check_no_duplicates(&desired)?;
    Ok(desired)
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

fn add_changes(changes: EntryChanges, plan: &mut Plan) {
    let change = |verb, entry: &EntryDocument, action| {
        let issuer = entry.parent_id.split_once("/spire/issuer/");
        let issuer = issuer.map(|(_, name)| (Kind::Issuers, name.to_owned()));
        let domains = entry
            .federates_with
            .iter()
            .map(|one| (Kind::Federations, one.clone()));
        Change {
            id: entry.id.clone(),
            fingerprint: fingerprint(Kind::Entries, &entry.values()),
            needs: domains.chain(issuer).collect(),
            ..Change::new(Kind::Entries, verb, &entry.spiffe_id, action)
        }
    };
    plan.unchanged += changes.unchanged;
    for DesiredEntry { entry, .. } in &changes.create {
        let action = Action::CreateEntry(Box::new(entry.clone()));
        plan.changes.push(change(Verb::Create, entry, action));
    }
    for one in changes.update {
        let action = Action::UpdateEntry(Box::new(one.entry.clone()), one.expected_revision);
        plan.changes.push(Change {
            fields: one.fields,
            ..change(Verb::Update, &one.entry, action)
        });
    }
    let deletions = changes.delete.into_iter().map(|one| Change {
        id: one.id,
        ..Change::new(
            Kind::Entries,
            Verb::Delete,
            one.spiffe_id,
            Action::DeleteEntry,
        )
    });
    plan.prune(Kind::Entries, deletions.collect(), changes.prunable_count);
}
