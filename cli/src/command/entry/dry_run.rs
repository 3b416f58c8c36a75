//! Validates changes on the server without applying them.

use std::collections::BTreeSet;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::planned_change::at_stage;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::other_change::{Change, Stage};
use mintmark_proto::mintmark::cluster::v1::{CheckEntriesRequest, check_entries_response};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::parents::AgentsByParent;
use super::requests::{BATCH_BYTES, DELETED_MAX};

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Approval {
    #[default]
    NotNeeded,
    Needed,
    Unknown,
}

/// What a real run would do with one change. A change that was not checked counts as accepted.
#[derive(Debug, Default)]
pub struct Verdict {
    pub refusal: Option<Status>,
    pub approval: Approval,
}

#[derive(Debug, Default)]
pub struct DryRun {
    /// For the created, updated and deleted entries, in that order. Empty if the server has no dry runs.
    pub entries: Vec<Verdict>,
    /// For the other changes, up to the first that could not be checked.
    pub others: Vec<Verdict>,
    pub agents: AgentsByParent,
    warnings: BTreeSet<&'static str>,
}

impl DryRun {
    pub fn print_warnings(&self) {
        for warning in &self.warnings {
            print_note(&format!("warning: {warning}"));
        }
    }
}

/// Validates changes to objects other than entries, and returns the server's error, if any, for each change.
pub async fn check_others(
    changes: impl IntoIterator<Item = Change>,
    context: &Context,
) -> Result<Vec<Option<Status>>, Failure> {
    let request = CheckEntriesRequest {
        others: Vec::from_iter(changes.into_iter().map(|one| at_stage(Stage::First, one))),
        ..CheckEntriesRequest::default()
    };
    let channel = context.args.connect_server(&context.host).await?;
    let checked = Box::pin(check(request, channel, context)).await?;
    checked.print_warnings();
    Ok(checked.others.into_iter().map(|one| one.refusal).collect())
}

/// Validates any number of changes. `all.others` must be sorted by stage.
pub async fn check(
    mut all: CheckEntriesRequest,
    channel: Channel,
    context: &Context,
) -> Result<DryRun, Failure> {
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (mut checked, count) = (DryRun::default(), entry_count(&all));
    let mut has_more = count > 0 || !all.others.is_empty();
    while has_more {
        let mut request = tonic::Request::new(take_entries(&mut all));
        has_more = entry_count(&all) > 0;
        // Each request starts from the current state, but later stages depend on all entries.
        if has_more && all.others.iter().any(|one| one.stage() != Stage::First) {
            all.others.retain(|one| one.stage() == Stage::First);
            checked.warnings.insert(
                "too many entries change for one dry run, so grants, secrets, the policy and deletions of issuers and federations were not checked",
            );
        }
        request.get_mut().others.clone_from(&all.others);
        if let Some(import) = &context.args.import {
            import.add_to(request.metadata_mut());
        }
        let response = match client.check_entries(request).await {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => {
                checked.warnings.insert(
                    "this server is too old to support dry runs, so the real run may reject more entries",
                );
                return Ok(checked);
            }
            Err(status) => return Err(Failure::from_status("check the changes", &status)),
        };
        let verdict = |result: check_entries_response::Result| Verdict {
            approval: match result.needs_approval {
                Some(true) => Approval::Needed,
                // Release 0.5 judges whole batches, so its objection may concern any of the entries.
                None if result.code != 0 || response.needs_approval => Approval::Unknown,
                _ => Approval::NotNeeded,
            },
            refusal: (result.code != 0).then(|| Status::new(result.code.into(), result.message)),
        };
        let entries = response.results.into_iter().map(verdict);
        checked.entries.extend(entries);
        checked.others = response.other_results.into_iter().map(verdict).collect();
        let agents = response.parents.into_iter().map(|one| (one.id, one.agents));
        checked.agents.extend(agents);
        if response.needs_approval {
            checked.warnings.insert("the changes need approval");
        }
        if response.is_read_only {
            checked.warnings.insert(
                "your roles are read-only, so roles, the policy and approvals were not checked",
            );
        }
    }
    if checked.entries.len() != count {
        return Err(invalid_response_error(
            "the server did not check every entry",
        ));
    }
    Ok(checked)
}

fn entry_count(request: &CheckEntriesRequest) -> usize {
    request.create.len() + request.update.len() + request.delete.len()
}

/// Moves as many entries as fit into one request, in order.
fn take_entries(all: &mut CheckEntriesRequest) -> CheckEntriesRequest {
    let mut room = BATCH_BYTES;
    let [create, update] = [&mut all.create, &mut all.update].map(|entries| {
        Vec::from_iter(entries.extract_if(.., |one| {
            let has_room = room > 0;
            room = room.saturating_sub(one.len());
            has_room
        }))
    });
    let deletions = all.delete.len().min(if room > 0 { DELETED_MAX } else { 0 });
    CheckEntriesRequest {
        create,
        update,
        delete: all.delete.drain(..deletions).collect(),
        others: Vec::new(),
        separately: all.separately,
        steps: std::mem::take(&mut all.steps),
    }
}
