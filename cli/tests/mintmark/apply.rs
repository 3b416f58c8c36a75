//! `mintmark apply`, `diff` and `dump` against a real server.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "tests of a process, from outside"
)]

mod access;
mod random_edits;

use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

use crate::server_process::{Running, configuration, field, wait_until};

const EVERYTHING: &str = r#"
owner: platform
settings:
  ttl_x509_svid: 30m
  pq: off
  jwt_key: es256
issuers:
  - name: github
federations:
  - trust_domain: partner.test
    bundle_file: partner.pem
entries:
  - spiffe_id: spiffe://example.org/web
    parent_id: spiffe://example.org/node
    selectors: ["unix:uid:1000"]
    federates_with: [partner.test]
  - spiffe_id: spiffe://example.org/deploy
    parent_id: spiffe://example.org/spire/issuer/github
    selectors: ["github:repository_id:7"]
    admin: true
grants:
  - who: ["oidc:group:acme"]
    role: tenant
    scope: /acme
    review_by: 2100-01-31
secrets:
  - name: db
    allow: [spiffe://example.org/web]
policy: |
  package mintmark
  deny contains "no" if "unix:uid:0" in input.entry.selectors
"#;

pub struct Cluster {
    _server: Running,
    pub directory: TempDir,
}

impl Cluster {
    fn start() -> Self {
        let cluster = Self::without_governance();
        cluster.run(0, "governance enable --who oidc:group:admins");
        cluster
    }

    fn without_governance() -> Self {
        Self::with_configuration("")
    }

    pub fn with_configuration(more: &str) -> Self {
        let directory = TempDir::new().unwrap();
        let mut server = Running::start(&configuration(directory.path(), more));
        let http = field(&server.until("server started"), "http");
        wait_until(&http, "/ready", |code, _| code == 200);
        Self {
            _server: server,
            directory,
        }
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    /// Without `--context`, the command uses the admin socket.
    fn output(&self, line: &str) -> Output {
        let directory = self.directory.path();
        let mut command = Command::new(env!("CARGO_BIN_EXE_mintmark"));
        command
            .env_clear()
            .env("HOME", directory)
            .current_dir(directory);
        if !line.contains("--context") && !line.starts_with("context add") {
            command.env("MINTMARK_SERVER_SOCKET", directory.join("admin.sock"));
        }
        command.args(line.split(' ')).output().unwrap()
    }

    /// Checks the exit code, and returns stdout and stderr.
    pub fn run(&self, code: i32, line: &str) -> (String, String) {
        let output = self.output(line);
        let [out, err] = [output.stdout, output.stderr].map(|one| String::from_utf8(one).unwrap());
        assert_eq!(output.status.code(), Some(code), "{line}\n{out}{err}");
        (out, err)
    }

    pub fn json(&self, code: i32, line: &str) -> Value {
        serde_json::from_str(&self.run(code, &format!("{line} -o json")).0).unwrap()
    }

    /// Returns the status, verb and kind of each change.
    fn changes(&self, code: i32, line: &str) -> Vec<String> {
        let report = self.json(code, line);
        let words = |one: &Value| {
            ["status", "change", "kind"]
                .map(|key| one[key].as_str().unwrap())
                .join(" ")
        };
        report["changes"]
            .as_array()
            .unwrap()
            .iter()
            .map(words)
            .collect()
    }

    fn count(&self, line: &str) -> usize {
        self.json(0, line).as_array().unwrap().len()
    }

    pub fn refuses(&self, code: i32, line: &str, expected: &str) {
        let (_, err) = self.run(code, line);
        assert!(err.contains(expected), "{line}: no {expected} in {err}");
    }

    fn write_everything(&self) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut root = rcgen::CertificateParams::default();
        root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        root.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        let root = root.self_signed(&key).unwrap().der().to_vec();
        self.write(
            "config/partner.pem",
            mintmark_identity::pem::encode_certificates([&root]),
        );
        self.write("config/all.yaml", EVERYTHING);
        self.write("value", "hunter2");
        self.run(0, "secret put db --file value");
    }

    fn add_context(&self) {
        let invitation = self.json(0, "context invite --name ci");
        self.run(
            0,
            invitation["command"]
                .as_str()
                .unwrap()
                .strip_prefix("mintmark ")
                .unwrap(),
        );
    }

    /// Signs in with an API key as the context `ci`, and returns the key's selector.
    pub fn sign_in(&self, role: &str) -> String {
        let key = self.json(0, "key create ci --ttl 1d --write ci.key");
        let selector = key["selector"].as_str().unwrap().to_owned();
        self.write(
            "ci.yaml",
            format!("owner: platform\ngrants:\n- {{who: [\"{selector}\"], role: {role}}}\n"),
        );
        self.run(0, "apply -f ci.yaml");
        self.add_context();
        self.run(0, "login --context ci --api-key-file ci.key");
        selector
    }
}

fn entry(name: &str, more: &str) -> String {
    format!(
        "- {{spiffe_id: \"spiffe://example.org/{name}\", parent_id: \"spiffe://example.org/node\", \
         selectors: [\"unix:uid:1\"]{more}}}\n"
    )
}

#[test]
fn the_guide_works_as_written() {
    let guide = include_str!("../../../docs/guides/configuration-as-code.md");
    let (_, file) = guide.split_once("```yaml\n").unwrap();
    let (file, _) = file.split_once("```").unwrap();
    let cluster = Cluster::without_governance();
    let directory = cluster.directory.path();
    let binaries = std::path::Path::new(env!("CARGO_BIN_EXE_mintmark"))
        .parent()
        .unwrap();
    let lines = guide.lines().filter_map(|line| line.strip_prefix("    "));
    let mut commands =
        lines.filter(|line| line.contains("mintmark ") || line.starts_with("mkdir "));
    let mut run_next = |codes: &[i32]| {
        for code in codes {
            let line = commands.next().unwrap();
            let output = Command::new("/bin/sh")
                .args(["-ec", line])
                .env_clear()
                .env("PATH", format!("{}:/usr/bin:/bin", binaries.display()))
                .env("HOME", directory)
                .env("MINTMARK_SERVER_SOCKET", directory.join("admin.sock"))
                .env("MINTMARK_AGENT_SOCKET", directory.join("agent.sock"))
                .current_dir(directory)
                .output()
                .unwrap();
            assert_eq!(output.status.code(), Some(*code), "{line}\n{output:?}");
        }
    };
    run_next(&[0, 0, 0]);
    cluster.write("config/cluster.yaml", file);
    run_next(&[8, 0, 0]);
    assert_eq!(cluster.count("grant list"), 2);

    let grants = file.find("grants:").unwrap()..file.find("secrets:").unwrap();
    let mut edited = file.to_owned();
    edited.replace_range(grants, "");
    cluster.write("config/cluster.yaml", edited);
    run_next(&[0]);
    assert_eq!(cluster.count("grant list"), 1);

    // "Start from an existing cluster"
    run_next(&[0, 0, 0]);
    assert_eq!(commands.next(), None);
}

#[test]
fn every_kind_is_applied_once_and_a_dump_shows_no_difference() {
    let cluster = Cluster::start();
    cluster.write_everything();
    let before = cluster.run(0, "dump").0;
    cluster.refuses(8, "apply -f config --dry-run", "MM-3831");
    assert_eq!(cluster.run(0, "dump").0, before);

    assert_eq!(cluster.changes(0, "apply -f config").len(), 8);
    assert_eq!(cluster.changes(0, "apply -f config --prune"), [""; 0]);
    for (name, line) in [("dump.yaml", "dump"), ("dump.json", "dump -o json")] {
        let dump = cluster.run(0, line).0;
        assert!(!dump.contains("hunter2"));
        cluster.write(name, dump);
        let report = cluster.json(0, &format!("diff -f {name}"));
        assert_eq!(report["unchanged"], 9, "{report}");
    }

    let edited = EVERYTHING
        .replace("30m", "20m")
        .replace("uid:1000", "uid:1001")
        .replace("2100-", "2101-");
    cluster.write("config/all.yaml", edited.replace("\"no\"", "\"never\""));
    let updates =
        ["settings", "entry", "grant", "policy"].map(|kind| format!("applied update {kind}"));
    assert_eq!(cluster.changes(0, "apply -f config"), updates);
    cluster.write("config/all.yaml", EVERYTHING);
    let reverted = cluster.changes(8, "diff -f config");
    assert!(
        !reverted.concat().contains("grant"),
        "a review is not undone: {reverted:?}"
    );
}

#[test]
fn pruning_deletes_only_what_the_files_own() {
    let cluster = Cluster::start();
    cluster.write_everything();
    cluster.run(0, "apply -f config");
    let grant = "grants:\n- {who: [\"oidc:group:audit\"], role: auditor}\n";
    cluster.write(
        "other/config/a.yaml",
        format!("{grant}entries:\n{}", entry("other", "")),
    );
    cluster.refuses(2, "apply -f other/config --prune", "MM-3834");
    cluster.write("other/config/owner.yaml", "owner: other");
    assert_eq!(cluster.changes(0, "apply -f other/config --prune").len(), 2);

    cluster.write("config/all.yaml", "owner: platform\n");
    cluster.refuses(2, "apply -f config --prune", "MM-3208");
    let rest = "owner: platform\nsecrets:\n- {name: db, allow: []}\n";
    cluster.write("config/all.yaml", rest);
    cluster.refuses(0, "apply -f config", "remain in the cluster (4)");
    cluster.refuses(
        2,
        "apply -f config --prune --prune-max 1",
        "add `--prune-max 2`",
    );
    let deleted =
        |kinds: &[&str]| Vec::from_iter(kinds.iter().map(|kind| format!("applied delete {kind}")));
    let pruned = cluster.changes(0, "apply -f config --prune --prune-max 2");
    assert_eq!(
        pruned,
        deleted(&["secret-access", "grant", "entry", "entry"])
    );
    assert_eq!(
        (cluster.count("entry list"), cluster.count("grant list")),
        (1, 2)
    );

    cluster.write(
        "config/all.yaml",
        format!("{rest}exclusive: [issuers, federations, policy]"),
    );
    let pruned = cluster.changes(0, "apply -f config --prune");
    assert_eq!(pruned, deleted(&["policy", "federation", "issuer"]));
    cluster.write("config/all.yaml", format!("{rest}exclusive: [grants]"));
    for expected in ["MM-3835", "no admin grant would remain"] {
        cluster.refuses(6, "apply -f config --prune", expected);
    }
    assert_eq!(cluster.count("grant list"), 2);
}

#[test]
fn one_invalid_file_stops_everything() {
    let cluster = Cluster::start();
    cluster.write(
        "config/a.yaml",
        format!(
            "issuers: [{{name: github}}]\nentries:\n{}",
            entry("web", "")
        ),
    );
    let before = cluster.run(0, "dump").0;
    cluster.write("api.key", "hunter2");
    let foreign = format!(
        "entries:\n{}",
        entry("db", "").replace("example.org", "other.org")
    );
    for (text, expected) in [
        ("grnats: []", "did you mean `grants`"),
        (
            "settings: {ttl_x509svid: 1h}",
            "did you mean `ttl_x509_svid`",
        ),
        ("settings: {pq: maybe}", "hybrid"),
        ("settings:\n  oidc_issuer:\n", "has no value"),
        ("settings: {ttl_ca: 6h, ttl_x509_svid: 5h}", "ttl.x509_svid"),
        (
            "issuers: [{name: github}]",
            "already declared in config/a.yaml",
        ),
        ("issuers: [{name: gitlab, keys: none}]", "invalid keys"),
        (
            "federations: [{trust_domain: partner.test}]",
            "needs a `url`",
        ),
        (
            "grants: [{who: ['a:b'], role: auditor, until: 8h}]",
            "need a date",
        ),
        (
            "grants:\n- who: ['a:b']\n  role: admin\n  until:\n",
            "line 4: `until` has no value",
        ),
        (
            &entry("db", ", expires_at: null"),
            "`expires_at` has no value",
        ),
        ("issuers:\n- name: gitlab\n  url:\n", "`url` has no value"),
        (
            "entries: []\nentries: []",
            "line 2: duplicate key `entries`: merge",
        ),
        ("adopt: true", "require an `owner`"),
        (
            "secrets: [{name: db, value: hunter2}]",
            "unknown field `value`",
        ),
        ("policy: package other", "`other`"),
        ("policy_file: ../api.key", "no `package` line"),
        ("kind: ClusterSPIFFEID", "kubectl apply"),
        (&foreign, "not in the cluster's trust domain"),
        ("", "it is empty"),
    ] {
        cluster.write("config/z.yaml", text);
        let (_, err) = cluster.run(2, "apply -f config");
        assert!(
            err.contains(expected) && err.contains("z.yaml") && !err.contains("hunter2"),
            "{text}: {err}"
        );
    }
    cluster.write("config/z.yaml", "entires: []");
    cluster.refuses(2, "apply -f config", "MM-3830");
    assert_eq!(cluster.run(0, "dump").0, before);
}

#[test]
fn files_are_read_as_people_save_them() {
    let cluster = Cluster::start();
    let text = |name| format!("entries:\n{}", entry(name, ""));
    let utf16 = format!("\u{feff}{}", text("a"));
    cluster.write(
        "config/a.YML",
        Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes)),
    );
    let documents = format!("\u{feff}---\n{}---\n{}---\n", text("b"), text("c"));
    cluster.write("config/team/b.yaml", documents.replace('\n', "\r\n"));
    cluster.write("config/team/deeper/list.yaml", entry("d", ""));
    cluster.write("config/comments.yaml", "# Nothing yet.\n");
    for ignored in [
        "a.yaml~",
        "a.yaml.bak",
        "#a.yaml#",
        ".a.yaml.swp",
        ".git/a.yaml",
        "README.md",
    ] {
        cluster.write(&format!("config/{ignored}"), "[");
    }
    let config = cluster.directory.path().join("config");
    std::os::unix::fs::symlink(&config, config.join("loop")).unwrap();
    assert_eq!(
        cluster.changes(0, "apply -f config"),
        ["applied create entry"; 4]
    );

    std::os::unix::fs::symlink("unmounted", config.join("shared")).unwrap();
    cluster.refuses(2, "diff -f config", "cannot read config/shared");
}

