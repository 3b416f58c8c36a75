//! Critical actions when no approver is available: in an emergency, and after a delay.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{person, seconds_between};
use chaos_tests::real_processes::remote_user::RemoteUser;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::{Value, json};

const REASON: &str = "nobody answers the pager";

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_operator_waits_for_a_delay_or_has_an_emergency_confirmed_later() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let dev = DevCluster::start(&[]);
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let security = ["grant", "create", "--role", "security", "--who"];
    dev.json(&[&security[..], &["oidc:group:security"]].concat());
    let settings = ["cluster", "settings", "--oidc-issuer", &provider.issuer];
    dev.json(&[&settings[..], &["--oidc-client-id", CLIENT_ID]].concat());
    let grace = person(&dev, &provider, "grace", "admins");

    let delay = ["governance", "approvals", "--delay"];
    grace.run_refused(&[&delay[..], &["30s"]].concat(), 2, &["1 minute"]);
    let rule = grace.json(&[&delay[..], &["30m"]].concat());
    assert_eq!(rule["delay_seconds"], 1_800);
    assert_eq!(rule["approvals"], 0);
    stop_a_delayed_action(&grace);

    dev.json(&["governance", "approvals", "--require", "1"]);
    let request = act_in_an_emergency(&grace);
    let ada = person(&dev, &provider, "ada", "security");
    confirm_emergency(&ada, &request);

    dev.json(&[
        "governance",
        "approvals",
        "--require",
        "1",
        "--no-emergencies",
    ]);
    let forbidden = grant_to("oidc:group:late", &["--until", "1h", "--emergency", REASON]);
    grace.run_refused(&forbidden, 4, &["even in an emergency"]);
    assert!(!has_grant(&grace, "oidc:group:late"));
}

fn grant_to<'a>(who: &'a str, flags: &[&'a str]) -> Vec<&'a str> {
    let mut arguments = vec!["grant", "create", "--role", "auditor", "--who", who];
    arguments.extend_from_slice(flags);
    arguments
}

fn has_grant(reader: &RemoteUser, who: &str) -> bool {
    let grants = reader.json(&["grant", "list"]);
    let mut grants = grants.as_array().unwrap().iter();
    grants.any(|grant| grant["who"][0] == who)
}

/// Returns the only pending request.
fn waiting_request(reader: &RemoteUser) -> Value {
    let listed = reader.json(&["request", "list"]);
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    reader.json(&["request", "show", listed[0]["id"].as_str().unwrap()])
}

/// Returns the human-readable output of `request show`.
fn shown_text(reader: &RemoteUser, id: &str) -> String {
    String::from_utf8(reader.run(&["request", "show", id]).stdout).unwrap()
}

/// The minimum delay is one minute, so its expiry is covered by the state machine's tests instead.
fn stop_a_delayed_action(grace: &RemoteUser) {
    let who = "oidc:group:visitors";
    let mut command = grace.command(&grant_to(who, &["--reason", "OPS-512"]));
    let mut waiting = command.stderr(Stdio::piped()).spawn().unwrap();
    let said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let mut lines = said.map_while(Result::ok);
    let notice = lines.find(|line| line.contains("This runs at")).unwrap();

    let request = waiting_request(grace);
    let id = request["id"].as_str().unwrap();
    assert_eq!(request["state"], "open");
    assert_eq!(request["reason"], "OPS-512");
    assert_eq!(
        seconds_between(&request["opened_at"], &request["due_at"]),
        1_800
    );
    let due = request["due_at"].as_str().unwrap();
    assert!(notice.contains(due) && notice.contains(id), "{notice}");
    let text = shown_text(grace, id);
    assert!(
        text.contains(who) && text.contains("unless denied"),
        "{text}"
    );
    assert!(!has_grant(grace, who));

    grace.json(&["request", "deny", id]);
    assert!(lines.any(|line| line.contains("MM-1372")));
    assert_eq!(waiting.wait().unwrap().code(), Some(6));
    let denied = grace.json(&["request", "show", id]);
    assert_eq!(denied["state"], "denied");
    assert_eq!(denied["ended_by"], request["requester"]);
    assert!(!has_grant(grace, who));
    let unknown = "07".repeat(16);
    grace.run_refused(&["request", "show", &unknown], 3, &["request list --all"]);
}

/// Returns the ID of the request that another operator must confirm.
fn act_in_an_emergency(grace: &RemoteUser) -> String {
    let who = "oidc:group:responders";
    let for_good = grant_to(who, &["--emergency", REASON]);
    grace.run_refused(&for_good, 4, &["not allowed as an emergency"]);
    assert!(!has_grant(grace, who));
    let granted = grace.json(&grant_to(who, &["--until", "1h", "--emergency", REASON]));
    assert_eq!(granted["state"], "active");
    assert!(has_grant(grace, who));

    let request = waiting_request(grace);
    assert_eq!(request["state"], "unconfirmed");
    assert_eq!(request["emergency"], true);
    assert_eq!(request["reason"], REASON);
    assert_eq!(request["approvals"], json!([]));
    assert_eq!(
        seconds_between(&request["opened_at"], &request["confirm_by"]),
        86_400
    );
    let id = request["id"].as_str().unwrap();
    let text = shown_text(grace, id);
    assert!(text.contains("to be confirmed"), "{text}");
    let own = ["request", "approve", id, "--yes"];
    grace.run_refused(&own, 4, &["cannot approve your own request"]);
    id.to_owned()
}

fn confirm_emergency(ada: &RemoteUser, id: &str) {
    let unconfirmed = || ada.json(&["governance", "approvals"])["unconfirmed_emergencies"].clone();
    assert_eq!(unconfirmed(), 1);
    ada.run_refused(
        &["request", "approve", id],
        2,
        &["asks you to confirm it", REASON],
    );
    ada.json(&["request", "approve", id, "--yes"]);
    let confirmed = ada.json(&["request", "show", id]);
    assert_eq!(confirmed["state"], "done");
    assert!(confirmed["confirm_by"].is_null(), "{confirmed}");
    assert_eq!(confirmed["approvals"].as_array().unwrap().len(), 1);
    assert_ne!(
        confirmed["approvals"][0]["operator"],
        confirmed["requester"]
    );
    assert_eq!(unconfirmed(), 0);
    assert_eq!(ada.json(&["request", "list"]), json!([]));
}
