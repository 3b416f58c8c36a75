//! Clusters that lost their data: all of it, most of it, or the latest part.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::svid_collector::SvidCollector;
use chaos_tests::real_processes::{binary, wait};
use serde_json::Value;

use chaos_tests::real_processes::setup_folder::SetupFolder;

mod repeated;
mod withdrawn;

/// SVIDs that an agent renews within seconds.
const SHORT: &str = "20s";

fn running(servers: &[&str]) -> DaemonCluster {
    let count = servers.len().to_string();
    let arguments = ["--servers", &count, "--x509-ttl", SHORT];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &arguments);
    for server in servers {
        cluster.start(server);
    }
    cluster.start("agent");
    cluster.start_workload();
    cluster
}

/// Waits until the agent has an SVID that was issued after now.
fn renews(cluster: &DaemonCluster) {
    let serial = |agents: &Value| {
        agents[0]["x509_svid_serial_number"]
            .as_str()
            .map(str::to_owned)
    };
    let agents = cluster.run_json_until_success(None, &["agent", "list"]);
    let before = serial(&agents).unwrap();
    wait::wait_until("the agent renews its SVID", WAIT_MAX, || {
        let agents = cluster.run_json(&["agent", "list"])?;
        (serial(&agents)? != before).then_some(())
    });
}

/// Waits until the workload gets an SVID that is newer than all it has.
fn wait_for_new_svid(cluster: &DaemonCluster) {
    let before = cluster.collected_svids().len();
    wait::wait_until("the workload gets another SVID", WAIT_MAX, || {
        (cluster.collected_svids().len() > before).then_some(())
    });
}