#[test]
fn a_rejected_change_is_reported_and_does_not_postpone_deletions() {
    let cluster = Cluster::start();
    let file = |entries: String| cluster.write("a.yaml", format!("owner: a\nentries:\n{entries}"));
    file(entry("old", ""));
    cluster.run(0, "apply -f a.yaml");
    let rejected = entry("job", "").replace("/node", "/spire/issuer/github");
    cluster.run(0, "issuer add github");
    file(entry("new", "") + &rejected);
    let outcome = [
        "applied create entry",
        "failed create entry",
        "applied delete entry",
    ];
    assert_eq!(cluster.changes(1, "apply -f a.yaml --prune"), outcome);
    cluster.refuses(1, "apply -f a.yaml --prune", "MM-3832");
    cluster.refuses(1, "apply -f a.yaml --prune", "1 failed, 1 unchanged");
    assert_eq!(cluster.count("entry list"), 1);
}

#[test]
fn pruning_warns_that_pods_keep_their_certificates() {
    let cluster = Cluster::start();
    // A tenant cannot look up whether any pod has a certificate, and so always gets the note.
    cluster.sign_in("tenant, scope: /acme");
    let entries = |names: &[&str]| {
        let lines: String = names.iter().map(|name| entry(name, "")).collect();
        lines.replace("example.org/", "example.org/acme/")
    };
    let warns = |command: &str, file: String| {
        cluster.write("a.yaml", file);
        let (_, err) = cluster.run(0, &format!("{command} -f a.yaml --prune --context ci"));
        err.contains("cannot be notified")
    };
    let owned = |names: &[&str]| format!("owner: acme\nentries:\n{}", entries(names));
    assert!(!warns("apply", owned(&["a", "b", "c"])));
    assert!(warns("apply", owned(&["a", "b"])));
    assert!(warns("entry apply", owned(&["a"])));
}

