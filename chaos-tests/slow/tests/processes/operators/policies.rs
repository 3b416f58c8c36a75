//! The policy of the guide rejects the actions that it is meant to reject.

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{code, person, words};
use chaos_tests::real_processes::wait::wait_until;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;

/// Returns the first policy in the guide.
fn policy_of_the_guide() -> &'static str {
    let guide = include_str!("../../../../../docs/guides/policies.md");
    let (_, rest) = guide.split_once("```rego\n").unwrap();
    rest.split_once("```").unwrap().0
}

fn assert_denials_name_their_targets(dev: &DevCluster, root: &str) {
    for secret in ["A=password", "A=hunter2"] {
        assert_ne!(
            code(&dev.run(&["run", "--secret", secret, "--", "true"])),
            0
        );
    }
    let denied = |subject: &str| {
        let listed = dev.run(&["audit", "list", "--denied", "-o", "json"]).stdout;
        let listed = String::from_utf8(listed).unwrap();
        assert!(!listed.contains("hunter2"), "{listed}");
        let line = listed.lines().find(|line| line.contains(subject))?;
        serde_json::from_str::<serde_json::Value>(line).ok()
    };
    // Denials are written in the background, in order.
    wait_until("the last denial", Duration::from_secs(30), || {
        denied("secret/(unknown)")
    });
    let release = denied("\"secret/password\"").unwrap();
    assert!(release["actor"].as_str().unwrap().contains("/spire/agent/"));
    assert!(
        release["entry"]["spiffe_id"]
            .as_str()
            .unwrap()
            .starts_with(root)
    );
    for (path, action) in [
        ("/payments/api", "entry.create"),
        ("/payments/db", "svid.mint"),
    ] {
        let event = denied(&format!("{root}{path}")).unwrap();
        assert_eq!(
            (&event["action"], &event["reason"]),
            (&json!(action), &json!("policy"))
        );
        assert!(
            event["actor"].as_str().unwrap().contains("/operator/"),
            "{event}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_policy_of_the_guide_guards_every_way_to_payments() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let dev = DevCluster::start(&[]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let settings = ["cluster", "settings", "--oidc-issuer", &provider.issuer];
    dev.json(&[&settings[..], &["--oidc-client-id", CLIENT_ID]].concat());
    let grace = person(&dev, &provider, "grace", "admins");
    let root = format!("spiffe://{}", dev.endpoints().trust_domain);
    let create = |parent: &str, path: &str| {
        format!(
            "entry create --parent-id {root}{parent} --spiffe-id {root}{path} --selector unix:uid:7"
        )
    };
    let made = dev.json(&words(&create("/vm/db", "/payments/db")));
    let id = made["id"].as_str().unwrap();
    let value = grace.home().join("value");
    std::fs::write(&value, "hunter2").unwrap();
    dev.json(&[
        "secret",
        "put",
        "password",
        "--file",
        value.to_str().unwrap(),
    ]);
    let file = grace.home().join("policy.rego");
    std::fs::write(&file, policy_of_the_guide()).unwrap();
    let file = file.to_str().unwrap();
    dev.json(&["policy", "set", file]);

    let ways = [
        create("/mine", "/vm/db"),
        format!("token generate --spiffe-id {root}/vm/db"),
        format!("jwt mint --spiffe-id {root}/payments/db --audience bank"),
        format!("secret allow password {id}"),
        format!("entry update {id} --spiffe-id {root}/misc --dns-name client.example.org"),
    ];
    for way in &ways {
        grace.run_refused(&words(way), 4, &["MM-1374", "approvals are disabled"]);
    }
    grace.json(&words(&create("/mine", "/web")));
    for root in ["unix:uid:0", "unix:user:root", "unix:path:/usr/bin/pay"] {
        let line = create("/mine", "/payments/api").replace("unix:uid:7", root);
        grace.run_refused(&words(&line), 4, &["MM-1374", "never run as root"]);
    }
    assert_denials_name_their_targets(&dev, &root);

    dev.json(&["policy", "remove"]);
    for way in &ways {
        assert_eq!(code(&grace.run(&words(way))), 0, "{way}");
    }
    let tried = grace.json(&["policy", "try", file, "--since", "1h"]);
    let tried = tried.as_array().unwrap();
    let actions: Vec<_> = tried.iter().map(|one| &one["action"]).collect();
    let expected = [
        "entry.create",
        "token.create",
        "svid.mint",
        "secret.allow",
        "entry.update",
    ];
    assert_eq!(json!(actions), json!(expected));
    let logged = grace.run(&["audit", "list", "-o", "json"]);
    assert!(String::from_utf8_lossy(&logged.stdout).contains("client.example.org"));
}
