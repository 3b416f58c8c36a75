//! A policy refuses changes or demands approvals, and never holds up a withdrawal.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{code, person, refused, words};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;

const POLICY: &str = r#"package mintmark

payments if contains(input.entry.spiffe_id, "/payments/")

deny contains "payments have no root" if {
    payments
    "unix:uid:0" in input.entry.selectors
}

approvals contains 1 if payments
"#;

/// It needs more memory or time than there is.
const ENDLESS: &str = r#"package mintmark

deny contains "never" if {
    some number in numbers.range(1, 100000000000)
    number < 0
}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_refuses_or_has_others_approve_and_withdrawing_goes_on() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let dev = DevCluster::start(&[]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let settings = ["cluster", "settings", "--oidc-issuer", &provider.issuer];
    dev.json(&[&settings[..], &["--oidc-client-id", CLIENT_ID]].concat());
    let grace = person(&dev, &provider, "grace", "admins");
    let ada = person(&dev, &provider, "ada", "admins");
    let file = grace.home().join("policy.rego");
    let file = file.to_str().unwrap();
    let domain = dev.endpoints().trust_domain;
    let create = |path: &str, selector: &str| {
        let parent = format!("spiffe://{domain}/node");
        let id = format!("spiffe://{domain}{path}");
        let words = [
            "entry",
            "create",
            "--parent-id",
            &parent,
            "--spiffe-id",
            &id,
        ];
        [&words[..], &["--selector", selector]].concat().join(" ")
    };

    let made = grace.json(&words(&create("/payments/old", "unix:uid:0")));
    std::fs::write(file, POLICY).unwrap();
    let tried = grace.json(&["policy", "try", file, "--since", "1h"]);
    assert_eq!(tried.as_array().unwrap().len(), 1, "{tried}");
    assert_eq!(tried[0]["deny"], json!(["payments have no root"]));
    grace.json(&["policy", "set", file]);
    grace.run_refused(
        &words(&create("/payments/api", "unix:uid:0")),
        4,
        &["MM-1374", "payments have no root"],
    );
    grace.json(&words(&create("/web", "unix:uid:0")));
    // No request is opened while approvals are disabled.
    let needs_approval = create("/payments/api", "unix:uid:1");
    grace.run_refused(
        &words(&needs_approval),
        4,
        &["MM-1374", "approvals are disabled"],
    );
    grace.json(&["governance", "approvals", "--require", "1"]);
    dev.json(&["secret", "put", "password", "--file", file]);
    let allow = format!("secret allow password spiffe://{domain}/payments/api");
    for line in [needs_approval, allow] {
        let mut waiting = grace.command(&words(&line));
        waiting.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut waiting = waiting.spawn().unwrap();
        let said = BufReader::new(waiting.stderr.take().unwrap()).lines();
        let request = said.map_while(Result::ok).find_map(|line| {
            let (_, id) = line.trim().split_once("mintmark request approve ")?;
            Some(id.to_owned())
        });
        let approved = ada.json(&["request", "approve", &request.unwrap(), "--yes"]);
        assert_eq!(approved["state"], "done");
        assert!(waiting.wait().unwrap().success());
    }

    std::fs::write(file, "package mintmark\ndeny contains").unwrap();
    refused(&dev, &["policy", "set", file], 2, "MM-1201");
    grace.run_refused(&["policy", "try", file], 2, &["MM-3710"]);
    std::fs::write(file, ENDLESS).unwrap();
    grace.run_refused(&["policy", "try", file], 2, &["MM-3710", "limits"]);
    // A policy that fails for some inputs denies those, and withdrawals still work.
    let partial = "package mintmark\ndeny contains \"x\" if to_number(input.entry.spiffe_id) > 1\n";
    std::fs::write(file, partial).unwrap();
    dev.json(&["policy", "set", file]);
    grace.run_refused(&words(&create("/db", "unix:uid:1")), 4, &["MM-1375"]);
    let old = made["id"].as_str().unwrap();
    assert_eq!(code(&grace.run(&["entry", "delete", old])), 0);
    grace.run_refused(&["policy", "evaluate"], 1, &["MM-3711"]);
    assert_mistakes_are_reported(&dev, file);
    dev.json(&["policy", "remove"]);
    grace.json(&words(&create("/db", "unix:uid:1")));
}

/// Gives `policy try`, `policy update` and `apply` the same mistakes.
fn assert_mistakes_are_reported(dev: &DevCluster, file: &str) {
    let declared = format!("{file}.yaml");
    std::fs::write(&declared, "policy_file: policy.rego\n").unwrap();
    let commands: [&[&str]; 3] = [
        &["policy", "try", file],
        &["apply", "-f", &declared],
        &["policy", "set", file],
    ];
    for (condition, exit, expected) in [
        (
            "starts_with(input.entry.spiffe_id, \"x\")",
            2,
            "did you mean `startswith`?",
        ),
        ("input.entry.selector", 0, "did you mean `selectors`?"),
    ] {
        std::fs::write(
            file,
            format!("package mintmark\ndeny contains \"no\" if {condition}\n"),
        )
        .unwrap();
        for command in commands {
            let output = dev.run(command);
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(
                code(&output) == exit && said.contains(expected),
                "{command:?}: {said}"
            );
        }
    }
}