#[test]
fn an_operator_cannot_prune_their_own_admin_grant() {
    let cluster = Cluster::start();
    let selector = cluster.sign_in("admin");
    cluster.write(
        "a.yaml",
        format!("owner: platform\nentries:\n{}", entry("web", "")),
    );
    cluster.refuses(6, "apply -f a.yaml --prune --context ci", &selector);
    assert_eq!(cluster.count("entry list"), 0);
    cluster.run(0, "apply -f a.yaml -f ci.yaml --prune --context ci");
}

#[test]
fn a_second_run_opens_no_second_approval_request() {
    let cluster = Cluster::start();
    cluster.sign_in("admin");
    cluster.write_everything();
    cluster.write(
        "config/ops.yaml",
        format!("entries:\n{}", entry("ops", ", admin: true")),
    );
    cluster.run(0, "governance approvals --require 1");
    let apply = "apply -f config --context ci";
    let requests = |line| {
        let report = cluster.json(8, line);
        let changes = report["changes"].as_array().unwrap().iter();
        Vec::from_iter(changes.filter_map(|one| Some(one["request"].as_str()?.to_owned())))
    };
    let first = requests(apply);
    assert!(first.len() >= 5, "{first:?}");
    assert_eq!(requests(apply), first);
    assert_eq!(requests("diff -f config --context ci"), first);
    assert_eq!(cluster.count("request list --all"), first.len());
    cluster.refuses(8, apply, "MM-3833");
    cluster.refuses(8, apply, &format!("mintmark request approve {}", first[0]));

    // A new entry is not held up by the pending one, and does not request it again.
    cluster.write(
        "config/more.yaml",
        format!("entries:\n{}", entry("more", "")),
    );
    assert_eq!(requests(apply), first);
    assert_eq!(cluster.count("entry list"), 1);

    cluster.refuses(
        0,
        "diff -f ci.yaml --context ci",
        &format!("request deny {}", first[0]),
    );
    cluster.run(0, &format!("request deny {}", first[0]));
    let renewed = requests(apply);
    assert_ne!(renewed[0], first[0]);
    assert_eq!(renewed[1..], first[1..]);

    cluster.run(0, "apply -f config");
    cluster.run(0, apply);
}

