//! `apply` gives and keeps only the access that the files declare.

use super::{Cluster, entry};

const GRANT: &str = "grants: [{who: ['oidc:group:ops'], role: auditor}]\n";
const READS: &str = "secrets: [{name: db, allow: ['spiffe://example.org/web']}]\n";
const PRUNE: &str = "apply -f a.yaml --prune";

impl Cluster {
    pub(super) fn with_secret() -> Self {
        let cluster = Self::start();
        cluster.write("value", "hunter2");
        cluster.run(0, "secret put db --file value");
        cluster
    }

    fn declare(&self, owner: &str, entries: &str, more: &str) {
        self.write(
            &format!("{owner}.yaml"),
            format!("owner: {owner}\n{more}entries:\n{entries}"),
        );
    }

    fn id_of(&self, uid: u32) -> String {
        let found = self.json(0, &format!("entry list --selector unix:uid:{uid}"));
        found[0]["id"].as_str().unwrap().to_owned()
    }

    fn readers(&self) -> Vec<String> {
        serde_json::from_value(self.json(0, "dump secrets")["secrets"][0]["allow"].take()).unwrap()
    }
}

fn web(uid: u32, more: &str) -> String {
    entry("web", more).replace("uid:1", &format!("uid:{uid}"))
}

#[test]
fn an_ambiguous_edit_is_refused_until_the_files_have_ids() {
    let cluster = Cluster::with_secret();
    cluster.declare("a", &(web(1, "") + &web(2, "")), "");
    cluster.run(0, PRUNE);
    let [app, sidecar] = [1, 2].map(|uid| cluster.id_of(uid));
    cluster.run(0, &format!("secret allow db {app}"));
    let before = cluster.run(0, "dump");
    for uids in [&[3, 4][..], &[2, 3], &[3, 1], &[3]] {
        cluster.declare(
            "a",
            &String::from_iter(uids.iter().map(|uid| web(*uid, ""))),
            "",
        );
        cluster.refuses(1, PRUNE, "MM-3837");
        cluster.refuses(6, &format!("entry {PRUNE}"), "MM-3837");
        assert_eq!(cluster.run(0, "dump"), before);
    }
    cluster.declare(
        "a",
        &(web(3, &format!(", id: {app}")) + &web(4, &format!(", id: {sidecar}"))),
        "",
    );
    cluster.run(0, PRUNE);
    assert_eq!(cluster.readers(), [cluster.id_of(3)]);
}

#[test]
fn a_secret_is_withdrawn_before_its_entry_matches_other_processes() {
    let cluster = Cluster::with_secret();
    cluster.declare("a", &web(1, ""), READS);
    cluster.run(0, PRUNE);
    cluster.declare("a", &web(2, ""), "secrets: [{name: db, allow: []}]\n");
    cluster.refuses(1, "apply -f a.yaml", "MM-3837");
    let named = web(2, &format!(", id: {}", cluster.id_of(1)));
    cluster.write(
        "named.yaml",
        format!("owner: a\nsecrets: [{{name: db, allow: []}}]\nentries:\n{named}"),
    );
    cluster.refuses(1, "apply -f named.yaml", "would pass on a secret");
    assert_eq!(
        cluster.changes(0, PRUNE),
        ["applied delete secret-access", "applied update entry"]
    );
}

#[test]
fn access_that_the_files_still_mention_is_not_pruned() {
    let cluster = Cluster::with_secret();
    cluster.write("plain.yaml", web(1, ", id: web"));
    cluster.run(0, "entry create -f plain.yaml");
    cluster.run(0, "secret allow db web");
    cluster.declare("a", "", READS);
    assert_eq!(cluster.changes(1, PRUNE), ["failed create secret-access"]);

    cluster.declare("a", &web(2, ""), "");
    cluster.run(0, PRUNE);
    cluster.declare("a", &web(3, ""), "moved_to: b\n");
    assert_eq!(cluster.changes(1, PRUNE), ["failed update entry"]);

    cluster.write(
        "config/a.yaml",
        format!("owner: a\nentries:\n{}", web(3, "")),
    );
    cluster.write("config/team/a.yaml", web(2, ""));
    cluster.refuses(2, "entry apply -f config --prune", "team was not searched");
    cluster.run(0, "entry apply -f config -f config/team --prune");
    assert_eq!(cluster.count("entry list"), 3);
}

