//! Asks a server which changes to entries it would refuse.

use mintmark_cli_common::context::Context;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::cluster::v1::CheckEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use prost::Message;
use tonic::{Code, Status};

use super::document::EntryDocument;
use super::parents::AgentsByParent;
use super::requests::{self, DELETED_MAX, batches};

#[derive(Debug, Default)]
pub struct DryRun {
    /// The error of the real run for each created, updated and deleted entry, in this order.
    pub refusals: Vec<Option<Failure>>,
    pub agents: AgentsByParent,
}

/// Tries changes without making them. Each update comes with the revision that it expects, or 0.
pub async fn check(
    created: &[EntryDocument],
    updated: &[(EntryDocument, i64)],
    deleted: &[String],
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
    for request in to_requests(created, updated, deleted)? {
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
                return Ok(DryRun { refusals, agents });
            }
            Err(status) => return Err(Failure::from_status("check the entries", &status)),
        };
        results.extend(response.results);
        agents.extend(response.parents.into_iter().map(|one| (one.id, one.agents)));
        needs_approval |= response.needs_approval;
        is_read_only |= response.is_read_only;
    }
    if results.len() != changes.len() {
        return Err(invalid_response_error(
            "the server did not check every entry",
        ));
    }
    if needs_approval {
        print_note("warning: the changes to entries need approval");
    }
    if is_read_only {
        print_note(
            "warning: your roles cannot create or update entries, so roles, the policy and approvals were not checked",
        );
    }
    let refusals = results
        .into_iter()
        .zip(changes)
        .map(|(result, (verb, name))| {
            let status = Status::new(Code::from(result.code), result.message);
            (result.code != 0).then(|| requests::refusal(verb, name, &status, None))
        });
    Ok(DryRun {
        refusals: refusals.collect(),
        agents,
    })
}

/// Returns as few requests as fit, because the server starts each one from its present state.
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
            delete: Vec::new(),
        }));
    }
    all.extend(deleted.chunks(DELETED_MAX).map(|ids| CheckEntriesRequest {
        delete: ids.to_vec(),
        ..CheckEntriesRequest::default()
    }));
    Ok(all)
}
