//! Prints audit events, either as human-readable lines or in the document format that servers use for their log copies.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::names::{ANONYMOUS_ACTOR, Names, RECORDED_ANONYMOUS_ACTOR, Subject};
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_cli_common::{record, resource};
use mintmark_client::failure::Failure;
use mintmark_events::document::LeafDocument;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::LOST_LEAF_ACTION;

/// Number of characters to display for a serial number or hash.
const SHORT_HEX_CHARS: usize = 16;

/// Prints an event without contacting a server.
pub fn print_leaf(leaf: wire::Leaf, output: Output) -> Result<(), Failure> {
    print_line(leaf, &Names::default(), output)
}

/// Prints events with the names of the operators, API keys and agents in them.
pub async fn print_leaves(
    leaves: Vec<wire::Leaf>,
    names: &mut Names,
    context: &Context,
) -> Result<(), Failure> {
    let ids = leaves.iter().flat_map(|leaf| {
        let agent = leaf.issuance.as_ref().map(|issuance| &issuance.agent);
        [&leaf.actor, &leaf.subject].into_iter().chain(agent)
    });
    let subjects = Vec::from_iter(ids.filter_map(|id| Subject::parse(id)));
    names.fetch(subjects, context).await;
    leaves
        .into_iter()
        .try_for_each(|leaf| print_line(leaf, names, context.output))
}

fn print_line(leaf: wire::Leaf, names: &Names, output: Output) -> Result<(), Failure> {
    let line = match output.format() {
        OutputFormat::Wide => line(&leaf, &|id| names.long(id)),
        _ => line(&leaf, &|id| names.short(id)),
    };
    output.stream_item(&LeafDocument::from(leaf), &output.abbreviate_ids(&line))
}

/// Prints one event, with the values that it changed.
pub async fn show_leaf(leaf: wire::Leaf, context: &Context) -> Result<(), Failure> {
    let fields = leaf.change.iter().flat_map(|change| &change.fields);
    let changes = fields.filter(|one| one.unchanged.is_empty()).map(|one| {
        let [before, after] = [&one.before, &one.after].map(|values| match values.is_empty() {
            true => "-".to_owned(),
            false => values.join(" "),
        });
        format!("{}: {before} → {after}", one.field)
    });
    let record = record! {
        _: LeafDocument::from(leaf.clone()) => flatten;
        _: leaf.index => label("event");
        _: Timestamp::from_unix_millis(leaf.time_ms) => label("time");
        _: leaf.action => label("action");
        _: leaf.decision => label("decision");
        _: leaf.subject => label("subject"), names;
        _: actor(&leaf) => label("actor"), names;
        _: details(&leaf, &str::to_owned).trim_start() => optional_label("details"), names;
        _: Vec::from_iter(changes) => optional_label("changes");
    };
    resource::print_one(record, context).await
}

fn actor(leaf: &wire::Leaf) -> &str {
    match leaf.actor.as_str() {
        RECORDED_ANONYMOUS_ACTOR => ANONYMOUS_ACTOR,
        actor => actor,
    }
}

/// Formats an event on one line. `name` formats the ID of an operator, an API key or an agent.
fn line(leaf: &wire::Leaf, name: &dyn Fn(&str) -> String) -> String {
    let mut line = format!(
        "{:>6}  {}  {:<8}  {:<18}  {}",
        leaf.index,
        Timestamp::from_unix_millis(leaf.time_ms),
        leaf.decision,
        leaf.action,
        name(&leaf.subject)
    );
    line.push_str(&details(leaf, name));
    // An accepted sign-in or attestation is what authenticates its caller, whom the subject names.
    let is_own_actor = leaf.actor == RECORDED_ANONYMOUS_ACTOR && leaf.decision == "accepted";
    if leaf.erased_sha256.is_empty() && !is_own_actor {
        line.push_str(&format!("  by {}", name(actor(leaf))));
    }
    line
}