fn run(arguments: &[&str], directory: &Path) -> Value {
    let output = Command::new(binary::mintmark_binary())
        .args(arguments)
        .args(["-o", "json"])
        .env("MINTMARK_DIR", directory)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn refused(arguments: &[&str], directory: &Path) -> String {
    let output = Command::new(binary::mintmark_binary())
        .args(arguments)
        .env("MINTMARK_DIR", directory)
        .output()
        .unwrap();
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

fn lose(cluster: &DaemonCluster, server: &str) {
    for folder in ["data", "keys"] {
        let folder = cluster.directory().join(folder).join(server);
        std::fs::remove_dir_all(folder).unwrap();
    }
}

fn config(cluster: &DaemonCluster, server: &str) -> PathBuf {
    cluster
        .directory()
        .join("config")
        .join(format!("{server}.toml"))
}

/// Keys and backups are never overwritten, and a wrong or damaged file is rejected.
fn wrong_files_are_refused(key: &Path, file: &Path, config: &Path, directory: &Path) {
    let damaged = directory.join("damaged.age");
    let mut bytes = std::fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let missing = directory.join("missing.age");
    for (arguments, code) in [
        (vec!["backup", "keygen", text(key)], "MM-3550"),
        (
            vec!["backup", "verify", text(&missing), "--identity", text(key)],
            "MM-3003",
        ),
        (
            vec!["backup", "create", text(&damaged), "--recipient", "age1x"],
            "MM-3556",
        ),
        (
            vec!["backup", "verify", text(file), "--identity", text(config)],
            "MM-3551",
        ),
        (
            vec!["backup", "verify", text(&damaged), "--identity", text(key)],
            "MM-3552",
        ),
    ] {
        let said = refused(&arguments, directory);
        assert!(said.contains(code), "{said}");
    }
}

#[test]
fn a_cluster_that_lost_everything_is_restored_and_its_agents_return_without_a_token() {
    let servers = ["server-1", "server-2", "server-3"];
    let mut cluster = running(&servers);
    let directory = cluster.directory().to_owned();
    let entry = cluster.create_own_entry(None).unwrap();
    cluster.wait_until_entry_served(&entry);
    let (key, file) = (directory.join("key.txt"), directory.join("cluster.age"));
    let made = run(&["backup", "keygen", text(&key)], &directory);
    let recipient = made["recipient"].as_str().unwrap();
    run(
        &["backup", "create", text(&file), "--recipient", recipient],
        &directory,
    );
    let verify = ["backup", "verify", text(&file), "--identity", text(&key)];
    assert!(run(&verify, &directory)["entries"].as_u64().unwrap() > 0);

    let config = config(&cluster, "server-1");
    wrong_files_are_refused(&key, &file, &config, &directory);

    // Changes after the backup: an entry is deleted, and the agent renews its SVID.
    cluster.delete_entry(&entry);
    renews(&cluster);
    let log = Command::new(binary::mintmark_binary())
        .args(["audit", "tail", "--from", "0", "-o", "json"])
        .env("MINTMARK_DIR", &directory)
        .output()
        .unwrap();
    let audit = directory.join("audit.jsonl");
    std::fs::write(&audit, log.stdout).unwrap();

    let restore = ["backup", "restore", text(&file), "--identity", text(&key)];
    let restore = [
        &restore[..],
        &["--config", text(&config), "--audit", text(&audit)],
    ]
    .concat();
    let said = refused(&restore, &directory);
    assert!(said.contains("MM-3554"), "{said}");
    for server in servers {
        cluster.kill(server);
        lose(&cluster, server);
    }
    let (old, log) = (directory.join("old.jsonl"), std::fs::read_to_string(&audit));
    std::fs::write(&old, log.unwrap().lines().next().unwrap()).unwrap();
    let with_old = restore.iter().map(|one| {
        if *one == text(&audit) {
            text(&old)
        } else {
            one
        }
    });
    let said = refused(&with_old.collect::<Vec<_>>(), &directory);
    assert!(said.contains("MM-3553"), "{said}");
    let report = run(&restore, &directory);
    assert_eq!(report["epoch"], 2);
    assert_eq!(report["repeated_denials"], 1);
    let said = refused(&restore, &directory);
    assert!(said.contains("MM-3555"), "there is a server now: {said}");
    cluster.start("server-1");
    wait_for_new_svid(&cluster);
    renews(&cluster);
    assert!(cluster.is_running("agent"));
    let entries = cluster.run_json_until_success(Some("server-1"), &["entry", "list"]);
    let entries = entries.as_array().unwrap();
    assert!(
        entries.iter().all(|one| one["id"] != entry.as_str()),
        "it was deleted"
    );
    let verified = cluster.run_json_until_success(Some("server-1"), &["audit", "verify"]);
    assert_eq!(verified["valid"], true);
}

/// Lists a cluster's backups in a directory.
fn back_ups(folder: &Path, cluster: &DaemonCluster) -> Vec<String> {
    let id = cluster.run_json_until_success(None, &["cluster", "status"])["cluster_id"].clone();
    let part = format!("-{}-", &id.as_str().unwrap()[..8]);
    let files = std::fs::read_dir(folder).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names
        .filter(|name| name.contains(&part) && name.ends_with(".age"))
        .collect()
}

#[test]
fn clusters_that_share_a_folder_leave_the_back_ups_of_others_alone() {
    let folder = tempfile::tempdir().unwrap();
    // A backup whose name does not identify its cluster.
    let older = folder.path().join("mintmark-20200115T080000Z.age");
    std::fs::write(&older, "").unwrap();
    let start = |every: &str| {
        let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "1"]);
        let recipient = "age1xn0x9wshgn94jlzzjylcahjsu7t4geqtnzs7nz4j937mcgqvhd9sq8fqmm";
        let dir = folder.path().display();
        let backup = format!(
            "\n[backup]\ndir = \"{dir}\"\nevery = \"{every}\"\nkeep = 1\nrecipients = [\"{recipient}\"]\n"
        );
        cluster.edit_config("server-1", |file| file + &backup);
        cluster.start("server-1");
        cluster
    };
    let made = |cluster: &DaemonCluster, before: &[String]| {
        wait::wait_until(
            "a backup is made and the one before is gone",
            WAIT_MAX,
            || {
                let now = back_ups(folder.path(), cluster);
                (now.len() == 1 && now != before).then_some(now)
            },
        )
    };
    let production = start("1h");
    let kept = made(&production, &[]);
    let test = start("10s");
    let first = made(&test, &[]);
    made(&test, &first);
    assert_eq!(back_ups(folder.path(), &production), kept);
    assert!(older.exists());
}

