//! Performs a dry run of a plan, in which a server applies the changes to a copy of its state.

use mintmark_cli_common::planned_change::{at_stage, command, put_bundle, put_federation};
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::cluster::v1::OtherChange;
use mintmark_proto::mintmark::cluster::v1::other_change::{Change as Tried, Stage};
use mintmark_proto::mintmark::raft::v1::{self as raft, command::Body};

use super::execute::{Progress, is_batch};
use super::plan::{Action, Change, Kind, Status, Target, Verb};
use super::triage::{Verdict, triage};
use crate::command::entry::dry_run;
use crate::command::entry::parents::AgentsByParent;
use crate::command::entry::warnings::{Outlook, print_warnings_with};

/// Marks the changes that would fail or be skipped in `execute`, and prints the warnings it would produce.
pub async fn rehearse(changes: &mut [Change], target: &Target<'_>) -> Result<(), Failure> {
    Box::pin(reject_separately(changes, target)).await;
    let federations = |verb| {
        let is_wanted = |one: &&Change| (one.kind, one.verb) == (Kind::Federations, verb);
        Vec::from_iter(changes.iter().filter(is_wanted).map(|one| one.name.clone()))
    };
    let (added_federations, removed_federations) =
        (federations(Verb::Create), federations(Verb::Delete));
    skip_blocked(changes, &[]);
    // A skipped change must not affect the results of the later ones.
    let (refusals, agents) = loop {
        let (refusals, agents) = Box::pin(check(changes, target)).await?;
        if !skip_blocked(changes, &refusals) {
            break (refusals, agents);
        }
    };
    for (change, refusal) in changes.iter_mut().zip(refusals) {
        if change.status == Status::Planned
            && let Some(failure) = refusal.or_else(|| change.failure.take())
        {
            change.fail(failure);
        }
    }
    let outlook = Outlook {
        added_federations,
        removed_federations,
        agents,
    };
    print_warnings_with(&super::stored_entries(changes), &outlook, target.context).await;
    Ok(())
}

/// Skips the planned changes that depend on one that would not be applied. Returns true if there were any.
fn skip_blocked(changes: &mut [Change], refusals: &[Option<Failure>]) -> bool {
    let (mut progress, mut has_skipped) = (Progress::default(), false);
    for (place, change) in changes.iter_mut().enumerate() {
        if change.status == Status::Planned && !progress.admit(change) {
            change.failure = None;
            has_skipped = true;
        }
        let is_refused =
            change.failure.is_some() || refusals.get(place).is_some_and(Option::is_some);
        if is_refused || change.status != Status::Planned {
            progress.record(std::slice::from_ref(change), |_| true);
        }
    }
    has_skipped
}

/// Sends the planned changes to a server, and returns its error, if any, for each of `changes`.
async fn check(
    changes: &[Change],
    target: &Target<'_>,
) -> Result<(Vec<Option<Failure>>, AgentsByParent), Failure> {
    let (mut created, mut updated, mut deleted) = (Vec::new(), Vec::new(), Vec::new());
    let (mut entry_places, mut others) = (Vec::new(), Vec::new());
    let planned = changes.iter().enumerate();
    for (place, change) in
        planned.filter(|(_, one)| one.status == Status::Planned && one.failure.is_none())
    {
        match &change.action {
            Action::CreateEntry(entry, _) => created.push((**entry).clone()),
            Action::UpdateEntry(entry, revision) => updated.push(((**entry).clone(), *revision)),
            Action::DeleteEntry(_) => deleted.push(change.id.clone()),
            _ => others.extend(other_change(change).map(|other| (place, other))),
        }
        entry_places.extend((change.kind == Kind::Entries).then_some(place));
    }
    let (other_places, others): (Vec<_>, Vec<_>) = others.into_iter().unzip();
    let checked = dry_run::check_all(&created, &updated, &deleted, &others, target.context).await?;
    let mut refusals = Vec::from_iter(changes.iter().map(|_| None));
    // The plan lists entries in the same order: creations, then updates, then deletions.
    let of_others = other_places
        .into_iter()
        .zip(checked.other_refusals)
        .map(|(place, status)| {
            let operation = changes
                .get(place)
                .map(Change::operation)
                .unwrap_or_default();
            (
                place,
                status.map(|status| Failure::from_status(&operation, &status)),
            )
        });
    for (place, refusal) in entry_places
        .into_iter()
        .zip(checked.refusals)
        .chain(of_others)
    {
        if let Some(slot) = refusals.get_mut(place) {
            *slot = refusal;
        }
    }
    Ok((refusals, checked.agents))
}