#[test]
fn a_secret_is_not_shared_with_an_entry_whose_update_failed() {
    let cluster = Cluster::start();
    cluster.write("value", "hunter2");
    cluster.run(0, "secret put db --file value");
    let policy = "policy: |\n  package mintmark\n  deny contains \"no\" if \"unix:uid:2\" in input.entry.selectors\n";
    cluster.write("a.yaml", format!("{policy}entries:\n{}", entry("web", "")));
    cluster.run(0, "apply -f a.yaml");
    cluster.sign_in("admin");
    let edited = entry("web", "").replace("uid:1", "uid:2");
    let secrets = "secrets: [{name: db, allow: [\"spiffe://example.org/web\"]}]";
    cluster.write("a.yaml", format!("{secrets}\nentries:\n{edited}"));
    assert_eq!(
        cluster.changes(1, "apply -f a.yaml --context ci"),
        ["failed update entry", "skipped create secret-access"]
    );
}

#[test]
fn a_temporary_grant_is_not_turned_into_one_that_cannot_be_pruned() {
    let cluster = Cluster::start();
    cluster.run(
        0,
        "grant create --who oidc:group:ops --role auditor --until 8h",
    );
    let rest = format!("owner: a\nentries:\n{}", entry("web", ""));
    let grants = "grants: [{who: [\"oidc:group:ops\"], role: auditor}]";
    cluster.write("a.yaml", format!("{grants}\n{rest}"));
    cluster.run(0, "apply -f a.yaml");
    cluster.write("a.yaml", rest);
    assert_eq!(cluster.json(0, "diff -f a.yaml")["unpruned"], 1);
    let pruned = cluster.changes(0, "apply -f a.yaml --prune");
    assert_eq!(pruned, ["applied delete grant"]);
    assert_eq!(cluster.count("grant list"), 2);
}