/// Runs a command that needs shell features.
fn shell(text: &str, directory: &Path) -> std::process::Output {
    let own = binary::mintmark_binary()
        .parent()
        .unwrap()
        .display()
        .to_string();
    let path = format!("{own}:{}", std::env::var("PATH").unwrap());
    let mut bash = Command::new("bash");
    let bash = bash.args(["-ec", text]).current_dir(directory);
    bash.env("PATH", path)
        .env("MINTMARK_DIR", directory)
        .output()
        .unwrap()
}

#[test]
fn a_back_up_is_restored_only_if_something_shows_whose_it_is() {
    let mut cluster = running(&["server-1"]);
    let directory = cluster.directory().to_owned();
    let kept = cluster.create_own_entry(None).unwrap();
    let made = "mintmark backup keygen key --passphrase-file <(echo open sesame) -o name";
    let made = shell(made, &directory);
    let recipient = String::from_utf8(made.stdout).unwrap();
    let recipient = recipient.trim();
    let create = ["backup", "create", "cluster.age", "--recipient", recipient];
    let made = shell(
        &format!("mintmark {} -o json", create.join(" ")),
        &directory,
    );
    let made: Value = serde_json::from_slice(&made.stdout).unwrap();
    let pin = made["trust_domain_key_pin"].as_str().unwrap();
    let verify =
        "mintmark backup verify cluster.age --key-file key --passphrase-file <(echo barley)";
    let refused = shell(verify, &directory).stderr;
    assert!(String::from_utf8_lossy(&refused).contains("MM-3636"));
    cluster.delete_entry(&kept);
    let log = "mintmark audit tail --from 0 -o json >audit.jsonl";
    assert!(shell(log, &directory).status.success());

    let config = config(&cluster, "server-1");
    let restore = format!(
        "mintmark backup restore cluster.age --key-file <(cat key) --passphrase-file <(echo open sesame) --config {}",
        text(&config)
    );
    let said = |arguments: &str| {
        let output = shell(&format!("{restore} {arguments}"), &directory);
        let status = output.status.code().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (status, String::from_utf8(said).unwrap())
    };
    // The numbers can be seen while the cluster runs.
    let (status, shown) = said("--audit audit.jsonl --dry-run -o json");
    assert!(
        status == 0 && shown.contains("\"kind\": \"deletions\""),
        "{shown}"
    );
    cluster.kill("server-1");
    lose(&cluster, "server-1");
    let (status, refused) = said("");
    assert!(
        status == 2 && refused.contains("--accept-lost-denials"),
        "{refused}"
    );
    let (status, refused) = said("--accept-lost-denials");
    assert!(status == 2 && refused.contains("MM-3634"), "{refused}");
    assert!(refused.contains(&format!("--pin {pin}")), "{refused}");
    let (status, refused) = said(&format!("--accept-lost-denials --pin {}", "0".repeat(64)));
    assert!(status == 8 && refused.contains("MM-3552"), "{refused}");
    // The same log, if it were that of another cluster.
    let (status, refused) = said("--audit <(sed 's/\"time\":\"20/\"time\":\"19/' audit.jsonl)");
    assert!(status == 8 && refused.contains("MM-3635"), "{refused}");
    let (status, done) = said("--audit <(cat audit.jsonl) --skip deletions");
    assert_eq!(status, 0, "{done}");
    cluster.start("server-1");
    renews(&cluster);
    let entries = cluster.run_json_until_success(Some("server-1"), &["entry", "list"]);
    let mut entries = entries.as_array().unwrap().iter();
    assert!(
        entries.any(|one| one["id"] == kept.as_str()),
        "its deletion was a mistake"
    );
}

/// A cluster of one server, without an agent.
fn one_server() -> DaemonCluster {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "1"]);
    cluster.start("server-1");
    cluster.run_json_until_success(Some("server-1"), &["entry", "list"]);
    cluster
}

