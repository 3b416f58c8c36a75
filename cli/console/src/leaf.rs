//! The page for one audit event and its inclusion proof.
//!
//! The proof is verified here in the same way as its recipient will verify it.

use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_events::document::LeafDocument;
use mintmark_html::table::{Cell, Table};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::{is_erased, stored_hash};
use mintmark_records::leaf::DECISION_DENIED;
use mintmark_tlog::Hash;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_verifier::leaf::{logged_bytes, read_streamed_leaves};
use mintmark_verifier::server::audit_client;
use serde_json::Value;
use tonic::transport::Channel;

use super::event_names::EventNames;
use super::operator::OperatorConnection;
use super::page_content::{
    PageContent, Query, agent_url, entry_url, page_url, short_id, subject_url,
};

/// Shows an event's summary, its changes and all its fields.
pub async fn show_leaf(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let number = query.event_index()?;
    let (leaf, names) = tokio::join!(
        read_leaf(connection, channel, number),
        connection.operator_names(channel)
    );
    let leaf = leaf?;
    let names = EventNames::fetch(channel, names, std::slice::from_ref(&leaf)).await;
    let bytes = logged_bytes(&leaf);
    let (facts, changes) = (facts(&leaf, &names), change_table(&leaf));
    let title = format!("Event {number}: {}", leaf.action);
    let badge = if leaf.decision == DECISION_DENIED {
        Cell::bad(&leaf.decision)
    } else {
        Cell::good(&leaf.decision)
    };
    let mut rows = Vec::new();
    if let Ok(document) = serde_json::to_value(LeafDocument::from(leaf)) {
        add_rows("", &document, &mut rows);
    }
    let text = number.to_string();
    let (summary, links) = match prove(connection, channel, number, &bytes).await? {
        None => (
            "No signed checkpoint includes this event yet. Reload the page in a few seconds to see its proof.".to_owned(),
            Vec::new(),
        ),
        Some((proof, key)) => {
            // A verifier key consists of the name, the key hash and the key.
            let log = key.split('+').next().unwrap_or_default();
            let summary =
                format!("Audit event {number} is included in the log {log}: the proof is verified.");
            // Third parties cannot verify the proof of an erased leaf.
            let link = (!is_erased(&proof.extra))
                .then(|| ("Download the proof", page_url("proof", &[("number", &text)])));
            (summary, link.into_iter().collect())
        }
    };
    let fields = Table {
        heading: "All fields",
        columns: vec!["Field", "Value"],
        rows,
        empty_message: "",
    };
    Ok(PageContent {
        title,
        badge: Some(badge),
        summary,
        facts,
        tables: changes.into_iter().chain([fields]).collect(),
        links,
        command: connection.command(&[
            "audit", "tail", "--from", &text, "--limit", "1", "-o", "json",
        ]),
        ..PageContent::default()
    })
}

/// Links the event to the objects that it references.
fn facts(leaf: &wire::Leaf, names: &EventNames) -> Vec<(&'static str, Cell)> {
    let entry = leaf.entry.clone().unwrap_or_default();
    let issuance = leaf.issuance.clone().unwrap_or_default();
    let entry_id = match leaf.entry {
        Some(_) => &entry.entry_id,
        None => &issuance.entry_id,
    };
    let time = Timestamp::from_unix_millis(leaf.time_ms);
    let path = |id: &str, url: fn(&str) -> String| Cell::from(short_id(id)).with_link(url(id));
    vec![
        ("Time", Cell::from(time).with_note(time.to_string())),
        ("Actor", names.actor_cell(leaf)),
        ("Subject", names.subject_cell(leaf)),
        ("Reason", leaf.reason.as_str().into()),
        ("Entry", Cell::code(entry_id).with_link(entry_url(entry_id))),
        ("Parent", path(&entry.parent_id, subject_url)),
        ("Agent", path(&issuance.agent, agent_url)),
        ("SVID expires", Cell::optional_time(issuance.not_after_ms)),
    ]
}

fn change_table(leaf: &wire::Leaf) -> Option<Table> {
    let fields = leaf.change.as_ref()?.fields.iter();
    let changed = fields.filter(|field| field.unchanged.is_empty());
    let row = |field: &wire::FieldChange| {
        vec![
            Cell::from(field.field.as_str()),
            Cell::list(field.before.clone()),
            Cell::list(field.after.clone()),
        ]
    };
    let rows: Vec<_> = changed.map(row).collect();
    (!rows.is_empty()).then(|| Table {
        heading: "Changes",
        columns: vec!["Field", "Before", "After"],
        rows,
        empty_message: "",
    })
}