fn details(leaf: &wire::Leaf, name: &dyn Fn(&str) -> String) -> String {
    let time = |millis| Timestamp::from_unix_millis(millis);
    let mut line = String::new();
    if let Some(entry) = leaf.entry.as_ref().filter(|one| !one.spiffe_id.is_empty()) {
        line.push_str(&format!("  {}", entry.spiffe_id));
        line.push_str(&selectors(entry));
    }
    if let Some(issuance) = &leaf.issuance {
        let what = if issuance.serial.is_empty() {
            &issuance.svid_hash
        } else {
            &issuance.serial
        };
        let what = hex::encode(what);
        let what = what.get(..SHORT_HEX_CHARS).unwrap_or(&what);
        line.push_str(&format!("  {what} until {}", time(issuance.not_after_ms)));
        let is_told = issuance.agent == leaf.subject || leaf.actor.ends_with(&issuance.agent);
        if !issuance.agent.is_empty() && !is_told {
            line.push_str(&format!("  to {}", name(&issuance.agent)));
        }
    }
    if let Some(shown) = leaf.attestation.as_ref().map(|one| &one.shown)
        && !shown.is_empty()
    {
        line.push_str(&format!("  for {}", shown.join(" ")));
    }
    if let Some(authority) = &leaf.authority {
        let (kind, from, to) = (&authority.kind, &authority.from, &authority.to);
        line.push_str(&format!("  {kind} {from} → {to}"));
    }
    if !leaf.erased_sha256.is_empty() {
        line.push_str(match leaf.action.as_str() {
            LOST_LEAF_ACTION => "(lost on all servers; only the hash remains)",
            _ => "(retention expired; only the hash remains)",
        });
        return line;
    }
    if let Some(grant) = &leaf.grant {
        line.push_str(&format!("  {} in {}", grant.role, grant.scope));
    }
    if let Some(federation) = &leaf.federation {
        let (url, sequence) = (&federation.url, federation.sequence);
        line.push_str(&format!("  bundle {sequence} {url}"));
    }
    if let Some(changed) = leaf.change.as_ref().and_then(changed_fields) {
        line.push_str(&format!("  changes {changed}"));
    }
    if !leaf.reason.is_empty() {
        line.push_str(&format!("  ({})", leaf.reason));
    }
    line
}

/// Lists the names of the fields changed by an update. Their values are included in the JSON output.
fn changed_fields(change: &wire::Change) -> Option<String> {
    let fields = || change.fields.iter();
    let is_update = fields()
        .any(|one| !one.before.is_empty() || one.field == "spiffe_id" && !one.unchanged.is_empty())
        && fields().any(|one| one.before.is_empty() || !one.after.is_empty());
    let changed = fields().filter(|one| one.unchanged.is_empty());
    let names: Vec<_> = changed.map(|one| one.field.as_str()).collect();
    (is_update && !names.is_empty()).then(|| names.join(", "))
}

/// Formats the selectors of a changed entry. Events in older formats do not include selectors.
fn selectors(entry: &wire::EntryChange) -> String {
    let listed = entry.selectors.len();
    let count = usize::try_from(entry.selector_count).unwrap_or(usize::MAX);
    let more = match count.saturating_sub(listed) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    match count {
        0 => String::new(),
        _ => format!("  for {}{more}", entry.selectors.join(" ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(leaf: &wire::Leaf) -> String {
        super::line(leaf, &str::to_owned)
    }

    #[test]
    fn only_a_denied_caller_is_anonymous() {
        let sign_in = |decision: &str| {
            line(&wire::Leaf {
                actor: "nobody".into(),
                subject: "operator/1".into(),
                decision: decision.into(),
                ..Default::default()
            })
        };
        assert!(sign_in("accepted").ends_with("operator/1"));
        assert!(sign_in("denied").ends_with("operator/1  by anonymous"));
    }

    #[test]
    fn a_line_says_what_when_and_by_whom() {
        let leaf = wire::Leaf {
            version: 1,
            index: 7,
            actor: "local".into(),
            action: "x509.issue".into(),
            subject: "spiffe://example.org/web".into(),
            decision: "accepted".into(),
            issuance: Some(wire::Issuance {
                serial: vec![0xab; 16],
                not_after_ms: 61_000,
                agent: "spiffe://example.org/agent".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            line(&leaf),
            "     7  1970-01-01T00:00:00Z  accepted  x509.issue          spiffe://example.org/web  \
             abababababababab until 1970-01-01T00:01:01Z  to spiffe://example.org/agent  by local"
        );
        let created = wire::Leaf {
            action: "entry.create".into(),
            subject: "6f1c".into(),
            entry: Some(wire::EntryChange {
                spiffe_id: "spiffe://example.org/web".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(line(&created).contains("6f1c  spiffe://example.org/web  by"));
        let mut of_some = created;
        if let Some(entry) = &mut of_some.entry {
            entry.selectors = vec!["unix:uid:0".into(), "unix:gid:5".into()];
            entry.selector_count = 2;
        }
        assert!(line(&of_some).contains("/web  for unix:uid:0 unix:gid:5  by"));
        if let Some(entry) = &mut of_some.entry {
            entry.selector_count = 9;
        }
        assert!(line(&of_some).contains("unix:gid:5 and 7 more  by"));
        let granted = wire::Leaf {
            subject: "grant/6f1c".into(),
            grant: Some(wire::GrantChange {
                role: "tenant".into(),
                scope: "/acme".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(line(&granted).contains("grant/6f1c  tenant in /acme  by"));
    }
}