/// Makes the backup that [`dry_run`] reads. Returns the pin of the cluster.
fn back_up_for_dry_run(directory: &Path) -> String {
    let (key, file) = (directory.join("key.txt"), directory.join("cluster.age"));
    let made = run(&["backup", "keygen", text(&key)], directory);
    let recipient = made["recipient"].as_str().unwrap();
    let create = ["backup", "create", text(&file), "--recipient", recipient];
    let made = run(&create, directory);
    made["trust_domain_key_pin"].as_str().unwrap().to_owned()
}

/// The outcome of `backup restore --dry-run`.
struct DryRun {
    status: i32,
    /// Standard error.
    notes: String,
    rows: Vec<Value>,
}

impl DryRun {
    /// The count and the column `applied` of each row of one kind.
    fn rows_of(&self, kind: &str) -> Vec<(u64, &str)> {
        assert_eq!(self.status, 0, "{}", self.notes);
        let rows = self.rows.iter().filter(|row| row["kind"] == kind);
        rows.map(|row| {
            (
                row["count"].as_u64().unwrap(),
                row["applied"].as_str().unwrap(),
            )
        })
        .collect()
    }
}

fn dry_run(arguments: &str, directory: &Path) -> DryRun {
    let restore =
        "mintmark backup restore cluster.age --key-file key.txt --config config/server-1.toml";
    let output = shell(
        &format!("{restore} --dry-run -o json {arguments}"),
        directory,
    );
    DryRun {
        status: output.status.code().unwrap(),
        notes: String::from_utf8(output.stderr).unwrap(),
        rows: serde_json::from_slice(&output.stdout).unwrap_or_default(),
    }
}

fn copy_audit_log(directory: &Path) {
    let log = "mintmark audit tail --from 0 -o json >audit.jsonl";
    assert!(shell(log, directory).status.success());
}

#[test]
fn a_dry_run_shows_what_would_stop_the_restore() {
    let mut cluster = one_server();
    let directory = cluster.directory().to_owned();
    let pin = back_up_for_dry_run(&directory);
    copy_audit_log(&directory);
    let arguments = format!("--audit audit.jsonl --pin {pin}");
    let DryRun { status, notes, .. } = dry_run(&arguments, &directory);
    assert!(status == 0 && notes.contains("MM-3554"), "{notes}");

    cluster.kill("server-1");
    let DryRun { status, notes, .. } = dry_run(&arguments, &directory);
    assert!(status == 0 && !notes.contains("MM-3554"), "{notes}");

    let domain = format!("\"{}\"", cluster.endpoints().trust_domain);
    cluster.edit_config("server-1", |file| file.replace(&domain, "\"other.test\""));
    let DryRun { status, notes, .. } = dry_run(&arguments, &directory);
    assert!(status == 1 && notes.contains("MM-3555"), "{notes}");
    assert!(notes.contains("other.test"), "{notes}");
}

