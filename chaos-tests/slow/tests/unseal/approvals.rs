//! One admin alone cannot take the key-encryption key out of its key service, or make the root sign.

use std::process::{Command, Stdio};

use chaos_tests::counterparts::Counterpart;
use chaos_tests::real_processes::remote_user::{RemoteUser, log_in};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;

use crate::unseal::backend::with_backend;
use crate::unseal::root::{CREATE_ROOT, root_tables, wait_for_root};
use crate::unseal::site::{Site, eventually};

fn sign_in(site: &Site, provider: &FakeIdentityProvider, name: &str) -> RemoteUser {
    let user = RemoteUser::create();
    let invitation = site.json("a", "mintmark context invite --name site");
    let words = invitation["command"].as_str().unwrap().split(' ').skip(1);
    user.json(&words.collect::<Vec<_>>());
    provider.behaviour().claims = json!({ "sub": name, "name": name, "groups": ["admins"] });
    let output = log_in(&user, &[], |address| {
        let visit = Command::new("curl").args(["-sSfL", &address]).output();
        assert!(visit.unwrap().status.success());
    });
    assert!(output.status.success(), "{output:?}");
    user
}

fn sign_in_admins(site: &Site, provider: &FakeIdentityProvider) -> [RemoteUser; 2] {
    site.run("a", "mintmark governance enable --who oidc:group:admins");
    let issuer = &provider.issuer;
    let settings =
        format!("mintmark cluster settings --oidc-issuer {issuer} --oidc-client-id {CLIENT_ID}");
    site.run("a", &settings);
    ["grace", "ada"].map(|name| sign_in(site, provider, name))
}

#[test]
fn a_migration_waits_for_approval() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let provider = runtime.block_on(FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0"));
        site.configure("a", &backend.kek_tables(site, &["kek1"]));
        site.start("a");
        site.wait_until_issuing("a");
        let [grace, ada] = sign_in_admins(site, &provider);
        let migrate = ["cluster", "migrate-kek", "--to", "local"];
        grace.run_refused(&migrate, 4, &["MM-1350"]);
        grace.json(&["governance", "approvals", "--require", "1"]);

        let mut waiting = grace.command(&[&migrate[..], &["--reason", "moving"]].concat());
        let waiting = waiting
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let request = eventually("a request", || {
            ada.json(&["request", "list"]).get(0).cloned()
        });
        let text = request["action"].to_string();
        assert!(text.contains("key services no longer protect it"), "{text}");
        site.run("a", "grep -q copies a/keys/vault.key");

        ada.json(&[
            "request",
            "approve",
            request["id"].as_str().unwrap(),
            "--yes",
        ]);
        let output = waiting.unwrap().wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        site.run(
            "a",
            "test -e a/keys/kek && ! grep -q copies a/keys/vault.key",
        );
    });
}

#[test]
fn a_root_in_a_key_service_signs_for_a_rotation_only_after_approval() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let provider = runtime.block_on(FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0"));
        site.configure("a", &root_tables(site, backend, "ecdsa"));
        site.run("a", CREATE_ROOT);
        site.start("a");
        wait_for_root(site, "a", "ecdsa.pem");
        let [grace, ada] = sign_in_admins(site, &provider);
        grace.json(&["governance", "approvals", "--require", "1"]);
        let count = || site.run("a", "mintmark authority list | grep -c x509");

        let mut waiting = grace.command(&["authority", "rotate", "--kind", "x509"]);
        let waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
        let waiting = waiting.spawn().unwrap();
        let request = eventually("a request", || {
            ada.json(&["request", "list"]).get(0).cloned()
        });
        assert_eq!(count(), "1\n");

        let id = request["id"].as_str().unwrap();
        ada.json(&["request", "approve", id, "--yes"]);
        let output = waiting.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        site.run("a", "mintmark authority rotate --status --wait");
        assert_eq!(count(), "2\n");
        wait_for_root(site, "a", "ecdsa.pem");
    });
}
