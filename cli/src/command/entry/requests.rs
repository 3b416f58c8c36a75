//! Batches and paginates requests for many entries.
//!
//! Results are returned in input order, up to the first request that fails as a whole.

use mintmark_cli_common::context::Context;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::pagination::fetch_all;
use mintmark_proto::code;
use mintmark_proto::header::{EntryOrigin, ORIGIN_HEADER};
use mintmark_proto::spire::entry as wire;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types;
use prost::Message as _;
use tonic::Request;
use tonic::transport::Channel;

use super::document::EntryDocument;

const PAGE_SIZE: i32 = 500;
/// Maximum bytes of entries per request: half of the server's limit.
pub const BATCH_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of entries deleted per request.
pub const DELETED_MAX: usize = 10_000;

/// The result for each requested entry, up to the first request that failed as a whole.
pub type BatchOutcomes = (
    Vec<(Option<types::Status>, Option<types::Entry>)>,
    Result<(), Failure>,
);

/// Sends the entries in sequential batches.
async fn in_batches(
    entries: Vec<types::Entry>,
    mut send: impl AsyncFnMut(
        Vec<types::Entry>,
    )
        -> Result<Vec<(Option<types::Status>, Option<types::Entry>)>, Failure>,
) -> BatchOutcomes {
    let mut outcomes = Vec::new();
    for batch in batches(entries) {
        match send(batch).await {
            Ok(more) => outcomes.extend(more),
            Err(failure) => return (outcomes, Err(failure)),
        }
    }
    (outcomes, Ok(()))
}

/// Splits entries into batches of at most [`BATCH_BYTES`]. A larger entry gets its own batch.
fn batches(entries: Vec<types::Entry>) -> Vec<Vec<types::Entry>> {
    let mut batches = vec![Vec::new()];
    let mut bytes = 0_usize;
    for entry in entries {
        let more = entry.encoded_len();
        bytes = bytes.saturating_add(more);
        match batches.last_mut() {
            Some(batch) if batch.is_empty() || bytes <= BATCH_BYTES => batch.push(entry),
            _ => {
                bytes = more;
                batches.push(vec![entry]);
            }
        }
    }
    batches
}

/// Creates entries. Entries from a file are assigned IDs that `entry apply` can recognize later.
pub async fn create(
    client: &mut EntryClient<Channel>,
    entries: &[EntryDocument],
    origin: Option<EntryOrigin>,
    context: &Context,
) -> Result<BatchOutcomes, Failure> {
    let entries = entries.iter().map(EntryDocument::to_wire);
    let outcomes = in_batches(entries.collect::<Result<_, _>>()?, async |entries| {
        let asked = wire::BatchCreateEntryRequest {
            entries,
            output_mask: None,
        };
        let call = async |mut asked: Request<_>| {
            if let Some(origin) = origin.and_then(|origin| origin.to_hex().parse().ok()) {
                asked.metadata_mut().insert(ORIGIN_HEADER, origin);
            }
            client.batch_create_entry(asked).await
        };
        let response = send_with_approval(context, "create entries", asked, call).await?;
        let results = response.results.into_iter();
        Ok(results.map(|one| (one.status, one.entry)).collect())
    });
    Ok(outcomes.await)
}

/// Updates the fields selected by the mask.
pub async fn update(
    client: &mut EntryClient<Channel>,
    entries: Vec<types::Entry>,
    mask: types::EntryMask,
    context: &Context,
) -> BatchOutcomes {
    in_batches(entries, async |entries| {
        let asked = wire::BatchUpdateEntryRequest {
            entries,
            input_mask: Some(mask),
            output_mask: None,
        };
        let call = async |asked| client.batch_update_entry(asked).await;
        let response = send_with_approval(context, "update entries", asked, call).await?;
        let results = response.results.into_iter();
        Ok(results.map(|one| (one.status, one.entry)).collect())
    })
    .await
}

/// Deletes entries and returns the IDs of the entries that were deleted.
pub async fn delete(
    client: &mut EntryClient<Channel>,
    ids: Vec<String>,
) -> (Vec<String>, Result<(), Failure>) {
    let (mut deleted, mut failure) = (Vec::new(), None);
    for ids in ids.chunks(DELETED_MAX) {
        let asked = wire::BatchDeleteEntryRequest { ids: ids.to_vec() };
        let response = match send_request("delete entries", client.batch_delete_entry(asked)).await
        {
            Ok(response) => response,
            Err(end) => {
                record_failure(&mut failure, end);
                break;
            }
        };
        for result in response.results {
            match result.status {
                Some(status) if status.code != 0 => {
                    let status = tonic::Status::new(tonic::Code::from(status.code), status.message);
                    record_failure(&mut failure, refusal("delete", &result.id, &status, None));
                }
                _ => deleted.push(result.id),
            }
        }
    }
    (deleted, failure.map_or(Ok(()), Err))
}

/// Lists all entries that match the filter.
pub async fn list(
    client: &mut EntryClient<Channel>,
    filter: wire::list_entries_request::Filter,
    consistency: Consistency,
) -> Result<Vec<EntryDocument>, Failure> {
    fetch_all(async |page_token| {
        let request = wire::ListEntriesRequest {
            filter: Some(filter.clone()),
            output_mask: None,
            page_size: PAGE_SIZE,
            page_token,
        };
        let page = consistency
            .send_request("list entries", request, |request| {
                client.list_entries(request)
            })
            .await?;
        let entries = page.entries.iter().map(EntryDocument::from_wire);
        Ok((entries.collect(), page.next_page_token))
    })
    .await
}

