//! Finds the entries that would hold back a batch.
//!
//! Roles, the policy and approvals judge a batch as a whole. Dry runs of ever smaller parts isolate the entries that
//! they object to, without opening a request or recording a denial.

use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{CheckEntriesRequest, OtherChange};
use prost::Message as _;

use super::plan::{Action, Change, Target};
use crate::command::entry::requests;

/// Maximum size of a part, small enough for a server to evaluate it as one command.
const PART_ENTRIES_MAX: usize = 500;
const PART_BYTES_MAX: usize = 256 * 1024;

pub enum Verdict {
    Ordinary,
    NeedsApproval,
    Refused(Failure),
}

pub fn encode(change: &Change) -> Vec<u8> {
    let wire = change.entry().and_then(|entry| entry.to_wire().ok());
    wire.unwrap_or_default().encode_to_vec()
}

/// Returns a verdict for each change. The changes are all creations or all updates, and come after `earlier`.
pub async fn triage(
    changes: &[&mut Change],
    earlier: &[OtherChange],
    target: &Target<'_>,
) -> Vec<Verdict> {
    let mut client =
        ClusterClient::new(target.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let mut verdicts = Vec::new();
    let mut parts = Vec::from_iter(changes.chunks(PART_ENTRIES_MAX).rev());
    while !target.is_local()
        && let Some(part @ [first, rest @ ..]) = parts.pop()
    {
        let mut request = CheckEntriesRequest::default();
        let (verb, list) = match first.action {
            Action::CreateEntry(..) => ("create", &mut request.create),
            _ => ("update", &mut request.update),
        };
        list.extend(part.iter().map(|one| encode(one)));
        if rest.is_empty() || request.encoded_len() <= PART_BYTES_MAX {
            request.others = earlier.to_vec();
            // Without a dry run, the server still judges the real request.
            let Ok(response) = send_request(
                "check the changes",
                client.check_entries(tonic::Request::new(request)),
            )
            .await
            else {
                break;
            };
            // The flag may stem from the earlier changes, which only dry runs have.
            let needs_approval = response.needs_approval && earlier.is_empty();
            if !needs_approval && response.results.iter().any(|one| one.code == 0) {
                verdicts.extend(part.iter().map(|_| Verdict::Ordinary));
                continue;
            }
            if rest.is_empty() {
                let refusal = response.results.into_iter().find(|one| one.code != 0);
                verdicts.push(refusal.map_or(Verdict::NeedsApproval, |one| {
                    let status = tonic::Status::new(one.code.into(), one.message);
                    Verdict::Refused(requests::refusal(verb, &first.name, &status, None))
                }));
                continue;
            }
        }
        let (left, right) = part.split_at(part.len() / 2);
        parts.extend([right, left]);
    }
    verdicts.resize_with(changes.len(), || Verdict::Ordinary);
    verdicts
}