#[test]
fn a_dry_run_passes_only_if_the_real_run_does() {
    let mut cluster = one_server();
    let directory = cluster.directory().to_owned();
    let pin = back_up_for_dry_run(&directory);
    copy_audit_log(&directory);
    cluster.kill("server-1");
    // Only the start of the epoch rejects an agent of another trust domain.
    let mut log = std::fs::read_to_string(directory.join("audit.jsonl")).unwrap();
    let mut event: Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
    (event["action"], event["subject"]) = (
        "agent.evict".into(),
        "spiffe://other.test/spire/agent/a".into(),
    );
    for _ in 0..20 {
        event["index"] = (event["index"].as_u64().unwrap() + 1).into();
        log += &format!("{event}\n");
    }
    std::fs::write(directory.join("foreign.jsonl"), log).unwrap();
    let both_runs = |command: &str, passes: bool| {
        for flag in ["--dry-run", ""] {
            let output = shell(&format!("mintmark {command} {flag}"), &directory);
            let notes = String::from_utf8_lossy(&output.stderr);
            assert_eq!(
                (output.status.success(), notes.contains("MM-3555")),
                (passes, !passes),
                "{command} {flag}: {notes}"
            );
            assert!(
                flag.is_empty() || !directory.join("new").exists(),
                "the dry run wrote files"
            );
        }
        shell("rm -rf new", &directory);
    };
    let recover = "cluster recover --config config/server-1.toml";
    both_runs(&format!("{recover} --audit foreign.jsonl"), false);
    both_runs(&format!("{recover} --accept-lost-denials"), true);
    let (root, domain) = (directory.display(), &cluster.endpoints().trust_domain);
    for (settings, log, passes) in [
        (String::new(), "audit", true),
        (String::new(), "foreign", false),
        (
            format!("kek.passphrase_file = '{root}/missing'"),
            "audit",
            false,
        ),
        (format!("kek.file = '{root}/missing/kek'"), "audit", false),
        (format!("kek.file = '{root}/key.txt'"), "audit", false),
        (format!("keys_dir = '{root}/key.txt/keys'"), "audit", false),
    ] {
        let listen = "listen.api = '127.0.0.1:1'\nlisten.peer = '127.0.0.1:2'";
        let config = format!(
            "trust_domain = '{domain}'\ndata_dir = '{root}/new/data'\n{listen}\n{settings}"
        );
        std::fs::write(directory.join("new.toml"), config).unwrap();
        let restore = "backup restore cluster.age --key-file key.txt --config new.toml";
        both_runs(
            &format!("{restore} --pin {pin} --audit {log}.jsonl"),
            passes,
        );
    }
}

#[test]
fn a_dry_run_without_a_copy_of_the_log_says_that_all_api_keys_would_be_revoked() {
    let cluster = one_server();
    let directory = cluster.directory();
    let file = directory.join("deploy.key");
    let enable = ["governance", "enable", "--who", "oidc:group:admins"];
    run(&enable, directory);
    let create = ["key", "create", "deployments", "--ttl", "1d", "--write"];
    run(&[&create[..], &[text(&file)]].concat(), directory);
    let pin = back_up_for_dry_run(directory);
    let arguments = format!("--accept-lost-denials --pin {pin}");
    let warning = "all API keys (1) would be revoked";
    let revoking = dry_run(&arguments, directory);
    assert_eq!(revoking.rows_of("keys"), [(1, "yes")]);
    assert!(revoking.notes.contains(warning), "{}", revoking.notes);
    let keeping = dry_run(&format!("{arguments} --skip keys"), directory);
    assert_eq!(keeping.rows_of("keys"), [(1, "no")]);
    assert!(!keeping.notes.contains(warning), "{}", keeping.notes);

    let confirm = [
        "cluster",
        "confirm-restore",
        "--accept-lost-denials",
        "--dry-run",
    ];
    assert_eq!(run(&confirm, directory)[0]["count"], 1);
    let keys = run(&["key", "list"], directory);
    assert_eq!(keys.as_array().unwrap().len(), 1, "{keys}");
}

#[test]
fn a_backup_is_refused_if_the_configuration_names_another_cluster() {
    let mut cluster = one_server();
    let directory = cluster.directory().to_owned();
    let pin = back_up_for_dry_run(&directory);
    cluster.kill("server-1");
    lose(&cluster, "server-1");
    let other = "0".repeat(64);
    let address = &cluster.endpoints().servers[0].api;
    let join =
        format!("\n[join]\naddress = \"{address}\"\ntoken = \"unused\"\npin = \"{other}\"\n");
    cluster.edit_config("server-1", |file| file + &join);
    let restore = "mintmark backup restore cluster.age --key-file key.txt --config config/server-1.toml --accept-lost-denials";
    let output = shell(restore, &directory);
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(8), "{said}");
    assert!(said.contains("MM-3635") && said.contains(&other), "{said}");

    // The suggested flag overrules the configuration.
    assert!(said.contains(&format!("--pin {pin}")), "{said}");
    let pinned = dry_run(&format!("--accept-lost-denials --pin {pin}"), &directory);
    assert_eq!(pinned.status, 0, "{}", pinned.notes);
    // A configuration with the right pin needs no flag.
    cluster.edit_config("server-1", |file| file.replace(&other, &pin));
    let configured = dry_run("--accept-lost-denials", &directory);
    assert_eq!(configured.status, 0, "{}", configured.notes);
}

