//! Validates changes on the server without applying them.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::planned_change::at_stage;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::other_change::{Change, Stage};
use mintmark_proto::mintmark::cluster::v1::{CheckEntriesRequest, OtherChange};
use prost::Message;
use tonic::{Code, Status};

use super::document::EntryDocument;
use super::parents::AgentsByParent;
use super::requests::{self, DELETED_MAX, batches};

#[derive(Debug, Default)]
pub struct DryRun {
    /// The error, if any, that a real run would return for each created, updated and deleted entry, in that order.
    pub refusals: Vec<Option<Failure>>,
    /// The error, if any, that a real run would return for each change to an object other than an entry.
    pub other_refusals: Vec<Option<Status>>,
    pub agents: AgentsByParent,
}

/// Validates changes without applying them. Each update is paired with its expected revision, or 0.
pub async fn check(
    created: &[EntryDocument],
    updated: &[(EntryDocument, i64)],
    deleted: &[String],
    context: &Context,
) -> Result<DryRun, Failure> {
    check_all(created, updated, deleted, &[], context).await
}

/// Validates changes to objects other than entries, and returns the server's error, if any, for each change.
pub async fn check_others(
    changes: impl IntoIterator<Item = Change>,
    context: &Context,
) -> Result<Vec<Option<Status>>, Failure> {
    let others = Vec::from_iter(changes.into_iter().map(|one| at_stage(Stage::First, one)));
    let checked = Box::pin(check_all(&[], &[], &[], &others, context)).await?;
    Ok(checked.other_refusals)
}

/// Like [`check`], but also validates changes to other objects.
pub async fn check_all(
    created: &[EntryDocument],
    updated: &[(EntryDocument, i64)],
    deleted: &[String],
    others: &[OtherChange],
    context: &Context,
) -> Result<DryRun, Failure> {
    let creations = created
        .iter()
        .map(|entry| ("create", entry.spiffe_id.as_str()));
    let updates = updated
        .iter()
        .map(|(entry, _)| ("update", entry.spiffe_id.as_str()));
    let changes: Vec<_> = creations
        .chain(updates)
        .chain(deleted.iter().map(|id| ("delete", id.as_str())))
        .collect();
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (mut results, mut agents) = (Vec::new(), AgentsByParent::new());
    let (mut needs_approval, mut is_read_only) = (false, false);
    let mut other_refusals = Vec::from_iter(others.iter().map(|_| None));
    let mut requests = to_requests(created, updated, deleted)?;
    requests.extend((requests.is_empty() && !others.is_empty()).then(Default::default));
    // Later stages depend on the full set of entries, so they cannot be checked if the entries are split across
    // requests.
    let is_whole = requests.len() <= 1;
    let is_sent = |one: &&OtherChange| is_whole || one.stage() == Stage::First;
    let sent = Vec::from_iter(others.iter().filter(is_sent).cloned());
    if sent.len() < others.len() {
        print_note(
            "warning: too many entries change for one dry run, so grants, secrets, the policy and deletions of issuers and federations were not checked",
        );
    }
    let refusal = |code, message| (code != 0).then(|| Status::new(Code::from(code), message));
    for mut request in requests {
        request.others.clone_from(&sent);
        let mut request = tonic::Request::new(request);
        if let Some(import) = &context.args.import {
            import.add_to(request.metadata_mut());
        }
        let response = match client.check_entries(request).await {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => {
                print_note(
                    "warning: this server is too old to support dry runs, so the real run may reject more entries",
                );
                let refusals = changes.iter().map(|_| None).collect();
                return Ok(DryRun {
                    refusals,
                    other_refusals,
                    agents,
                });
            }
            Err(status) => return Err(Failure::from_status("check the changes", &status)),
        };
        results.extend(response.results);
        let slots = others
            .iter()
            .zip(&mut other_refusals)
            .filter(|(one, _)| is_sent(one));
        for ((_, slot), result) in slots.zip(response.other_results) {
            *slot = refusal(result.code, result.message);
        }
        agents.extend(response.parents.into_iter().map(|one| (one.id, one.agents)));
        needs_approval |= response.needs_approval;
        is_read_only |= response.is_read_only;
    }
    if results.len() != changes.len() {
        return Err(invalid_response_error(
            "the server did not check every entry",
        ));
    }
    warn_about_access(needs_approval, is_read_only);
    let refusals = results
        .into_iter()
        .zip(changes)
        .map(|(result, (verb, name))| {
            let status = refusal(result.code, result.message)?;
            Some(requests::refusal(verb, name, &status, None))
        });
    Ok(DryRun {
        refusals: refusals.collect(),
        other_refusals,
        agents,
    })
}

fn warn_about_access(needs_approval: bool, is_read_only: bool) {
    if needs_approval {
        print_note("warning: the changes need approval");
    }
    if is_read_only {
        print_note(
            "warning: your roles are read-only, so roles, the policy and approvals were not checked",
        );
    }
}

/// Packs the changes into as few requests as possible, because the server checks each request independently against its
/// current state.
fn to_requests(
    created: &[EntryDocument],
    updated: &[(EntryDocument, i64)],
    deleted: &[String],
) -> Result<Vec<CheckEntriesRequest>, Failure> {
    let updates = updated
        .iter()
        .map(|(entry, revision)| entry.to_wire_at_revision(*revision));
    let entries = created.iter().map(EntryDocument::to_wire).chain(updates);
    let (mut all, mut creations_left) = (Vec::new(), created.len());
    for batch in batches(entries.collect::<Result<_, _>>()?) {
        let mut create: Vec<_> = batch.iter().map(Message::encode_to_vec).collect();
        let update = create.split_off(creations_left.min(create.len()));
        creations_left = creations_left.saturating_sub(create.len());
        all.extend((!batch.is_empty()).then_some(CheckEntriesRequest {
            create,
            update,
            ..CheckEntriesRequest::default()
        }));
    }
    let mut deletions = deleted.chunks(DELETED_MAX);
    if let Some(last) = all.last_mut() {
        last.delete = deletions.next().unwrap_or_default().to_vec();
    }
    all.extend(deletions.map(|ids| CheckEntriesRequest {
        delete: ids.to_vec(),
        ..CheckEntriesRequest::default()
    }));
    Ok(all)
}
