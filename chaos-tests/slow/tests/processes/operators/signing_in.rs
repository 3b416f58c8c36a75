//! CLI sign-in with a browser, which a script simulates, and with an API key.

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{ask, browse, code, complaint};
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments, log_in};
use chaos_tests::real_processes::{free_address, wait};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider, Rules};
use serde_json::json;

/// A cluster that knows this provider, whose group `ops` sees everything.
fn governed(issuer: &str) -> (DevCluster, RemoteUser) {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    dev.json(&[
        "grant",
        "create",
        "--who",
        "oidc:group:ops",
        "--role",
        "auditor",
    ]);
    let provider = ["--oidc-issuer", issuer, "--oidc-client-id", CLIENT_ID];
    dev.json(&[&["cluster", "settings"][..], &provider].concat());
    let line = invitation_arguments(&dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    (dev, far)
}

/// As Dex, Okta and Google are, together.
#[tokio::test(flavor = "multi_thread")]
async fn a_provider_with_many_rules_is_asked_for_what_it_allows() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    provider.behaviour().allows_offline = false;
    let port = free_address::free_address().port().to_string();
    let scopes = ["openid", "profile", "email", "offline_access", "groups"];
    provider.behaviour().rules = Rules {
        scopes: Some(scopes.map(str::to_owned).to_vec()),
        redirect: Some(format!("http://127.0.0.1:{port}/callback")),
        client_secret: Some("a secret".to_owned()),
        ..Rules::default()
    };
    let (_dev, far) = governed(&provider.issuer);
    let secret = far.home().join("secret");
    std::fs::write(&secret, "a secret\n").unwrap();
    let secret = secret.to_str().unwrap();
    let flags = ["--callback-port", &port, "--client-secret-file", secret];
    let runtime = tokio::runtime::Handle::current();
    let mut visits = 0;
    let output = tokio::task::block_in_place(|| {
        log_in(&far, &flags, |address| {
            visits += 1;
            assert_eq!(runtime.block_on(browse(&address)), 200);
        })
    });
    let said = complaint(&output);
    assert_eq!((code(&output), visits), (0, 2), "{said}");
    assert!(said.contains("offline_access"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_signs_in_by_a_browser_and_has_a_role() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let (dev, far) = governed(&provider.issuer);
    let runtime = tokio::runtime::Handle::current();
    let by_browser = || {
        tokio::task::block_in_place(|| {
            log_in(&far, &[], |address| {
                assert_eq!(runtime.block_on(browse(&address)), 200);
            })
        })
    };
    let output = by_browser();
    assert_eq!(code(&output), 0, "{}", complaint(&output));
    let me = far.json(&["whoami"]);
    assert_eq!(
        (&me["name"], &me["roles"]),
        (&json!("Ada Lovelace"), &json!(["auditor"]))
    );
    far.json(&["entry", "list"]);
    let mut entry = vec!["entry", "create", "--selector", "unix:uid:0"];
    let (parent, web) = (dev.endpoints().node_alias(), "spiffe://x/web".to_owned());
    entry.extend(["--parent-id", &parent, "--spiffe-id", &web]);
    far.run_refused(&entry, 4, &["mintmark grant create"]);

    far.json(&["logout"]);
    far.run_refused(&["entry", "list"], 2, &["mintmark login"]);
    // The provider lets nobody in without the state that went out, and refusals are told in its words.
    provider.behaviour().claims = json!({ "sub": "2", "groups": ["sales"] });
    let output = by_browser();
    let said = complaint(&output);
    assert_eq!(code(&output), 4, "{said}");
    assert!(said.contains("oidc:group:sales"), "{said}");
    let output = tokio::task::block_in_place(|| {
        log_in(&far, &[], |address| {
            let (_, back) = address.split_once("redirect_uri=").unwrap();
            let back = back
                .split('&')
                .next()
                .unwrap()
                .replace("%3A", ":")
                .replace("%2F", "/");
            let (_, state) = address.split_once("state=").unwrap();
            let state = state.split('&').next().unwrap();
            assert_eq!(
                runtime.block_on(browse(&format!("{back}?code=x&state=guess"))),
                404
            );
            let refusal = format!("{back}?error=access_denied&state={state}");
            assert_eq!(runtime.block_on(browse(&refusal)), 200);
        })
    });
    let said = complaint(&output);
    assert_eq!(code(&output), 4, "{said}");
    assert!(
        said.contains("MM-3630") && said.contains("access_denied"),
        "{said}"
    );
    // The provider falls silent between the code and the token.
    let output = tokio::task::block_in_place(|| {
        log_in(&far, &[], |address| {
            let (_, back) = runtime.block_on(ask(&address));
            provider.behaviour().is_down = true;
            assert_eq!(runtime.block_on(browse(&back.unwrap())), 200);
        })
    });
    let said = complaint(&output);
    assert_eq!(code(&output), 5, "{said}");
    assert!(said.contains("MM-3632"), "{said}");
    // The provider becomes unavailable. The admin socket still works, and its use is audited.
    drop(provider);
    dev.json(&["entry", "list"]);
    the_log_tells_of_the_private_socket(&dev);
}

fn the_log_tells_of_the_private_socket(dev: &DevCluster) {
    let read = ["audit", "list", "--action", "private-socket.read"];
    wait::wait_until("the log tells of it", Duration::from_secs(30), || {
        let leaves = String::from_utf8(dev.run(&read).stdout).unwrap();
        (leaves.contains("entry.ListEntries") && leaves.contains("local")).then_some(())
    });
}

#[test]
fn a_tool_signs_in_by_a_key_until_that_is_revoked() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(&dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    far.run_refused(&["login", "--no-browser"], 6, &["MM-1353", "--oidc-issuer"]);
    let file = far.home().join("deploy.key");
    let file = file.to_str().unwrap();
    let made = dev.json(&[
        "key",
        "create",
        "deployments",
        "--ttl",
        "1d",
        "--write",
        file,
    ]);
    let (id, selector) = (
        made["id"].as_str().unwrap(),
        made["selector"].as_str().unwrap(),
    );
    let sign_in = ["login", "--api-key-file", file];
    far.run_refused(&sign_in, 4, &[selector]);
    let grant = [
        "grant", "create", "--who", selector, "--role", "tenant", "--scope", "/acme",
    ];
    dev.json(&grant);
    far.json(&sign_in);
    assert_eq!(far.json(&["whoami"])["roles"], json!(["tenant /acme"]));
    assert_eq!(far.json(&["entry", "list"]), json!([]));
    far.run_refused(&["audit", "verify"], 4, &["MM-3603"]);
    dev.json(&["key", "revoke", id]);
    far.run_refused(&["entry", "list"], 4, &["mintmark login"]);
    far.run_refused(&sign_in, 4, &["MM-1354"]);
    // A session that is no longer usable.
    let session = far.home().join("mintmark/contexts/prod/session.json");
    std::fs::write(session, r#"{"certificate":"","private_key":"","until":0}"#).unwrap();
    far.run_refused(&["entry", "list"], 4, &["MM-3631", "mintmark login"]);
    assert_eq!(dev.json(&["key", "list"]), json!([]));
}

#[test]
fn a_developer_learns_that_an_entry_has_to_end() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(&dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let file = far.home().join("trial.key");
    let file = file.to_str().unwrap();
    let key = dev.json(&["key", "create", "trial", "--ttl", "1d", "--write", file]);
    let mut grant = vec![
        "grant",
        "create",
        "--who",
        key["selector"].as_str().unwrap(),
    ];
    grant.extend(["--role", "developer", "--scope", "/acme"]);
    dev.json(&grant);
    far.json(&["login", "--api-key-file", file]);

    let domain = dev.endpoints().trust_domain.clone();
    let [web, node] = ["web", "node"].map(|name| format!("spiffe://{domain}/acme/{name}"));
    let mut create = vec!["entry", "create", "--selector", "unix:uid:7"];
    create.extend(["--spiffe-id", &web, "--parent-id", &node]);
    far.run_refused(&create, 4, &["MM-1340", "add `--expires-at 8h`"]);
    create.extend(["--expires-at", "8h"]);
    far.json(&create);
    // The server responds, although it does not show the cluster's status to a developer.
    let findings = far.json(&["doctor"]);
    assert_eq!(findings[0]["id"], "running", "{findings}");
    assert_eq!(findings[0]["severity"], "info", "{findings}");
}