#[test]
fn since_limits_skipping_to_what_happened_from_that_time_on() {
    let mut cluster = one_server();
    let directory = cluster.directory().to_owned();
    let entry = cluster.create_own_entry(None).unwrap();
    let pin = back_up_for_dry_run(&directory);
    cluster.delete_entry(&entry);
    copy_audit_log(&directory);
    let skip = format!("--audit audit.jsonl --pin {pin} --skip deletions");
    for (since, applied) in [("1h", "no"), ("2099-01-01", "yes")] {
        let shown = dry_run(&format!("{skip} --since {since}"), &directory);
        assert_eq!(shown.rows_of("deletions"), [(1, applied)], "{since}");
    }
}

#[test]
fn servers_that_are_behind_their_agents_issue_nothing_until_that_is_confirmed() {
    let mut cluster = running(&["server-1"]);
    let directory = cluster.directory().to_owned();
    let (data, old) = (directory.join("data/server-1"), directory.join("old"));
    cluster.kill("server-1");
    copy(&data, &old);
    cluster.start("server-1");
    renews(&cluster);
    cluster.kill("server-1");
    std::fs::remove_dir_all(&data).unwrap();
    copy(&old, &data);
    cluster.start("server-1");
    let held = wait::wait_until("the server notices", WAIT_MAX, || {
        let status = cluster.run_json(&["cluster", "status"])?;
        status["held_since"].as_str().map(str::to_owned)
    });
    assert!(!held.is_empty());
    let id = format!("spiffe://{}/minted", cluster.endpoints().trust_domain);
    let said = refused(&["x509", "mint", "--spiffe-id", &id], &directory);
    assert!(
        said.contains("MM-1325") && said.contains("confirm-restore"),
        "{said}"
    );
    assert!(cluster.is_running("agent"), "it goes on with what it has");
    run(
        &["cluster", "confirm-restore", "--accept-lost-denials"],
        &directory,
    );
    wait_for_new_svid(&cluster);
    renews(&cluster);
    assert!(cluster.is_running("agent"));

    // A reader of the old log is directed to its successor.
    let log = cluster.run_json_until_success(None, &["audit", "verify"]);
    let old = format!("http://{}/audit/1", cluster.endpoints().servers[0].http);
    let verify = [
        "audit",
        "verify",
        &old,
        "--vkey",
        log["vkey"].as_str().unwrap(),
    ];
    let said = refused(&verify, &directory);
    assert!(said.contains("410") && said.contains("/audit/2-"), "{said}");
}

#[test]
fn a_server_that_is_left_alone_goes_on_as_a_cluster_of_its_own() {
    let servers = ["server-1", "server-2", "server-3"];
    let mut cluster = running(&servers);
    let directory = cluster.directory().to_owned();
    let config = config(&cluster, "server-2");
    for server in servers {
        cluster.kill(server);
    }
    lose(&cluster, "server-1");
    lose(&cluster, "server-3");
    let recover = [
        "cluster",
        "recover",
        "--config",
        text(&config),
        "--accept-lost-denials",
    ];
    let report = run(&recover, &directory);
    assert_eq!(report["epoch"], 2);
    cluster.start("server-2");
    wait_for_new_svid(&cluster);
    renews(&cluster);
    assert!(cluster.is_running("agent"));
    let status = cluster.run_json_until_success(Some("server-2"), &["cluster", "status"]);
    assert_eq!(status["members"].as_array().unwrap().len(), 1);
}

/// Workloads of two agents, which must have all of their identities whenever they ask.
struct Workloads {
    of_agents: Vec<SvidCollector>,
    wanted: BTreeSet<String>,
}

impl Workloads {
    fn follow(cluster: &DaemonCluster, agents: &[&str], wanted: BTreeSet<String>) -> Self {
        let follow = |agent: &&str| SvidCollector::follow(&cluster.socket(agent));
        let workloads = Self {
            of_agents: agents.iter().map(follow).collect(),
            wanted,
        };
        wait::wait_until("workloads get their SVIDs", WAIT_MAX, || {
            let all = workloads.of_agents.iter();
            all.map(|one| workloads.has_all(one))
                .all(|asked| asked.is_ok())
                .then_some(())
        });
        workloads
    }

