use std::path::Path;

use super::*;
use crate::entries::document::SelectorDocument;

const NOW: Timestamp = Timestamp::from_unix_secs(1_795_518_000);

fn entry(id: &str, name: &str, uid: u32) -> EntryDocument {
    EntryDocument {
        id: id.to_owned(),
        spiffe_id: format!("spiffe://example.org/{name}"),
        parent_id: "spiffe://example.org/node".to_owned(),
        selectors: vec![
            SelectorDocument::Text(format!("unix:uid:{uid}")),
            SelectorDocument::Text("unix:gid:5".to_owned()),
        ],
        ..EntryDocument::default()
    }
}

fn described(entries: Vec<EntryDocument>) -> Vec<DesiredEntry> {
    let source_file = |entry: EntryDocument| DesiredEntry {
        source_file: "f".to_owned(),
        origin: EntryOrigin::from_path(Path::new("f")),
        revision: entry.revision,
        entry,
    };
    entries.into_iter().map(source_file).collect()
}

/// The id of an entry that was created from this file.
fn of_file(name: &str, number: u32) -> String {
    format!(
        "{}{number}",
        EntryOrigin::from_path(Path::new(name)).entry_id_prefix()
    )
}

fn compared(wanted: Vec<EntryDocument>, there: Vec<EntryDocument>, prune: bool) -> EntryChanges {
    let pruned = prune.then(Scope::whole_trust_domain);
    EntryChanges::between(described(wanted), there, pruned.as_ref(), NOW)
}

fn ids(entries: &[EntryDocument]) -> Vec<&str> {
    entries.iter().map(|entry| &*entry.id).collect()
}

#[test]
fn what_is_so_already_is_no_change() {
    let there = vec![entry("1", "web", 1), entry("2", "db", 2)];
    let mut wanted = vec![entry("", "web", 1), entry("2", "db", 2)];
    // The order of selectors means nothing, and servers count changes.
    wanted[0].selectors.reverse();
    wanted[1].revision = 7;
    let changes = compared(wanted, there, true);
    assert!(changes.is_empty(), "{changes:?}");
    assert_eq!(changes.unchanged, 2);
}

#[test]
fn an_agent_is_the_same_before_and_after_it_joined() {
    let below = |token: &str| EntryDocument {
        parent_id: format!("spiffe://example.org/spire/agent/join_token/{token}"),
        ..entry("", "web", 1)
    };
    // SHA-256 of "t".
    let hash = "e3b98a4da31a127d4bde6e43033f66ba274cab0eb7eb1c70ec41402bf6273dd8";
    let before = below(&format!("sha256-{hash}"));
    let compared = |file: EntryDocument, cluster: EntryDocument| {
        let id = "1".to_owned();
        let there = vec![EntryDocument { id, ..cluster }];
        compared(vec![file], there, true)
    };
    for (file, cluster) in [(below("t"), before.clone()), (before, below("t"))] {
        let changes = compared(file, cluster);
        assert!(changes.is_empty(), "{changes:?}");
    }
    assert_eq!(compared(below("u"), below("t")).create.len(), 1);
}

#[test]
fn entries_are_created_changed_and_deleted_only_when_asked() {
    let there = || {
        vec![
            entry("1", "web", 1),
            entry("2", "db", 2),
            entry("3", "old", 3),
        ]
    };
    let mut web = entry("", "web", 1);
    web.hint = "x".to_owned();
    // An identifier finds an entry whose selectors change.
    let wanted = || vec![web.clone(), entry("2", "db", 22), entry("", "new", 4)];
    let changes = compared(wanted(), there(), false);
    let created = changes.create.iter().map(|one| &*one.entry.spiffe_id);
    assert_eq!(Vec::from_iter(created), ["spiffe://example.org/new"]);
    let fields: Vec<(&str, &str)> = changes
        .update
        .iter()
        .flat_map(|one| one.fields.iter().map(|field| (&*one.entry.id, field.0)))
        .collect();
    assert_eq!(fields, [("2", "selectors"), ("1", "hint")]);
    assert!(changes.delete.is_empty());
    let changes = compared(wanted(), there(), true);
    assert_eq!(changes.delete, [entry("3", "old", 3)]);
    let of_token = vec![entry("join-token-00ff", "node", 9)];
    assert!(compared(wanted(), of_token, true).delete.is_empty());
}

#[test]
fn an_entry_that_stands_twice_is_refused() {
    let twice = described(vec![entry("", "web", 1), entry("9", "web", 1)]);
    assert!(
        check_no_duplicates(&twice)
            .unwrap_err()
            .to_string()
            .contains("twice")
    );
    let twice = described(vec![entry("9", "web", 1), entry("9", "db", 1)]);
    assert!(check_no_duplicates(&twice).is_err());
    let apart = described(vec![entry("", "web", 1), entry("", "web", 2)]);
    assert!(check_no_duplicates(&apart).is_ok());
}