#[test]
fn an_empty_string_clears_a_setting() {
    let cluster = Cluster::start();
    for issuer in ["https://id.example.org", ""] {
        cluster.write("a.yaml", format!("settings:\n  jwt_issuer: \"{issuer}\"\n"));
        assert_eq!(
            cluster.changes(0, "apply -f a.yaml"),
            ["applied update settings"]
        );
    }
}

/// Returns the warnings and errors of a run, in any order.
fn complaints(stderr: &str) -> std::collections::BTreeSet<&str> {
    stderr
        .lines()
        .filter(|line| !line.trim().is_empty())
        .collect()
}

#[test]
fn a_dry_run_warns_and_refuses_as_the_real_run_does() {
    let cluster = Cluster::start();
    cluster.write_everything();
    cluster.run(0, "apply -f config");
    cluster.sign_in("admin");
    let files = [
        entry("long", ", x509_svid_ttl: 100h"),
        entry("partner", ", federates_with: [partner.tset]"),
        entry("anyone", ", id: anyone").replace("unix:uid:1", "unix:path:/bin/sh"),
        entry("mintmark/operator/x", ""),
        entry("foreign", "").replace("example.org/foreign", "example.com/foreign"),
    ];
    let by_policy = entry("root", "").replace("unix:uid:1", "unix:uid:0");
    for (file, code, flags, expected) in [
        (
            files.concat(),
            2,
            "",
            &[
                "will be valid for",
                "did you mean partner.test?",
                "any user",
                "no agent serves",
                "example.com",
                "mintmark/operator/x",
            ][..],
        ),
        (by_policy.clone(), 4, " --context ci", &["policy"]),
    ] {
        cluster.write("entries.yaml", format!("entries:\n{file}"));
        let before = cluster.count("entry list");
        let (_, dry) = cluster.run(
            code,
            &format!("entry apply -f entries.yaml --dry-run{flags}"),
        );
        assert_eq!(cluster.count("entry list"), before);
        assert!(
            !cluster
                .run(0, "audit list --denied")
                .0
                .contains("example.org/root")
        );
        let (_, real) = cluster.run(code, &format!("entry apply -f entries.yaml{flags}"));
        for text in expected {
            assert!(
                dry.contains(text) && real.contains(text),
                "{text}: {dry}\n{real}"
            );
        }
        if flags.is_empty() {
            assert_eq!(complaints(&dry), complaints(&real));
        }
    }
    cluster.write("entries.yaml", format!("entries:\n{by_policy}"));
    for line in [
        "apply -f entries.yaml --dry-run --context ci",
        "apply -f entries.yaml --context ci",
    ] {
        assert_eq!(cluster.changes(1, line), ["failed create entry"]);
    }

    cluster.refuses(
        0,
        "entry list --spiffe-id spiffe://example.com/web",
        "did you mean spiffe://example.org/web?",
    );
    cluster.refuses(2, "audit list --since 1h --until 2h", "MM-3532");
    let empty = "audit list --since 2026-01-31 --until 2026-01-31";
    cluster.refuses(0, empty, "the period is empty");
    cluster.run(0, "audit list --until 0");
    cluster.refuses(0, "audit list --limit 1", "more events match");
    cluster.write(
        "entries.yaml",
        format!("entries:\n{}", entry("dated", ", expires_at: 21000131")),
    );
    assert_eq!(
        cluster.json(0, "entry apply -f entries.yaml")["created"][0]["expires_at"],
        4_105_036_800_i64
    );
}