    fn has_all(&self, workload: &SvidCollector) -> Result<BTreeSet<String>, String> {
        let held: BTreeSet<String> = workload
            .fetch_once()?
            .into_iter()
            .map(|one| one.spiffe_id)
            .collect();
        let missing: Vec<_> = self.wanted.difference(&held).collect();
        if missing.is_empty() {
            Ok(held)
        } else {
            Err(format!("it lacks {missing:?}"))
        }
    }

    /// Waits until all have one more identity. None may lose any meanwhile.
    fn gain(&self, identity: &str) {
        wait::wait_until("all agents are back", WAIT_MAX, || {
            let all = self.of_agents.iter();
            let held = all.map(|one| self.has_all(one).unwrap());
            let count = held.filter(|held| held.contains(identity)).count();
            (count == self.of_agents.len()).then_some(())
        });
        for workload in &self.of_agents {
            assert_eq!(workload.rejected_svids(), Vec::<String>::new());
        }
    }
}

/// The statements that agents keep for the case that servers lose their data.
fn kept_statements(directory: &Path, agents: &[&str]) -> Vec<Option<Vec<u8>>> {
    let file = |agent: &&str| directory.join("data").join(agent).join("last-statement.pb");
    agents
        .iter()
        .map(|agent| std::fs::read(file(agent)).ok())
        .collect()
}

/// Restores a backup from before the authority that signs now, as every nightly one is.
fn restores_from_before_the_last_authority(with_copy: bool) {
    let agents = ["agent", "agent-2"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "10m"]);
    let directory = cluster.directory().to_owned();
    cluster.start("server-1");
    cluster.start("agent");
    cluster.start_new_agent("agent-2");
    let domain = cluster.endpoints().trust_domain.clone();
    let id = |entry: String| format!("spiffe://{domain}/{entry}");
    let wanted = (0..2).map(|_| id(cluster.create_own_entry(None).unwrap()));
    let wanted: BTreeSet<String> = wanted.collect();
    let workloads = Workloads::follow(&cluster, &agents, wanted);

    let (key, file) = (directory.join("key.txt"), directory.join("cluster.age"));
    let made = run(&["backup", "keygen", text(&key)], &directory);
    let recipient = made["recipient"].as_str().unwrap();
    run(
        &["backup", "create", text(&file), "--recipient", recipient],
        &directory,
    );
    let before = kept_statements(&directory, &agents);
    run(&["authority", "rotate", "--wait"], &directory);
    wait::wait_until("agents keep a statement about it", WAIT_MAX, || {
        let kept = kept_statements(&directory, &agents);
        let is_new = |(old, new): (&Option<_>, &Option<_>)| new.is_some() && old != new;
        before.iter().zip(&kept).all(is_new).then_some(())
    });
    let audit = directory.join("audit.jsonl");
    let log = Command::new(binary::mintmark_binary())
        .args(["audit", "tail", "--from", "0", "-o", "json"])
        .env("MINTMARK_DIR", &directory)
        .output();
    std::fs::write(&audit, log.unwrap().stdout).unwrap();

    cluster.kill("server-1");
    lose(&cluster, "server-1");
    // One agent is started again while there is no server.
    cluster.kill("agent-2");
    cluster.start("agent-2");
    wait::wait_until("it serves what it had", WAIT_MAX, || {
        workloads.has_all(&workloads.of_agents[1]).ok()
    });
    let config = config(&cluster, "server-1");
    let restore = ["backup", "restore", text(&file), "--identity", text(&key)];
    let verify = ["backup", "verify", text(&file), "--identity", text(&key)];
    let verified = run(&verify, &directory);
    let pin = verified["trust_domain_key_pin"].as_str().unwrap();
    let lost = if with_copy {
        vec!["--audit", text(&audit)]
    } else {
        vec!["--accept-lost-denials", "--pin", pin]
    };
    let restore = [&restore[..], &["--config", text(&config)], &lost].concat();
    run(&restore, &directory);
    cluster.start("server-1");
    let entry = wait::wait_until("the server takes an entry", WAIT_MAX, || {
        cluster.create_own_entry(None)
    });
    workloads.gain(&id(entry));
    for agent in agents {
        assert!(cluster.is_running(agent));
    }
}