#[test]
fn an_entry_of_the_file_whose_selectors_change_there_is_changed() {
    let (own, also_own) = (of_file("f", 1), of_file("f", 2));
    let cluster = |id: &str, uid| EntryDocument {
        revision: 4,
        ..entry(id, "web", uid)
    };
    let there = vec![cluster(&own, 0), cluster(&also_own, 5)];
    let changes = compared(vec![entry("", "web", 5), entry("", "web", 9)], there, false);
    assert!(
        changes.create.is_empty() && changes.kept.is_empty(),
        "{changes:?}"
    );
    let [update] = &*changes.update else {
        panic!("{changes:?}");
    };
    assert_eq!((&update.entry.id, update.fields[0].0), (&own, "selectors"));
    assert_eq!(update.expected_revision, 4, "nobody changes it meanwhile");
    assert!(!update.is_stale());
}

#[test]
fn an_entry_of_somebody_else_for_the_same_identity_stays_and_is_named() {
    let mut elsewhere = entry("3", "web", 3);
    elsewhere.parent_id.push_str("-2");
    let there = || {
        vec![
            entry(&of_file("other", 1), "web", 1),
            entry("2", "web", 2),
            elsewhere.clone(),
            entry(&of_file("f", 4), "db", 4),
        ]
    };
    let changes = compared(vec![entry("", "web", 9)], there(), false);
    assert_eq!(changes.create.len(), 1);
    assert!(changes.update.is_empty());
    assert_eq!(ids(&changes.kept), ["2", &of_file("other", 1)]);

    // Nothing is said of it again as long as nothing changes.
    let mut there = there();
    there.push(entry("9", "web", 9));
    assert!(
        compared(vec![entry("", "web", 9)], there, false)
            .kept
            .is_empty()
    );
}

#[test]
fn an_entry_that_stays_below_a_parent_that_was_corrected_is_named() {
    let below = |id: &str, parent: &str, uid| EntryDocument {
        parent_id: format!("spiffe://example.org/{parent}"),
        ..entry(id, "web", uid)
    };
    let own = of_file("f", 1);
    // The selectors may have been corrected too.
    for (id, uid) in [(&*own, 1), (&*own, 2), ("2", 1)] {
        let there = vec![below(id, "wrong", uid)];
        let changes = compared(vec![below("", "node", 1)], there, false);
        assert_eq!(changes.create.len(), 1);
        assert_eq!(ids(&changes.kept), [id]);
    }
    let there = vec![below(&own, "wrong", 1)];
    let changes = compared(vec![below("", "node", 1)], there, true);
    assert!(changes.kept.is_empty(), "it is deleted: {changes:?}");
}

#[test]
fn a_file_is_stale_only_if_it_would_undo_a_later_change() {
    let there = || {
        let revision = 3;
        vec![EntryDocument {
            revision,
            ..entry("1", "web", 1)
        }]
    };
    let file = |revision, uid| {
        vec![EntryDocument {
            revision,
            ..entry("1", "web", uid)
        }]
    };
    for (revision, uid, is_stale) in [(2, 9, true), (3, 9, false), (0, 9, false), (8, 9, false)] {
        let changes = compared(file(revision, uid), there(), false);
        assert_eq!(changes.update[0].is_stale(), is_stale, "{revision}");
    }
    assert!(compared(file(2, 1), there(), false).is_empty());
}

#[test]
fn pruning_stays_in_its_scope_and_counts_what_it_could_delete() {
    let there = vec![
        entry("1", "acme/web", 1),
        entry("2", "acme/db", 2),
        entry("3", "acme2/db", 3),
        entry("join-token-00ff", "acme/node", 9),
    ];
    let scope = Scope::parse("/acme").unwrap();
    let wanted = described(vec![entry("", "acme/web", 1)]);
    let changes = EntryChanges::between(wanted, there, Some(&scope), NOW);
    assert_eq!(ids(&changes.delete), ["2"]);
    assert_eq!(changes.prunable_count, 2);
}

#[test]
fn an_entry_that_has_expired_neither_comes_back_nor_replaces_another() {
    let expired = EntryDocument {
        expires_at: ExpiryTime(1_700_000_000),
        ..entry("", "web", 9)
    };
    let changes = compared(
        vec![expired],
        vec![entry(&of_file("f", 1), "web", 1)],
        false,
    );
    assert!(changes.is_empty(), "{changes:?}");
    assert_eq!(changes.expired.len(), 1);
}