#[test]
fn a_grant_without_a_recorded_owner_is_reported_and_can_be_protected() {
    let cluster = Cluster::start();
    // As in release 0.4, the grant's ID only begins with the hash of `a`.
    cluster.write("a/grant.yaml", GRANT);
    cluster.run(0, "apply -f a");
    cluster.write("ended.yaml", GRANT.replace('}', ", until: 2020-01-01}"));
    cluster.refuses(0, "apply -f ended.yaml", "stays in effect");
    cluster.declare("a", "", &format!("{GRANT}adopt: true\n"));
    assert_eq!(
        cluster.changes(0, PRUNE),
        ["applied create grant", "applied delete grant"]
    );
    cluster.run(0, "diff -f a.yaml --prune");
    cluster.declare("b", "", GRANT);
    cluster.refuses(1, "apply -f b.yaml", "MM-3836");
}

#[test]
fn other_files_neither_change_nor_prune_an_owners_objects() {
    let cluster = Cluster::with_secret();
    cluster.declare("a", &web(1, ", id: web"), &format!("{GRANT}{READS}"));
    cluster.run(0, PRUNE);
    cluster.declare("b", &entry("b", ""), "");
    cluster.run(0, "apply -f b.yaml");
    let before = cluster.run(0, "dump");
    cluster.declare("b", &web(1, ", hint: b"), &format!("{GRANT}adopt: true\n"));
    assert_eq!(
        cluster.changes(1, "apply -f b.yaml"),
        ["failed update entry", "failed update grant"]
    );
    cluster.declare(
        "b",
        &entry("b", ""),
        "exclusive: [entries]\nsecrets: [{name: db, allow: []}]\n",
    );
    cluster.refuses(
        0,
        "apply -f b.yaml --prune",
        "db for spiffe://example.org/web",
    );
    cluster.write("plain.yaml", web(1, ", hint: plain"));
    cluster.refuses(6, "entry apply -f plain.yaml --prune", "MM-3836");
    assert_eq!(cluster.run(0, "dump"), before);

    cluster.declare("b", "", "secrets: [{name: db, allow: [web]}]\n");
    cluster.refuses(1, "apply -f b.yaml", "add `exclusive: [secrets]`");
    cluster.declare(
        "b",
        "",
        "exclusive: [secrets]\nsecrets: [{name: db, allow: []}]\n",
    );
    cluster.run(0, "apply -f b.yaml --prune");
    assert_eq!(cluster.readers(), [""; 0]);
}

#[test]
fn access_that_cannot_be_pruned_is_reported() {
    let cluster = Cluster::with_secret();
    let both = web(1, "") + &entry("old", "");
    cluster.declare(
        "a",
        &both,
        &format!("{GRANT}{READS}issuers: [{{name: github}}]\n"),
    );
    cluster.run(0, PRUNE);
    cluster.declare("a", &both, GRANT);
    cluster.refuses(0, PRUNE, "db for spiffe://example.org/web");
    cluster.refuses(0, PRUNE, "issuer  github");

    cluster.declare("renamed", &web(1, ""), "");
    cluster.refuses(1, "apply -f renamed.yaml --prune", "it belongs to a");
    cluster.declare("renamed", &web(1, ""), "moved_from: a\n");
    for left in ["example.org/old", "oidc:group:ops"] {
        cluster.refuses(0, "apply -f renamed.yaml --prune", left);
    }
}