/// Sets `failure` for the entries that would fail the dry run of all others. `execute` sends them separately too.
async fn reject_separately(changes: &mut [Change], target: &Target<'_>) {
    let earlier = changes
        .iter()
        .filter(|one| one.status == Status::Planned)
        .filter_map(other_change);
    let earlier = Vec::from_iter(earlier.filter(|one| one.stage() == Stage::First));
    for batch in changes.chunk_by_mut(is_batch) {
        let mut batch = Vec::from_iter(batch);
        batch.retain(|one| {
            one.kind == Kind::Entries && !one.is_deletion() && one.status == Status::Planned
        });
        let verdicts = triage(&batch, &earlier, target).await;
        for (change, verdict) in batch.into_iter().zip(verdicts) {
            if let Verdict::Refused(failure) = verdict {
                change.failure = Some(failure);
            }
        }
    }
}

fn other_change(change: &Change) -> Option<OtherChange> {
    let name = change.name.clone();
    let access = |secret: &str, entry: &str, allow| {
        command(Body::ChangeSecretAccess(raft::ChangeSecretAccess {
            name: secret.to_owned(),
            entry_id: entry.to_owned(),
            allow,
        }))
    };
    let tried = match &change.action {
        Action::Settings(request) => Tried::Settings((**request).clone()),
        Action::PutIssuer(request) => command(Body::PutTokenIssuer(raft::PutTokenIssuer {
            issuer: request.issuer.clone(),
            replace: request.replace,
        })),
        Action::CreateFederation(new) => put_federation(new, true)?,
        Action::UpdateFederation(new) => put_federation(new, false)?,
        Action::PutBundle(bundle) => put_bundle(bundle)?,
        Action::PutGrant(grant) => command(Body::PutGrant(raft::PutGrant {
            grant: Some((&**grant).into()),
        })),
        Action::Allow {
            secret,
            entry_id,
            spiffe_id,
        } if entry_id.is_empty() => access(secret, spiffe_id, true),
        Action::Allow {
            secret, entry_id, ..
        } => access(secret, entry_id, true),
        Action::Withdraw { secret, entry_id } => access(secret, entry_id, false),
        Action::Policy(text) => command(Body::ChangePolicy(raft::ChangePolicy {
            text: text.clone(),
        })),
        Action::EndGrant(id) => command(Body::EndGrant(raft::EndGrant { id: id.to_string() })),
        Action::RemoveIssuer => command(Body::RemoveTokenIssuer(raft::RemoveTokenIssuer { name })),
        Action::RemoveFederation => command(Body::RemoveFederation(raft::RemoveFederation {
            trust_domain: name,
            ..raft::RemoveFederation::default()
        })),
        Action::CreateEntry(..)
        | Action::UpdateEntry(..)
        | Action::DeleteEntry(_)
        | Action::None => return None,
    };
    let stage = match (change.kind < Kind::Entries, change.is_deletion()) {
        (true, false) => Stage::First,
        (_, true) if change.kind == Kind::Secrets => Stage::First,
        (true, true) => Stage::Last,
        (false, _) => Stage::AfterUpdates,
    };
    Some(at_stage(stage, tried))
}