#[test]
fn a_dry_run_refuses_every_kind_of_change_that_the_real_run_refuses() {
    let cluster = Cluster::start();
    cluster.write_everything();
    cluster.sign_in("admin");
    let deny_all = "package mintmark\ndeny contains \"frozen\" if true\n";
    cluster.write("frozen.rego", deny_all);
    cluster.run(0, "policy set frozen.rego");
    let failures = |line: &str| {
        let mut changes = cluster.changes(1, line);
        changes.retain(|one| one.starts_with("failed") || one.starts_with("skipped"));
        changes
    };
    let predicted = failures("apply -f config --dry-run --context ci");
    for kind in ["issuer", "federation", "grant"] {
        let failure = format!("failed create {kind}");
        assert!(predicted.contains(&failure), "{predicted:?}");
    }
    assert_eq!(predicted, failures("apply -f config --context ci"));

    // The real run has replaced the policy.
    cluster.run(0, "policy set frozen.rego");
    let spire = r#"[{"trust_domain": "other.test", "bundle_endpoint_url": "https://127.0.0.1:1", "https_web": {}}]"#;
    cluster.write("spire.json", spire);
    for flag in [" --dry-run", ""] {
        let report = cluster.json(0, &format!("import spire spire.json --context ci{flag}"));
        assert!(
            report["left_out"].to_string().contains("frozen"),
            "{report}"
        );
    }
}