#[test]
fn objects_from_a_dump_are_reported_until_they_are_adopted() {
    let cluster = Cluster::start();
    cluster.write("plain.yaml", web(1, "") + &entry("old", ""));
    cluster.run(0, "entry create -f plain.yaml");
    cluster.run(0, "grant create --who oidc:group:ops --role auditor");
    let dump = cluster.run(0, "dump entries grants").0;
    cluster.declare("a", &web(1, ""), "");
    for expected in ["Add `adopt: true`", "example.org/old", "oidc:group:ops"] {
        cluster.refuses(0, PRUNE, expected);
    }
    cluster.write("a.yaml", format!("owner: a\nadopt: true\n{dump}"));
    cluster.run(0, PRUNE);
    cluster.declare(
        "a",
        &web(1, ""),
        "grants: [{who: ['oidc:group:admins'], role: admin}]\n",
    );
    assert_eq!(
        cluster.changes(0, PRUNE)[1..],
        ["applied delete grant", "applied delete entry"]
    );
}

#[test]
fn critical_and_denied_entries_hold_back_nothing_else() {
    let cluster = Cluster::with_secret();
    cluster.sign_in("admin");
    let policy = "policy: |\n  package mintmark\n  deny contains \"no\" if \"unix:uid:0\" in input.entry.selectors\n";
    cluster.declare("a", &entry("old", ""), &format!("{GRANT}{policy}"));
    cluster.run(0, PRUNE);
    cluster.run(0, "governance approvals --require 1");
    let mut entries = String::from_iter((0..30).map(|n| entry(&format!("app/{n}"), "")));
    entries += &(entry("ops", ", admin: true") + &web(0, "") + &entry("ops2", ", admin: true"));
    cluster.declare("a", &entries, "secrets: [{name: gone, allow: []}]\n");
    let line = format!("{PRUNE} --context ci");
    cluster.refuses(1, &format!("{line} --dry-run"), "34 planned, 2 failed");
    cluster.refuses(1, &line, "32 applied, 2 pending, 2 failed");
    assert_eq!(
        ["entry list", "grant list", "request list"].map(|line| cluster.count(line)),
        [30, 2, 2]
    );
}

#[test]
fn a_dry_run_predicts_the_order_and_outcome_of_every_change() {
    let cluster = Cluster::with_secret();
    cluster.sign_in("admin");
    // The two values of `kind` conflict for one entry, so its evaluation fails.
    let policy = r#"policy: |
  package mintmark
  deny contains "no" if "unix:uid:0" in input.entry.selectors
  kind := 1 if endswith(input.entry.spiffe_id, "/odd")
  kind := 2 if endswith(input.entry.spiffe_id, "/odd")
  deny contains "never" if kind == 3
"#;
    cluster.declare("a", &(entry("old", "") + &entry("kept", "")), policy);
    cluster.run(0, PRUNE);
    cluster.run(0, "governance approvals --require 1");
    let entries = [
        entry("kept", ", hint: edited"),
        web(0, ""),
        entry("ops", ", admin: true"),
        entry("odd", ""),
        entry("mintmark/operator/x", ""),
        entry("new", ""),
    ];
    cluster.declare("a", &entries.concat(), READS);
    let predicted = cluster.changes(1, &format!("{PRUNE} --context ci --dry-run"));
    assert_eq!(cluster.count("request list"), 0);
    let real = [
        "failed create entry",
        "pending create entry",
        "failed create entry",
        "failed create entry",
        "applied create entry",
        "applied update entry",
        "skipped create secret-access",
        "applied delete entry",
    ];
    assert_eq!(cluster.changes(1, &format!("{PRUNE} --context ci")), real);
    let real = real.map(|one| one.replace("pending", "applied"));
    assert_eq!(predicted, real.map(|one| one.replace("applied", "planned")));
}