/// Returns the event with this index, if it exists and is visible to the caller.
pub async fn find_event(
    connection: &OperatorConnection,
    channel: &Channel,
    number: u64,
) -> Option<wire::Leaf> {
    read_leaf(connection, channel, number).await.ok()
}

/// Returns the proof as a file for `mintmark audit verify`.
pub async fn leaf_proof(
    connection: &OperatorConnection,
    channel: &Channel,
    number: u64,
) -> Result<String, Failure> {
    let bytes = logged_bytes(&read_leaf(connection, channel, number).await?);
    let proof = prove(connection, channel, number, &bytes).await?;
    let (proof, _) = proof.ok_or_else(|| missing(number))?;
    Ok(proof.to_string())
}

fn missing(number: u64) -> Failure {
    let what = format!("audit event {number} does not exist or is not visible to you");
    let next = "run `mintmark audit list` to see the events that are visible to you";
    Failure::new(code::LOG_MISSING, what).with_next_step(next)
}

async fn read_leaf(
    connection: &OperatorConnection,
    channel: &Channel,
    number: u64,
) -> Result<wire::Leaf, Failure> {
    let mut client = audit_client(channel);
    let request = wire::TailRequest {
        start: number,
        limit: 1,
        ..wire::TailRequest::default()
    };
    let mut stream = connection
        .consistency
        .send_request("read the log", request, |request| client.tail(request))
        .await?;
    let first = stream.message().await;
    let first = first.map_err(|status| Failure::from_status("read the log", &status))?;
    // If the caller's scoped role hides this leaf, the server returns the next visible leaf instead.
    let first = first.filter(|first| first.first_index == number);
    let leaf = first.and_then(|first| read_streamed_leaves(&first).next());
    leaf.ok_or_else(|| missing(number))?
}

/// Returns the proof and the log's key, or `None` if the latest checkpoint does not include the leaf yet.
async fn prove(
    connection: &OperatorConnection,
    channel: &Channel,
    number: u64,
    bytes: &[u8],
) -> Result<Option<(OfflineProof, String)>, Failure> {
    let mut client = audit_client(channel);
    let request = wire::GetCheckpointRequest {};
    let checkpoint = connection
        .consistency
        .send_request("get the checkpoint", request, |request| {
            client.get_checkpoint(request)
        })
        .await?;
    if checkpoint.size <= number {
        return Ok(None);
    }
    let info = client.get_log_info(wire::GetLogInfoRequest {});
    let key = send_request("read the log", info).await?.vkey;
    let request = wire::GetInclusionProofRequest {
        leaf_index: number,
        tree_size: checkpoint.size,
    };
    let path = send_request("prove the leaf", client.get_inclusion_proof(request)).await?;
    let hashes = path
        .hashes
        .iter()
        .map(|hash| Hash::try_from(hash.as_slice()));
    let broken = |cause: &dyn std::error::Error| {
        let what = format!("the inclusion proof of audit event {number} is invalid");
        Failure::new(code::LOG_INVALID, what).with_cause(cause)
    };
    let proof = OfflineProof {
        extra: bytes.to_vec(),
        index: number,
        hashes: hashes.collect::<Result<_, _>>().map_err(|e| broken(&e))?,
        checkpoint: checkpoint.note,
    };
    let verifier = NoteVerifier::parse(&key).map_err(|e| broken(&e))?;
    let verified = proof.verify(&stored_hash(bytes), &verifier);
    verified.map_err(|e| broken(&e))?;
    Ok(Some((proof, key)))
}

/// Flattens a document into rows of field paths and values.
fn add_rows(path: &str, value: &Value, rows: &mut Vec<Vec<Cell>>) {
    let text = match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = match path {
                    "" => name.clone(),
                    path => format!("{path}.{name}"),
                };
                add_rows(&path, value, rows);
            }
            return;
        }
        Value::Array(values) if values.iter().any(Value::is_object) => {
            for (position, value) in values.iter().enumerate() {
                add_rows(&format!("{path}[{position}]"), value, rows);
            }
            return;
        }
        Value::Array(values) => {
            let texts = values
                .iter()
                .map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned));
            texts.collect::<Vec<_>>().join(" ")
        }
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    rows.push(vec![Cell::from(path), Cell::from(text)]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_becomes_names_and_values() {
        let document =
            serde_json::json!({"a": 1, "b": {"c": "x", "d": ["y", "z"]}, "e": [{"f": 2}]});
        let mut rows = Vec::new();
        add_rows("", &document, &mut rows);
        let expected = [["a", "1"], ["b.c", "x"], ["b.d", "y z"], ["e[0].f", "2"]];
        let expected: Vec<Vec<Cell>> = expected
            .iter()
            .map(|row| row.map(Cell::from).to_vec())
            .collect();
        assert_eq!(rows, expected);
    }
}