#[test]
fn no_workload_notices_a_restore_from_before_the_last_authority() {
    restores_from_before_the_last_authority(false);
}

#[test]
fn no_workload_notices_a_restore_of_a_backup_whose_authority_was_revoked() {
    restores_from_before_the_last_authority(true);
}

#[test]
fn a_machine_that_cannot_return_gets_its_name_back_by_what_its_agent_suggests() {
    let site = SetupFolder::create();
    let first = site.first("a");
    let invited = &first["join_agent"][0];
    let [name, line] = ["spiffe_id", "command"].map(|key| invited[key].as_str().unwrap());
    site.paste("node", line);
    let user = format!("unix:uid:{}", own_user());
    let serves = |id: &str| {
        let entry = ["entry", "create", "--parent-id", name, "--spiffe-id", id];
        site.json("a", &[&entry[..], &["--selector", &user]].concat());
        wait::wait_until("the workload has its identity", WAIT_MAX, || {
            let fetched = site.run("node", &["x509", "fetch"]);
            String::from_utf8_lossy(&fetched.stdout)
                .contains(id)
                .then_some(())
        });
    };
    serves("spiffe://setup.test/web");
    let (key, file) = (site.folder("key.txt"), site.folder("cluster.age"));
    let made = site.json("a", &["backup", "keygen", &key]);
    let recipient = made["recipient"].as_str().unwrap();
    site.json("a", &["backup", "create", &file, "--recipient", recipient]);
    site.json("a", &["authority", "rotate", "--wait"]);
    site.stop();

    // Nothing is left that vouches for the agent.
    let node = site.path().join("node");
    std::fs::remove_file(node.join("agent/data/last-statement.pb")).unwrap();
    for folder in ["data", "keys"] {
        std::fs::remove_dir_all(site.path().join("a/server").join(folder)).unwrap();
    }
    let config = site.folder("a/server.toml");
    let restore = ["backup", "restore", &file, "--identity", &key];
    let pin = first["fingerprint"].as_str().unwrap();
    let more = ["--config", &config, "--accept-lost-denials", "--pin", pin];
    site.json("a", &[&restore[..], &more].concat());
    site.json("a", &["init", "--dir", &site.folder("a")]);
    let suggested = suggested_rejoin_command(&site);
    let words: Vec<&str> = suggested.split(' ').collect();
    let token = site.json("a", &words);
    site.paste("node", token["command"].as_str().unwrap());
    serves("spiffe://setup.test/after");
    Machine::at(&node).is_rid_of("svid");
}

/// The command that the agent of a node suggests, which no server accepts. It is stopped then.
fn suggested_rejoin_command(site: &SetupFolder) -> String {
    let node = site.path().join("node");
    let log = node.join("refused.log");
    let said = std::fs::File::create(&log).unwrap();
    let mut agent = Command::new(binary::mintmark_binary())
        .args(["agent", "run", "--config"])
        .arg(node.join("agent.toml"))
        .stdout(said.try_clone().unwrap())
        .stderr(said)
        .spawn()
        .unwrap();
    let suggested = wait::wait_until("the agent says what helps", WAIT_MAX, || {
        let said = std::fs::read_to_string(&log).unwrap();
        let (_, said) = said.split_once("MM-2013")?;
        let (_, command) = said.split_once("`mintmark ")?;
        let (command, _) = command.split_once('`')?;
        Some(command.to_owned())
    });
    let advice = Machine::at(&node).is_told("svid", "critical");
    assert!(
        advice.contains(&format!("`mintmark {suggested}`")),
        "{advice}"
    );
    agent.kill().unwrap();
    agent.wait().unwrap();
    suggested
}

fn own_user() -> u32 {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata("/proc/self").unwrap().uid()
}