/// Each service has its own edit of the entries `a` (UID 1) and `b` (UID 2), and may add `c`. UID 0 stands for no entry.
#[test]
fn entries_take_over_each_others_selectors_in_one_run() {
    let is_distinct =
        |uids: &[u32; 3]| (1..4).all(|uid| uids.iter().filter(|one| **one == uid).count() < 2);
    let edits = (0..64)
        .map(|n| [n % 4, n / 4 % 4, n / 16])
        .filter(is_distinct);
    let edits = Vec::from_iter(edits.filter(|uids| uids[..2] != [2, 1]));
    let file = |edits: &[[u32; 3]]| {
        let mut text = String::new();
        for (service, uids) in edits.iter().enumerate() {
            for (id, uid) in ["a", "b", "c"].iter().zip(uids).filter(|one| *one.1 > 0) {
                text += &web(*uid, &format!(", id: {id}{service}"))
                    .replace("/web", &format!("/web{service}"));
            }
        }
        text
    };
    for connection in ["", " --context ci"] {
        let cluster = Cluster::start();
        cluster.sign_in("admin");
        let line = format!("{PRUNE} --prune-max 100{connection}");
        cluster.declare("a", &file(&vec![[1, 2, 0]; edits.len()]), "");
        cluster.run(0, &line);

        cluster.declare("a", &file(&[[2, 1, 0]]), "");
        for flag in [" --dry-run", ""] {
            let swap = cluster.changes(1, &format!("apply -f a.yaml{connection}{flag}"));
            assert_eq!(swap, ["failed update entry", "skipped update entry"]);
        }

        cluster.declare("a", &file(&edits), "");
        let predicted = cluster.changes(8, &format!("{line} --dry-run")).join(",");
        assert_eq!(
            cluster.changes(0, &line).join(","),
            predicted.replace("planned", "applied")
        );
        assert!(cluster.changes(0, &line).is_empty());
    }
}

#[test]
fn a_takeover_waits_for_the_approval_that_frees_its_selectors() {
    let cluster = Cluster::start();
    cluster.sign_in("admin");
    cluster.declare("a", &(web(1, ", id: a") + &web(2, ", id: b")), "");
    cluster.run(0, PRUNE);
    cluster.run(0, "governance approvals --require 1");
    cluster.declare(
        "a",
        &(web(2, ", id: a") + &web(3, ", id: b, admin: true")),
        "",
    );
    let changes = cluster.changes(8, &format!("{PRUNE} --context ci"));
    assert_eq!(changes, ["pending update entry", "skipped update entry"]);
}

#[test]
fn entry_apply_revokes_before_it_waits_for_an_approval() {
    let cluster = Cluster::start();
    cluster.sign_in("admin");
    cluster.write("a.yaml", entry("old", ""));
    cluster.run(0, "entry apply -f a.yaml");
    cluster.run(0, "governance approvals --require 1");
    cluster.write("a.yaml", entry("ops", ", admin: true") + &web(1, ""));
    std::thread::scope(|scope| {
        let run = scope.spawn(|| cluster.output("entry apply -f a.yaml --prune --context ci"));
        while cluster.count("request list") == 0 && !run.is_finished() {}
        let entries = cluster.run(0, "dump entries").0;
        let requests = cluster.json(0, "request list");
        cluster.run(
            0,
            &format!("request deny {}", requests[0]["id"].as_str().unwrap()),
        );
        assert!(
            entries.contains("/web") && !entries.contains("/old"),
            "{entries}"
        );
        assert!(!run.join().unwrap().status.success());
    });
}

#[test]
fn the_callers_admin_grant_outlives_a_move_that_awaits_approval() {
    let cluster = Cluster::start();
    let selector = cluster.sign_in("admin");
    cluster.run(0, "governance approvals --require 1");
    cluster.declare(
        "a",
        "",
        &format!("moved_from: platform\ngrants: [{{who: ['{selector}'], role: admin}}]\n"),
    );
    assert_eq!(
        cluster.changes(8, "apply -f a.yaml --context ci"),
        ["pending create grant", "skipped delete grant"]
    );
}

