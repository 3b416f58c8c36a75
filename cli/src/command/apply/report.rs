//! Prints a plan or its outcome, and derives the exit code.

use std::collections::BTreeSet;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;

use super::plan::{Change, Concern, Kind, Plan, Status, Verb};
use super::settings::file_key;

pub fn verb_name(verb: Verb) -> &'static str {
    match verb {
        Verb::Create => "create",
        Verb::Update => "update",
        Verb::Delete => "delete",
    }
}

/// Returns the name of a status, and its request ID or reason.
fn status_parts(status: &Status) -> (&'static str, &str) {
    match status {
        Status::Planned => ("planned", ""),
        Status::Applied => ("applied", ""),
        Status::Pending(request) => ("pending", request),
        Status::Skipped(reason) => ("skipped", reason),
        Status::Failed(reason) => ("failed", reason),
    }
}

fn field_name(change: &Change, field: &str) -> String {
    match change.kind {
        Kind::Settings => file_key(field),
        _ => field.to_owned(),
    }
}

fn describe(change: &Change) -> Record {
    let (status, detail) = status_parts(&change.status);
    let (request, reason) = match change.status {
        Status::Pending(_) => (detail, ""),
        _ => ("", detail),
    };
    let fields = change.fields.iter().map(|(field, cluster, files)| {
        record! { "field": field_name(change, field); "cluster": cluster; "files": files }
    });
    record! {
        "kind": change.kind.nouns().0;
        "name": change.name;
        "id": change.id => omit_empty;
        "change": verb_name(change.verb);
        "status": status;
        "request": request => omit_empty;
        "reason": reason => omit_empty;
        "fields": Vec::from_iter(fields);
    }
}

fn lines(change: &Change) -> String {
    let (status, detail) = status_parts(&change.status);
    let words = [
        status,
        verb_name(change.verb),
        change.kind.nouns().0,
        &change.name,
        &change.id,
    ];
    let mut text = Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join("  ");
    text.push_str(&match change.status {
        Status::Planned | Status::Applied => "\n".to_owned(),
        Status::Pending(_) => format!("  (request {detail})\n"),
        Status::Skipped(_) | Status::Failed(_) => format!("  ({detail})\n"),
    });
    let shown = |value: &str| match value {
        "" => "none".to_owned(),
        value => value.replace('\n', "\n            "),
    };
    for (field, old, new) in &change.fields {
        let field = field_name(change, field);
        text.push_str(&format!(
            "          {field}: {} → {}\n",
            shown(old),
            shown(new)
        ));
    }
    text
}

fn count(plan: &Plan, status: &str) -> usize {
    let changes = plan.changes.iter();
    changes
        .filter(|one| status_parts(&one.status).0 == status)
        .count()
}

fn unpruned(plan: &Plan) -> usize {
    plan.notices
        .iter()
        .filter(|one| one.concern == Concern::Unpruned)
        .count()
}

pub fn notices(plan: &Plan) -> Vec<Record> {
    let records = plan.notices.iter().map(|one| {
        let [concern, ..] = one.concern.texts();
        record! { "concern": concern; "kind": one.kind.nouns().0; "name": one.name; "id": one.id => omit_empty }
    });
    records.collect()
}

fn summary(plan: &Plan) -> String {
    let counts = ["planned", "applied", "pending", "failed", "skipped"]
        .map(|status| (count(plan, status), status));
    let present = counts.into_iter().filter(|(count, _)| *count > 0);
    let mut parts: Vec<_> = present
        .map(|(count, status)| format!("{count} {status}"))
        .collect();
    if parts.is_empty() {
        parts.push("nothing to change".to_owned());
    }
    parts.push(format!("{} unchanged", plan.unchanged));
    if unpruned(plan) > 0 {
        parts.push(format!("{} not pruned", unpruned(plan)));
    }
    parts.join(", ")
}

pub fn print(plan: &Plan, dry_run: bool, context: &Context) -> Result<(), Failure> {
    for failure in plan.changes.iter().filter_map(|one| one.failure.as_ref()) {
        print_note(&failure.to_string());
    }
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "dry_run": dry_run;
            "changes": Vec::from_iter(plan.changes.iter().map(describe));
            "unchanged": plan.unchanged;
            "unpruned": unpruned(plan);
            "notices": notices(plan);
        });
    }
    let text: String = plan.changes.iter().map(lines).collect();
    context.output.print_lines(&(text + &summary(plan)))
}

/// Succeeds only if the cluster matches the files.
pub fn outcome(plan: &Plan) -> Result<(), Failure> {
    let failure = |code, what| Failure::new(code, what).with_reason(summary(plan));
    if count(plan, "failed") > 0 {
        return Err(failure(
            code::CHANGES_REJECTED,
            "not all changes can be applied",
        ));
    }
    if count(plan, "planned") > 0 {
        return Err(failure(
            code::CLUSTER_DIFFERS,
            "the cluster differs from the files",
        ));
    }
    let pending = plan.changes.iter().map(|one| status_parts(&one.status));
    let ids: BTreeSet<&str> = pending
        .filter(|one| one.0 == "pending")
        .map(|one| one.1)
        .collect();
    if ids.is_empty() {
        return Ok(());
    }
    let commands = ids
        .iter()
        .map(|id| format!("\n  mintmark request approve {id}"));
    let next = format!(
        "get the requests approved, then rerun this command:{}",
        String::from_iter(commands)
    );
    Err(failure(code::CHANGES_PENDING, "changes are waiting for approval").with_next_step(next))
}
