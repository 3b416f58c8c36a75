//! Listing and revoking join tokens.

#![allow(clippy::unwrap_used, reason = "tests")]

use chaos_tests::real_processes::dev::DevCluster;
use serde_json::Value;

fn text<'a>(document: &'a Value, field: &str) -> &'a str {
    document[field].as_str().unwrap()
}

#[test]
fn tokens_are_listed_without_their_secrets_and_revoked_by_id_or_value() {
    let dev = DevCluster::start(&[]);
    let agent = dev.json(&["token", "generate"]);
    let server = dev.json(&["token", "server"]);
    let tokens_in = |state: &str| {
        let listed = dev.json(&["token", "list"]);
        let rows = listed.as_array().unwrap().iter();
        let rows = rows.filter(|row| row["state"] == state);
        rows.cloned().collect::<Vec<_>>()
    };
    let unused = tokens_in("unused");
    for (made, kind) in [(&agent, "agent"), (&server, "server")] {
        let row = unused.iter().find(|row| row["id"] == made["id"]).unwrap();
        assert_eq!(row["kind"], kind);
    }
    for format in ["table", "wide", "json", "yaml"] {
        let shown = dev.run(&["token", "list", "-o", format]).stdout;
        let shown = String::from_utf8(shown).unwrap();
        assert!(shown.contains(text(&server, "id")), "{shown}");
        assert!(!shown.contains(text(&agent, "token")) && !shown.contains(text(&server, "token")));
    }

    let revoked = dev.json(&["token", "delete", text(&agent, "token")]);
    assert_eq!(revoked[0]["id"], agent["id"]);
    // The token of the cluster's own agent cannot be revoked, which must not leave the other one valid.
    let used = tokens_in("used");
    let output = dev.run(&["token", "revoke", text(&used[0], "id"), text(&server, "id")]);
    assert_eq!(tokens_in("unused"), Vec::<Value>::new());
    let notes = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(6), "{notes}");
    let advice = notes.split("`mintmark ").nth(1).unwrap();
    let advice: Vec<&str> = advice.split('`').next().unwrap().split(' ').collect();
    assert_eq!(advice[..2], ["agent", "ban"]);
    dev.json(&advice);

    let again = dev.run(&["token", "revoke", text(&agent, "token")]);
    let notes = String::from_utf8(again.stderr).unwrap();
    assert_eq!(again.status.code(), Some(3), "{notes}");
    assert!(!notes.contains(text(&agent, "token")), "{notes}");
}