#[test]
fn the_callers_admin_entry_outlives_a_replacement_that_is_denied() {
    let cluster = Cluster::start();
    let policy = "policy: |\n  package mintmark\n  deny contains \"no\" if \"unix:uid:0\" in input.entry.selectors\n";
    let entries = web(1, ", id: old, admin: true") + &web(2, ", id: new") + &entry("gone", "");
    cluster.declare("a", &entries, policy);
    cluster.run(0, "apply -f a.yaml");
    cluster.run(
        0,
        "x509 mint --spiffe-id spiffe://example.org/web --write web",
    );
    cluster.add_context();
    let line = "apply -f a.yaml --prune --context ci --identity ./web";
    let moved = |uid| web(1, ", id: old") + &web(uid, ", id: new, admin: true");
    // The policy denies the whole request, whereas a duplicate fails only one entry.
    cluster.declare("a", &moved(1).replacen("uid:1", "uid:3", 1), policy);
    let (dry_run, held) = (
        format!("{line} --dry-run"),
        ["failed update entry", "skipped update entry"],
    );
    let expected = |deletion| [&held[..], &[deletion]].concat();
    assert_eq!(
        cluster.changes(1, &dry_run),
        expected("planned delete entry")
    );
    cluster.declare("a", &moved(0), policy);
    assert_eq!(
        cluster.changes(1, &dry_run),
        expected("planned delete entry")
    );
    assert_eq!(cluster.changes(1, line), expected("applied delete entry"));
    cluster.declare("a", &moved(2), policy);
    assert_eq!(cluster.changes(0, line), ["applied update entry"; 2]);
}

#[test]
fn a_tenant_recreates_its_dump_beside_changes_that_it_may_not_make() {
    let cluster = Cluster::start();
    cluster.sign_in("tenant, scope: /acme");
    let scoped = |text: String| text.replace("example.org/", "example.org/acme/");
    cluster.declare(
        "a",
        &scoped(web(1, "") + &entry("ops", ", admin: true")),
        GRANT,
    );
    cluster.refuses(1, "apply -f a.yaml --context ci", "1 applied, 2 failed");
    cluster.write("dump.yaml", cluster.run(0, "dump entries --context ci").0);
    cluster.run(0, &format!("entry delete {}", cluster.id_of(1)));
    assert_eq!(
        cluster.changes(0, "apply -f dump.yaml --context ci"),
        ["applied create entry"]
    );
    cluster.run(0, "diff -f dump.yaml --context ci");
}

#[test]
fn an_entry_outside_the_files_neither_stops_a_run_nor_gets_a_secret() {
    let cluster = Cluster::with_secret();
    cluster.write("trial.yaml", web(2, ""));
    cluster.run(0, "entry create -f trial.yaml");
    cluster.declare("a", &web(1, ""), READS);
    cluster.run(0, PRUNE);
    assert_eq!(cluster.readers(), [cluster.id_of(1)]);

    // More temporary entries than the default limit of --prune.
    for uid in 3..14 {
        let ids = "--spiffe-id spiffe://example.org/web --parent-id spiffe://example.org/node";
        cluster.run(
            0,
            &format!("entry create {ids} --selector unix:uid:{uid} --expires-at 8h"),
        );
    }
    cluster.declare("a", &web(1, ""), "exclusive: [entries]\n");
    assert_eq!(cluster.changes(0, PRUNE), ["applied delete entry"; 12]);
}

#[test]
fn an_incomplete_checkout_is_not_pruned() {
    let cluster = Cluster::start();
    cluster.write("config/a.yaml", format!("owner: a\n{GRANT}"));
    for text in ["# Generated\n", "---\n", "null\n", "{}", "entries:\n"] {
        cluster.write("config/b.yaml", text);
        cluster.refuses(2, "apply -f config --prune", "b.yaml declares nothing");
    }
    cluster.write("config/b.yaml", "entries: []");
    let (plan, _) = cluster.run(8, "diff -f config --prune");
    assert!(plan.contains("until: none → permanent"), "{plan}");
    cluster.write("config/team/.git", "");
    cluster.refuses(2, "apply -f config --prune", "team declares nothing");
}

#[test]
fn simultaneous_runs_succeed_and_create_each_object_once() {
    let cluster = Cluster::with_secret();
    let others = String::from_iter((0..20).map(|n| entry(&format!("app/{n}"), "")));
    cluster.declare("a", &(web(1, "") + &others), &format!("{GRANT}{READS}"));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| cluster.run(0, PRUNE));
        }
    });
    assert_eq!(
        ["entry list", "grant list"].map(|line| cluster.count(line)),
        [21, 2]
    );
    cluster.run(0, "diff -f a.yaml --prune");
}
