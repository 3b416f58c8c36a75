//! What a restore withdraws because it cannot replay a change, and the advice that brings it back.

use std::path::Path;

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::wait;
use serde_json::{Value, json};

use super::{back_up_for_dry_run, dry_run, lose, one_server, run, shell};

const POLICY: &str = "package mintmark\n\ndeny contains \"no\" if input.entry.spiffe_id == \"\"\n";

/// Not to `audit.jsonl`, which the server's own sink writes.
const COPY_AUDIT_LOG: &str = "mintmark audit tail --from 0 -o json >copy.jsonl";

fn succeeds(command: &str, directory: &Path) -> String {
    let output = shell(command, directory);
    let notes = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {notes}");
    String::from_utf8(output.stdout).unwrap()
}

fn write_entry_file(domain: &str, node: &str, directory: &Path) {
    let entries = json!({"entries": [{
        "id": "web",
        "spiffe_id": format!("spiffe://{domain}/web"),
        "parent_id": format!("spiffe://{domain}/node/{node}"),
        "selectors": ["unix:uid:1"],
    }]});
    std::fs::write(directory.join("entries.json"), entries.to_string()).unwrap();
}

#[test]
fn what_cannot_be_replayed_is_listed_withdrawn_and_brought_back_as_advised() {
    let mut cluster = one_server();
    let directory = &cluster.directory().to_owned();
    let domain = cluster.endpoints().trust_domain.clone();
    let sign_in = "mintmark cluster settings --oidc-client-id mintmark --oidc-issuer";
    let (apply, set_policy) = (
        "mintmark entry apply -f entries.json",
        "mintmark policy update policy.rego",
    );
    std::fs::write(directory.join("policy.rego"), POLICY).unwrap();
    succeeds("mintmark governance enable --who oidc:group:a", directory);
    succeeds(&format!("{sign_in} https://old.test"), directory);
    write_entry_file(&domain, "a", directory);
    succeeds(apply, directory);
    let pin = back_up_for_dry_run(directory);

    write_entry_file(&domain, "b", directory);
    let sign_in = format!("{sign_in} https://new.test");
    let changes = [apply, set_policy, &sign_in];
    for command in changes {
        succeeds(command, directory);
    }
    succeeds(COPY_AUDIT_LOG, directory);
    cluster.kill("server-1");

    let arguments = format!("--audit copy.jsonl --pin {pin}");
    let preview = dry_run(&arguments, directory);
    let rows = preview.rows.iter();
    let listed = rows.filter_map(|row| row["by_hand"].as_array()).flatten();
    let listed: Vec<Value> = listed.cloned().collect();
    assert_eq!(listed.len(), 3, "{}", preview.notes);
    assert!(listed.iter().all(|one| one["remedy"] == "withdrawn"));
    for advice in ["entry apply", "policy update", "--oidc-issuer"] {
        assert!(preview.notes.contains(advice), "{}", preview.notes);
    }

    lose(&cluster, "server-1");
    let restore =
        "mintmark backup restore cluster.age --key-file key.txt --config config/server-1.toml";
    let report = succeeds(&format!("{restore} {arguments} -o json"), directory);
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["by_hand"], json!(listed));
    cluster.start("server-1");
    cluster.run_json_until_success(Some("server-1"), &["entry", "list"]);
    let shown = || {
        let commands = [
            ["entry", "list"],
            ["cluster", "settings"],
            ["policy", "show"],
        ];
        let outputs = commands.map(|command| run(&command, directory).to_string());
        outputs.concat()
    };
    let withdrawn = shown();
    assert!(!withdrawn.contains("/node/a") && !withdrawn.contains("old.test"));
    // Setting the stand-in on a server proves that it compiles.
    let stand_in = run(&["policy", "show"], directory);
    let stand_in = stand_in["policy"].as_str().unwrap();
    assert!(stand_in.contains("lost in a restore"), "{stand_in}");
    std::fs::write(directory.join("stand-in.rego"), stand_in).unwrap();
    succeeds("mintmark policy update stand-in.rego", directory);

    for command in changes {
        succeeds(command, directory);
    }
    let repaired = shown();
    assert!(repaired.contains("/node/b") && repaired.contains("new.test"));
    assert!(!repaired.contains("lost in a restore"), "{repaired}");
}

#[test]
fn a_dry_run_of_confirm_restore_lists_what_it_would_withdraw() {
    let mut cluster = one_server();
    let directory = &cluster.directory().to_owned();
    let domain = cluster.endpoints().trust_domain.clone();
    let (data, old) = (directory.join("data/server-1"), directory.join("old"));
    let apply = ["entry", "apply", "-f"];
    let file = directory.join("entries.json");
    let apply = [&apply[..], &[super::text(&file)]].concat();
    write_entry_file(&domain, "a", directory);
    run(&apply, directory);
    cluster.kill("server-1");
    super::copy(&data, &old);
    cluster.start("server-1");
    write_entry_file(&domain, "b", directory);
    cluster.run_json_until_success(Some("server-1"), &apply);
    succeeds(COPY_AUDIT_LOG, directory);
    cluster.kill("server-1");
    std::fs::remove_dir_all(&data).unwrap();
    super::copy(&old, &data);
    cluster.start("server-1");
    let before = wait::wait_until("the server has applied its log", WAIT_MAX, || {
        let entries = cluster.run_json(&["entry", "list"])?;
        entries.to_string().contains("/node/a").then_some(entries)
    });

    let confirm = "mintmark cluster confirm-restore --audit copy.jsonl --dry-run -o json";
    let rows: Value = serde_json::from_str(&succeeds(confirm, directory)).unwrap();
    let moved = json!([{"action": "entry.update", "subject": "web", "remedy": "withdrawn"}]);
    assert_eq!(rows[0]["by_hand"], moved, "{rows}");
    assert_eq!(run(&["entry", "list"], directory), before);
}
