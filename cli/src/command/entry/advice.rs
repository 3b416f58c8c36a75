//! Checks entries for likely mistakes.
//!
//! An entry that can never match a workload is rejected before any request is sent. An entry that is valid but might
//! not match the intended workloads is created with a warning.

use std::collections::BTreeSet;

use mintmark_cli_common::selector_typos::{describe_problem, spire_only_selector_prefix};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_governance::token_issuer::describe_unlikely_selector;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::LeafSubject;
use mintmark_identity::svid::x509::names::describe_ip_address;
use mintmark_proto::code;

use super::document::EntryDocument;

/// Rejects an entry that can never match a workload.
pub fn check_usable(entry: &EntryDocument, now: Timestamp) -> Result<(), Failure> {
    check_selectors(entry)?;
    let id = &entry.spiffe_id;
    if let Some(why) = entry.expires_at.describe_problem(now) {
        let what = format!("the entry for {id} would never take effect");
        return Err(Failure::new(code::EXPIRY_INVALID, what).with_reason(why));
    }
    Ok(())
}

/// Rejects selectors that can never match a process.
pub fn check_selectors(entry: &EntryDocument) -> Result<(), Failure> {
    let texts = entry.selectors.iter().map(ToString::to_string);
    let wrong: Vec<(String, String)> = texts
        .filter_map(|text| Some((describe_problem(&text)?, text)))
        .collect();
    let (which, why) = match &wrong[..] {
        [] => return Ok(()),
        [(why, text)] => (format!("selector `{text}`"), why.clone()),
        several => {
            let names = several.iter().map(|(_, text)| format!("`{text}`"));
            let reasons = several.iter().map(|(why, text)| format!("`{text}`: {why}"));
            (
                format!("selectors {}", Vec::from_iter(names).join(", ")),
                Vec::from_iter(reasons).join("\n"),
            )
        }
    };
    let what = format!(
        "no process can match the {which} of the entry for {}",
        entry.spiffe_id
    );
    Err(Failure::new(code::SELECTOR_INVALID, what)
        .with_reason(why)
        .with_next_step(
            "correct it; `mintmark explain --pid PID` lists the selectors of a process",
        ))
}

/// Prints warnings about newly created entries.
pub fn print_advice(entries: &[EntryDocument]) {
    for warning in entries
        .iter()
        .filter_map(open_to_all)
        .chain(entries.iter().filter_map(doubtful_dns_name))
        .chain(of_spire(entries))
        .chain(unlikely_token_selectors(entries))
    {
        print_note(&warning);
    }
}

fn doubtful_dns_name(entry: &EntryDocument) -> Option<String> {
    let address =
        describe_ip_address(&entry.dns_names).map(|problem| format!("{problem}; use a host name"));
    let problem = address.or_else(|| describe_missing_common_name(&entry.dns_names))?;
    Some(format!("warning: {}: {problem}", entry.spiffe_id))
}

/// Describes a first DNS name that does not become the common name, by which some databases identify a client.
pub fn describe_missing_common_name(dns_names: &[String]) -> Option<String> {
    let first = dns_names.first()?;
    (LeafSubject::for_dns_names(dns_names) == LeafSubject::default()).then(|| {
        format!(
            "the certificate has no common name, because {first} is longer than 64 characters; if you need one, \
             list a shorter DNS name first"
        )
    })
}

fn unlikely_token_selectors(entries: &[EntryDocument]) -> BTreeSet<String> {
    let selectors = entries.iter().flat_map(|entry| &entry.selectors);
    let reasons = selectors.filter_map(|one| describe_unlikely_selector(&one.to_string()));
    reasons.map(|why| format!("warning: {why}")).collect()
}

/// Returns one combined warning for the entries that can only be served by SPIRE agents, since an import may contain
/// thousands of them.
fn of_spire(entries: &[EntryDocument]) -> Option<String> {
    let mut foreigners = BTreeSet::new();
    let mut count = 0_usize;
    for entry in entries {
        let selectors = entry.selectors.iter().map(ToString::to_string);
        let found: Vec<String> = selectors
            .filter_map(|text| spire_only_selector_prefix(&text))
            .collect();
        count = count.saturating_add(usize::from(!found.is_empty()));
        foreigners.extend(found);
    }
    let foreigners = Vec::from_iter(foreigners).join(", ");
    (count > 0).then(|| {
        format!(
            "warning: only SPIRE agents can serve entries with the selectors {foreigners} ({count} of {}): \
             Mintmark agents do not support them",
            entries.len()
        )
    })
}

