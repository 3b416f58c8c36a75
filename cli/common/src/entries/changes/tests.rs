use super::*;
use crate::entries::document::SelectorDocument;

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

#[test]
fn an_id_takes_precedence_over_equal_selectors() {
    let existing = [entry("1", "web", 1), entry("2", "db", 2)];
    let mut db = entry("", "db", 2);
    db.selectors.reverse();
    let found = find_existing(
        &[&entry("", "web", 1), &entry("1", "web", 9), &db],
        &existing,
    );
    assert_eq!(found, [None, Some(&existing[0]), Some(&existing[1])]);
    assert_eq!(differences(&existing[1], &db), []);
}

#[test]
fn an_agent_is_the_same_before_and_after_it_joined() {
    let below = |token: &str| EntryDocument {
        parent_id: format!("spiffe://example.org/spire/agent/join_token/{token}"),
        ..entry("", "web", 1)
    };
    // SHA-256 of "t".
    let before = below("sha256-e3b98a4da31a127d4bde6e43033f66ba274cab0eb7eb1c70ec41402bf6273dd8");
    assert_eq!(key(&before), key(&below("t")));
    assert_eq!(differences(&before, &below("t")), []);
    assert_ne!(key(&below("u")), key(&below("t")));
}
