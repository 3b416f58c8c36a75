//! Two people at their own machines: one command waits until the other one has approved it.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, person};
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::wait;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn a_command_continues_when_somebody_else_has_approved_it() {
    approve_commands("off").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_approve_with_ml_dsa_session_keys() {
    approve_commands("full").await;
}

async fn approve_commands(pq: &str) {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let dev = DevCluster::start(&["--pq", pq]);
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let security = ["grant", "create", "--role", "security", "--who"];
    dev.json(&[&security[..], &["oidc:group:security"]].concat());
    let settings = ["cluster", "settings", "--oidc-issuer", &provider.issuer];
    dev.json(&[&settings[..], &["--oidc-client-id", CLIENT_ID]].concat());
    let grace = person(&dev, &provider, "grace", "admins");
    let ada = person(&dev, &provider, "ada", "security");
    grace.run_refused(&["cluster", "settings"], 4, &["MM-1350"]);
    let rule = grace.json(&["governance", "approvals", "--require", "1"]);
    assert_eq!(
        (&rule["approvals"], &rule["possible_approvers"]),
        (&json!(1), &json!(2))
    );

    let authorities = grace.json(&["authority", "list"]);
    let mut authorities = authorities.as_array().unwrap().iter();
    let x509 = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    let id = x509.unwrap()["id"].as_str().unwrap();
    let taint = ["authority", "taint", id, "--reason", "its key leaked"];
    let mut waiting = grace.command(&[&taint[..], &["-o", "json"]].concat());
    waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut waiting = waiting.spawn().unwrap();
    let mut said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let request = said.by_ref().map_while(Result::ok).find_map(|line| {
        let (_, id) = line.trim().split_once("mintmark request approve ")?;
        Some(id.to_owned())
    });
    let request = request.unwrap();

    let open = ada.json(&["request", "list"]);
    assert_eq!(open[0]["id"], request.as_str());
    let action = open[0]["action"][0].as_str().unwrap();
    assert!(
        action.contains("taint authority") && action.contains(id),
        "{action}"
    );
    assert_eq!(open[0]["reason"], "its key leaked");
    ada.run_refused(&["request", "export", &request], 3, &["MM-3704"]);
    let approve = ["request", "approve", &request];
    ada.run_refused(&approve, 2, &["MM-3702", "--yes"]);
    grace.run_refused(
        &[&approve[..], &["--yes"]].concat(),
        4,
        &["cannot approve your own request"],
    );
    let done = ada.json(&[&approve[..], &["--yes"]].concat());
    assert_eq!(done["state"], "done");
    let output = waiting.wait_with_output().unwrap();
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((code(&output), &answer["tainted"]), (0, &json!(true)));

    verify_elsewhere(&ada, &request);
    let exported = ada.run(&["request", "export", &request]).stdout;
    // The object identifier of ML-DSA-65, in the approver's public key.
    assert_eq!(
        String::from_utf8_lossy(&exported).contains("608648016503040312"),
        pq == "full"
    );
    ask_for_a_role_in_vain(&ada, &grace);
    withdraw(&grace);
    revoke_own_authority(&dev, &provider, &grace, id);
}

/// The waiting command gets no response, because the approval also ends its session. The command
/// handles this case.
fn revoke_own_authority(
    dev: &DevCluster,
    provider: &FakeIdentityProvider,
    grace: &RemoteUser,
    id: &str,
) {
    wait::wait_until("another authority signs", PATIENCE, || {
        let all = dev.json(&["authority", "list"]);
        let mut all = all.as_array().unwrap().iter();
        all.any(|one| one["id"] == id && one["state"] == "old")
            .then_some(())
    });
    // By the new authority, so that the one who approves is answered.
    let ada = person(dev, provider, "ada", "security");
    let mut waiting = grace.command(&["authority", "revoke", id]);
    waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut waiting = waiting.spawn().unwrap();
    let mut said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let request = said.by_ref().map_while(Result::ok).find_map(|line| {
        let (_, id) = line.trim().split_once("mintmark request approve ")?;
        Some(id.to_owned())
    });
    let approve = ["request", "approve", &request.unwrap(), "--yes"];
    assert_eq!(ada.json(&approve)["state"], "done");
    let left: Vec<String> = said.map_while(Result::ok).collect();
    let output = waiting.wait_with_output().unwrap();
    let told = String::from_utf8_lossy(&output.stdout);
    assert_eq!(code(&output), 0, "{left:?}");
    for part in ["revoked", "your session's SVID", "mintmark login"] {
        assert!(told.contains(part), "{part}: {told}");
    }
}

/// An approval is verified on a machine that knows no cluster, and one changed byte fails.
fn verify_elsewhere(ada: &RemoteUser, request: &str) {
    let exported = ada.run(&["request", "export", request]);
    assert_eq!(code(&exported), 0, "{}", complaint(&exported));
    let elsewhere = RemoteUser::create();
    let file = elsewhere.home().join("approval.json");
    let verify = ["request", "verify", file.to_str().unwrap()];
    std::fs::write(&file, &exported.stdout).unwrap();
    let verified = elsewhere.json(&verify);
    assert_eq!(verified["approved_by"].as_array().unwrap().len(), 1);
    let text = String::from_utf8(exported.stdout).unwrap();
    for (good, bad) in [("leaked", "leakt"), ("\"epoch\": 1", "\"epoch\": 2")] {
        std::fs::write(&file, text.replacen(good, bad, 1)).unwrap();
        elsewhere.run_refused(&verify, 8, &["MM-3705"]);
    }
    // With the key given, the file's own key still counts, and so does each spelling.
    let key = verified["log_key"].as_str().unwrap();
    let verify = ["request", "verify", file.to_str().unwrap(), "--vkey", key];
    std::fs::write(&file, &text).unwrap();
    assert_eq!(elsewhere.json(&verify), verified);
    let line = text.lines().find(|line| line.contains("\"signature\""));
    let signature = line.unwrap().split('"').nth(3).unwrap();
    let changes = [
        (key, key.replacen('+', "-", 1)),
        (signature, signature.to_uppercase()),
        (": ", ":\t".to_owned()),
    ];
    for (good, bad) in changes {
        std::fs::write(&file, text.replacen(good, &bad, 1)).unwrap();
        elsewhere.run_refused(&verify, 8, &["MM-3705"]);
    }
}

/// An approver may deny a role request.
fn ask_for_a_role_in_vain(ada: &RemoteUser, grace: &RemoteUser) {
    let elevate = ["request", "elevate", "--role", "admin", "--until", "1h"];
    assert_eq!(
        deny_while_it_waits(ada.command(&elevate), grace, "MM-3703"),
        Some(4)
    );
}

/// The requester can withdraw a request, which ends the waiting command.
fn withdraw(grace: &RemoteUser) {
    let command = grace.command(&["governance", "approvals", "--off"]);
    assert_eq!(deny_while_it_waits(command, grace, "MM-1372"), Some(6));
}

/// Denies a command's approval request, and returns its exit code once it has reported `error`.
fn deny_while_it_waits(mut command: Command, denier: &RemoteUser, error: &str) -> Option<i32> {
    let mut waiting = command.stderr(Stdio::piped()).spawn().unwrap();
    let said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let mut lines = said.map_while(Result::ok);
    assert!(lines.any(|line| line.contains("mintmark request approve")));
    let open = denier.json(&["request", "list"]);
    let id = open[0]["id"].as_str().unwrap();
    assert_eq!(denier.json(&["request", "deny", id])["state"], "denied");
    assert!(lines.any(|line| line.contains(error)));
    waiting.wait().unwrap().code()
}