#[test]
fn in_a_dry_run_the_policy_sees_the_entries_of_the_same_run() {
    let cluster = Cluster::start();
    cluster.write_everything();
    cluster.sign_in("admin");
    let rule = r#"input.action == "secret.allow"; endswith(input.entry.spiffe_id, "/lab")"#;
    cluster.write(
        "lab.rego",
        format!("package mintmark\ndeny contains \"no\" if {{ {rule} }}\n"),
    );
    cluster.run(0, "policy update lab.rego");
    let secrets = "secrets:\n- {name: db, allow: [\"spiffe://example.org/lab\"]}\n";
    cluster.write("a.yaml", format!("entries:\n{}{secrets}", entry("lab", "")));
    for flag in [" --dry-run", ""] {
        let changes = cluster.changes(1, &format!("apply -f a.yaml --context ci{flag}"));
        assert_eq!(changes[1], "failed create secret-access", "{flag}");
    }
}

#[test]
fn a_dry_run_checks_an_entry_under_an_issuer_of_the_same_run() {
    let cluster = Cluster::start();
    let rejected = entry("job", "").replace("/node", "/spire/issuer/github");
    cluster.write(
        "a.yaml",
        format!("issuers:\n- name: github\nentries:\n{rejected}"),
    );
    for line in ["apply -f a.yaml --dry-run", "apply -f a.yaml"] {
        assert_eq!(cluster.changes(1, line)[1], "failed create entry", "{line}");
    }
}

#[test]
fn a_request_that_cannot_succeed_is_flagged_when_it_is_opened_and_shown() {
    let cluster = Cluster::start();
    cluster.sign_in("admin");
    cluster.write(
        "entries.yaml",
        format!("entries:\n{}", entry("web", ", id: web")),
    );
    cluster.run(0, "apply -f entries.yaml");
    cluster.run(0, "governance approvals --require 1");
    cluster.write(
        "entries.yaml",
        format!("entries:\n{}", entry("web", ", id: web, admin: true")),
    );
    cluster.refuses(
        8,
        "apply -f entries.yaml --dry-run --context ci",
        "need approval",
    );
    let shortage = "too few operators can approve it: 0 of the 2 needed";
    for _ in ["opened", "found again"] {
        cluster.refuses(8, "apply -f entries.yaml --context ci", shortage);
    }
    cluster.refuses(0, "request list", shortage);
    cluster.run(0, "entry delete web");
    let id = cluster.json(0, "request list")[0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let shown = cluster.json(0, &format!("request show {id}"));
    assert!(
        shown["obstacle"]
            .as_str()
            .unwrap()
            .contains("changed or deleted"),
        "{shown}"
    );
    cluster.refuses(
        2,
        &format!("request approve {id} --context ci"),
        "changed or deleted",
    );
    let advice = shown["next_step"]
        .as_str()
        .unwrap()
        .split('`')
        .nth(1)
        .unwrap();
    cluster.run(
        0,
        &format!("{} --context ci", advice.strip_prefix("mintmark ").unwrap()),
    );
    assert_eq!(cluster.count("request list"), 0);

    cluster.write(
        "entries.yaml",
        format!(
            "entries:\n{}",
            entry("mintmark/operator/x", ", admin: true")
        ),
    );
    cluster.refuses(
        8,
        "apply -f entries.yaml --context ci",
        "the cluster would refuse it",
    );
}

#[test]
fn every_request_that_the_cluster_would_refuse_is_flagged_in_the_list() {
    let cluster = Cluster::start();
    cluster.sign_in("admin");
    cluster.run(0, "governance approvals --require 1");
    for number in 0..6 {
        let reserved = entry(&format!("mintmark/operator/x{number}"), ", admin: true");
        cluster.write("entries.yaml", format!("entries:\n{reserved}"));
        cluster.run(8, "apply -f entries.yaml --context ci");
    }
    let requests = cluster.json(0, "request list");
    let is_refused = |one: &&Value| one["obstacle"].to_string().contains("would refuse");
    let refused = requests.as_array().unwrap().iter().filter(is_refused);
    assert_eq!(refused.count(), 6, "{requests}");
}