/// Returns a warning if an entry's selectors identify an executable but not the user who runs it.
fn open_to_all(entry: &EntryDocument) -> Option<String> {
    let mut selectors = entry.selectors.iter().map(ToString::to_string);
    let names_file = |text: &str| {
        let value = text.strip_prefix("unix:");
        value.is_some_and(|value| value.starts_with("path:") || value.starts_with("sha256:"))
    };
    let is_open = !entry.selectors.is_empty() && selectors.all(|text| names_file(&text));
    is_open.then(|| {
        // In a dry run, a new entry may have no ID yet.
        let which = match entry.id.as_str() {
            "" => "its entry".to_owned(),
            id => format!("entry {id}"),
        };
        format!(
            "warning: any user on the node who runs this file gets {}, with any libraries and arguments they like: \
             add unix:uid:… or unix:user:… to {which}",
            entry.spiffe_id
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::entry::document::SelectorDocument;
    use crate::command::entry::field_formats::ExpiryTime;

    #[test]
    fn only_an_entry_that_names_nothing_but_files_is_warned_about() {
        let warned = |selectors: &[&str]| {
            let texts = selectors.iter().map(|text| (*text).to_owned());
            let entry = EntryDocument {
                id: "6f1c".to_owned(),
                spiffe_id: "spiffe://example.org/web".to_owned(),
                selectors: texts.map(SelectorDocument::Text).collect(),
                ..EntryDocument::default()
            };
            let warning = open_to_all(&entry);
            assert!(warning.iter().all(|text| text.contains("6f1c")));
            warning.is_some()
        };
        assert!(warned(&["unix:path:/usr/bin/app"]));
        assert!(warned(&["unix:path:/usr/bin/app", "unix:sha256:00"]));
        assert!(!warned(&["unix:path:/usr/bin/app", "unix:uid:1000"]));
        assert!(!warned(&["unix:sha256:00", "unix:user:www-data"]));
        // A node, and an entry of another server that shows none.
        assert!(!warned(&["join_token:x"]));
        assert!(!warned(&[]));
    }

    #[test]
    fn entries_for_agents_of_spire_get_one_warning() {
        let entry = |selectors: &[&str]| EntryDocument {
            selectors: selectors
                .iter()
                .map(|text| SelectorDocument::Text((*text).to_owned()))
                .collect(),
            ..EntryDocument::default()
        };
        let entries = [
            entry(&["windows:user_name:web", "k8s:sa:web"]),
            entry(&["k8s:ns-label:a:b"]),
            entry(&["unix:uid:1", "k8s:ns:web", "docker:label:a:b"]),
            entry(&["join_token:x", "systemd:id:web.service"]),
        ];
        let warning = of_spire(&entries).unwrap();
        assert!(
            warning.contains("k8s:ns-label, windows (2 of 4)"),
            "{warning}"
        );
        assert_eq!(of_spire(&entries[2..]), None);
    }

    #[test]
    fn what_can_never_be_in_force_is_refused() {
        let entry = |selector: &str| EntryDocument {
            selectors: vec![SelectorDocument::Text(selector.to_owned())],
            ..EntryDocument::default()
        };
        let now = Timestamp::from_unix_secs(1_795_518_000);
        let refused = check_usable(&entry("uid:1000"), now)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("did you mean unix:uid:1000?"), "{refused}");
        let mut two = entry("uid:1000");
        let second = SelectorDocument::Text("unix:path:./web".to_owned());
        two.selectors.push(second);
        let refused = check_usable(&two, now).unwrap_err().to_string();
        for told in [
            "`uid:1000`, `unix:path:./web`",
            "`unix:path:./web`: did you",
        ] {
            assert!(refused.contains(told), "{refused}");
        }
        for good in ["unix:uid:1", "x509pop:subject:cn:a", "join_token:x"] {
            check_usable(&entry(good), now).unwrap();
        }
        for (time, says) in [(1_700_000_000, "past"), (1_800_000_000_000, "milliseconds")] {
            let expired = EntryDocument {
                expires_at: ExpiryTime(time),
                ..entry("unix:uid:1")
            };
            let refused = check_usable(&expired, now).unwrap_err().to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }
}