/// Returns the created or updated entries. The first failure is stored and later ones are printed.
pub fn collect_results(
    (outcomes, end): BatchOutcomes,
    requested_entries: &[EntryDocument],
    verb: &str,
    failure: &mut Option<Failure>,
) -> Vec<EntryDocument> {
    let mut entries = Vec::new();
    for (index, (status, entry)) in outcomes.into_iter().enumerate() {
        let status = status.unwrap_or_default();
        if status.code == 0 {
            let pair = requested_entries.get(index).zip(entry.as_ref());
            if let Some(ignored) =
                pair.and_then(|(requested, stored)| ignored_fields(requested, stored))
            {
                record_failure(failure, ignored);
            }
            entries.extend(entry.as_ref().map(EntryDocument::from_wire));
            continue;
        }
        let what = requested_entries
            .get(index)
            .map_or("", |entry| &entry.spiffe_id);
        let status = tonic::Status::new(tonic::Code::from(status.code), status.message);
        record_failure(failure, refusal(verb, what, &status, entry.as_ref()));
    }
    if let Err(end) = end {
        record_failure(failure, end);
    }
    entries
}

/// Returns an error if an older server, which ignores unknown fields, stored the entry without some of them.
fn ignored_fields(requested: &EntryDocument, stored: &types::Entry) -> Option<Failure> {
    let has_key_type = !requested.key_type.is_empty() || requested.require_post_quantum;
    let (fields, release) = if !requested.jwt_claims.is_empty() && stored.jwt_claims.is_none()
        || !requested.subject.is_empty() && stored.subject.is_none()
    {
        ("JWT claims and subject", "0.6")
    } else if has_key_type && stored.key_type.is_empty() {
        ("key type and post-quantum requirement", "0.5")
    } else {
        return None;
    };
    let what = format!("entry {} was stored without its {fields}", stored.id);
    let failure = Failure::new(code::ENTRY_FIELDS_DROPPED, what)
        .with_reason(format!(
            "servers before release {release} ignore these fields"
        ))
        .with_next_step("upgrade the servers, then set the fields with `mintmark entry update`");
    Some(failure)
}

/// Builds the error for a rejected item. `name` is the entry ID for deletions and the SPIFFE ID otherwise.
pub fn refusal(
    verb: &str,
    name: &str,
    status: &tonic::Status,
    existing: Option<&types::Entry>,
) -> Failure {
    let operation = match verb {
        "delete" => format!("delete entry {name}"),
        _ => format!("{verb} the entry for {name}"),
    };
    let existing = existing.filter(|_| status.code() == tonic::Code::AlreadyExists);
    advise(Failure::from_status(&operation, status), verb, existing)
}

/// Replaces the generic hint for an error code with an entry-specific hint. For example, the server's permission error
/// does not mention that developers are allowed to create short-lived entries.
fn advise(refused: Failure, verb: &str, existing: Option<&types::Entry>) -> Failure {
    if let Some(existing) = existing {
        let id = &existing.id;
        return refused.with_next_step(format!(
            "use the existing entry, or change it with `mintmark entry update {id}` and the fields that differ; \
             for files, `mintmark entry apply` does both"
        ));
    }
    if verb != "create" || refused.daemon_code() != Some(code::OUT_OF_ROLE) {
        return refused;
    }
    refused.with_next_step(
        "ask an admin for that role (`mintmark grant create`). If you are a developer in that scope, you can create \
         an entry that expires within 24 hours: add `--expires-at 8h`, or `expires_at` in a file",
    )
}

/// Keeps the first failure as the command's result and prints later ones.
pub fn record_failure(first_failure: &mut Option<Failure>, new_failure: Failure) {
    if first_failure.is_some() {
        print_note(&new_failure.to_string());
    } else {
        *first_failure = Some(new_failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_go_out_in_order_and_in_requests_that_a_server_takes() {
        let entry = |n: usize, bytes: usize| types::Entry {
            id: n.to_string(),
            hint: "x".repeat(bytes),
            ..types::Entry::default()
        };
        let third = BATCH_BYTES / 3;
        let sizes = [third, third, third, 2 * BATCH_BYTES, 1, 1];
        let entries = sizes.into_iter().enumerate();
        let batches = batches(entries.map(|(n, bytes)| entry(n, bytes)).collect());
        let ids: Vec<Vec<&str>> = batches
            .iter()
            .map(|batch| batch.iter().map(|entry| entry.id.as_str()).collect())
            .collect();
        assert_eq!(ids, [vec!["0", "1"], vec!["2"], vec!["3"], vec!["4", "5"]]);
    }

    #[test]
    fn a_key_type_that_an_older_server_ignored_is_an_error() {
        let stored = types::Entry {
            key_type: "rsa-2048".to_owned(),
            ..types::Entry::default()
        };
        let requested = [EntryDocument::from_wire(&stored)];
        for (stored, is_error) in [(stored, false), (types::Entry::default(), true)] {
            let mut failure = None;
            collect_results(
                (vec![(None, Some(stored))], Ok(())),
                &requested,
                "create",
                &mut failure,
            );
            assert_eq!(failure.is_some(), is_error);
        }
    }
}
