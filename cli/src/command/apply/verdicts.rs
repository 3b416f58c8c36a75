//! Obtains a verdict for each change from a server, which applies the changes to a copy of its state.

use mintmark_cli_common::planned_change::{at_stage, command, put_bundle, put_federation};
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::cluster::v1::check_entries_request::Step;
use mintmark_proto::mintmark::cluster::v1::other_change::{Change as Tried, Stage};
use mintmark_proto::mintmark::cluster::v1::{CheckEntriesRequest, OtherChange};
use mintmark_proto::mintmark::raft::v1::{self as raft, command::Body};
use prost::Message as _;

use super::plan::{Action, Change, Kind, Target, Verb};
use super::report::verb_name;
use crate::command::entry::dry_run::{self, DryRun};
use crate::command::entry::requests;

/// Sets the `verdict` of changes that are in the order of the plan, and returns the rest of the response.
pub async fn fetch(changes: &mut [&mut Change], target: &Target<'_>) -> Result<DryRun, Failure> {
    let mut request = CheckEntriesRequest {
        // Batches on the admin socket are never divided.
        separately: !target.is_local(),
        steps: entry_steps(changes),
        ..CheckEntriesRequest::default()
    };
    let (mut entries, mut others) = (Vec::new(), Vec::new());
    for change in changes {
        match &change.action {
            Action::CreateEntry(entry, _) => request.create.push(entry.to_wire()?.encode_to_vec()),
            Action::UpdateEntry(entry, revision) => {
                let wire = entry.to_wire_at_revision(*revision)?;
                request.update.push(wire.encode_to_vec());
            }
            Action::DeleteEntry(_) => request.delete.push(change.id.clone()),
            _ => {}
        }
        if let Some(other) = other_change(change) {
            request.others.push(other);
            others.push(change);
        } else if change.entry().is_some() {
            entries.push(change);
        }
    }
    let channel = target.channel.clone();
    let mut checked = Box::pin(dry_run::check(request, channel, target.context)).await?;
    entries.sort_by_key(|one| one.verb);
    let entries = entries.into_iter().zip(checked.entries.drain(..));
    for (change, verdict) in entries.chain(others.into_iter().zip(checked.others.drain(..))) {
        change.verdict = verdict;
    }
    Ok(checked)
}

/// Counts the entries in each step, except for the final deletions, which follow the changes to other kinds.
fn entry_steps(changes: &[&mut Change]) -> Vec<Step> {
    let mut steps = Vec::new();
    for part in changes.chunk_by(|a, b| a.step == b.step) {
        let mut step = Step::default();
        for change in part.iter().filter(|one| one.entry().is_some()) {
            match change.verb {
                Verb::Create => step.create += 1,
                Verb::Update => step.update += 1,
                Verb::Delete => step.delete += 1,
            }
        }
        steps.push(step);
    }
    while steps
        .pop_if(|last| last.create + last.update == 0)
        .is_some()
    {}
    steps
}

/// Fails the change with the error that its request would return, if any.
pub fn predict(change: &mut Change) {
    let Some(status) = &change.verdict.refusal else {
        return;
    };
    let verb = verb_name(change.verb);
    let failure = match change.kind {
        Kind::Entries if change.is_deletion() => requests::refusal(verb, &change.id, status, None),
        Kind::Entries => requests::refusal(verb, &change.name, status, None),
        _ => Failure::from_status(&change.operation(), status),
    };
    change.fail(failure);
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
