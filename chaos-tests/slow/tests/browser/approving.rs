//! People approve with an authenticator, which the browser makes up.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use chaos_tests::real_processes::browser::Browser;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::remote_user::{
    RemoteUser, invitation_arguments, log_in, run_with_browser,
};
use chaos_tests::real_processes::wait;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::{Value, json};

use super::PATIENCE;

/// COSE algorithm identifiers.
const ES256: i32 = -7;
const RS256: i32 = -257;

/// Makes the authenticator support only this one of the algorithms that the page offers.
fn restrict_algorithm(browser: &Browser, algorithm: i32) {
    browser.evaluate(&format!(
        "(() => {{
            const create = navigator.credentials.create.bind(navigator.credentials);
            navigator.credentials.create = ({{ publicKey }}) => {{
                const pubKeyCredParams = publicKey.pubKeyCredParams.filter((one) => one.alg === {algorithm});
                if (pubKeyCredParams.length === 0) throw new Error('the page does not offer the algorithm');
                return create({{ publicKey: {{ ...publicKey, pubKeyCredParams }} }});
            }};
        }})()"
    ));
}

/// Signs in a member of `group`.
pub(super) fn sign_in(
    browser: &Browser,
    dev: &DevCluster,
    provider: &FakeIdentityProvider,
    (name, group): (&str, &str),
) -> RemoteUser {
    let far = RemoteUser::create();
    let line = invitation_arguments(dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    provider.behaviour().claims = json!({ "sub": name, "name": name, "groups": [group] });
    let output = log_in(&far, &[], |address| browser.open(&address, 1280));
    assert!(output.status.success(), "{output:?}");
    far
}

/// Starts a command that waits for approval, and returns it with the request ID.
pub(super) fn ask(far: &RemoteUser, arguments: &[&str]) -> (Child, String) {
    let mut waiting = far.command(arguments);
    waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut waiting = waiting.spawn().unwrap();
    let said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let request = said.map_while(Result::ok).find_map(|line| {
        let (_, id) = line.trim().split_once("mintmark request approve ")?;
        Some(id.to_owned())
    });
    (waiting, request.unwrap())
}

/// Clicks the page's button, and waits until the page shows this text.
fn press(browser: &Browser, says: &str) {
    browser.evaluate("document.querySelector('button').click()");
    wait::wait_until(says, PATIENCE, || {
        let said = browser.evaluate("document.getElementById('answer')?.textContent ?? ''");
        said.as_str()?.contains(says).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authenticator_approves_what_its_page_shows_until_it_is_withdrawn() {
    approve_in_browser(ES256).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authenticator_that_supports_only_rs256_approves_too() {
    approve_in_browser(RS256).await;
}

async fn approve_in_browser(algorithm: i32) {
    let started = tokio::task::block_in_place(Browser::start);
    let browser = require(started);
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    tokio::task::block_in_place(|| approve_and_withdraw(&browser, &provider, algorithm));
}

pub(super) fn active_x509_authority(authorities: &Value) -> String {
    let mut authorities = authorities.as_array().unwrap().iter();
    let x509 = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    x509.unwrap()["id"].as_str().unwrap().to_owned()
}

fn approve_and_withdraw(browser: &Browser, provider: &FakeIdentityProvider, algorithm: i32) {
    let dev = DevCluster::start(&[]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let security = ["grant", "create", "--role", "security", "--who"];
    dev.json(&[&security[..], &["oidc:group:security"]].concat());
    let settings = ["cluster", "settings", "--oidc-issuer", &provider.issuer];
    dev.json(&[&settings[..], &["--oidc-client-id", CLIENT_ID]].concat());
    let grace = sign_in(browser, &dev, provider, ("grace", "admins"));
    let ada = sign_in(browser, &dev, provider, ("ada", "security"));

    let add = ["authenticator", "add", "--name", "phone"];
    ada.run_refused(&add, 3, &["MM-3720", "--page"]);
    let endpoints = dev.endpoints();
    let (_, port) = endpoints.servers[0].http.rsplit_once(':').unwrap();
    let page = format!("http://localhost:{port}");
    grace.json(&["governance", "approvals", "--page", &page]);
    let nothing = run_with_browser(&ada, &add, |address| {
        browser.open(&address, 375);
        let back = "new URLSearchParams(location.hash.slice(1)).get('back')";
        let state = "new URLSearchParams(location.hash.slice(1)).get('state')";
        browser.evaluate(&format!(
            "location.replace({back} + '?code=x&state=' + {state})"
        ));
    });
    let complaint = String::from_utf8_lossy(&nothing.stderr).into_owned();
    assert!(complaint.contains("MM-3721"), "{complaint}");
    let authenticator = browser.add_authenticator();
    let added = run_with_browser(&ada, &add, |address| {
        browser.open(&address, 375);
        restrict_algorithm(browser, algorithm);
        browser.evaluate("document.querySelector('button').click()");
    });
    assert!(added.status.success(), "{added:?}");
    let added: Value = serde_json::from_slice(&added.stdout).unwrap();
    assert_eq!(
        (&added["name"], &added["state"]),
        (&json!("phone"), &json!("active"))
    );
    let strict = [
        "governance",
        "approvals",
        "--require",
        "1",
        "--authenticators",
    ];
    let rule = grace.json(&strict);
    assert_eq!(
        rule["possible_approvers"], 1,
        "only one has an authenticator"
    );

    let id = active_x509_authority(&grace.json(&["authority", "list"]));
    let (mut waiting, request) = ask(&grace, &["authority", "taint", &id]);
    let approve = ["request", "approve", &request];
    let approved = run_with_browser(&ada, &approve, |address| {
        browser.open(&address, 375);
        let text = browser.evaluate("document.body.innerText");
        let text = text.as_str().unwrap();
        assert!(
            text.contains("taint authority") && text.contains(&id),
            "{text}"
        );
        browser.set_user_verified(&authenticator, false);
        press(browser, "Nothing was signed");
        browser.set_user_verified(&authenticator, true);
        press(browser, "You have approved it");
    });
    let approved: Value = serde_json::from_slice(&approved.stdout).unwrap();
    assert_eq!(approved["state"], "done");
    assert!(waiting.wait().unwrap().success());
    let exported = ada.run(&["request", "export", &request]);
    let file = ada.home().join("approval.json");
    std::fs::write(&file, exported.stdout).unwrap();
    let verified = ada.json(&["request", "verify", file.to_str().unwrap()]);
    assert_eq!(verified["approved_by"].as_array().unwrap().len(), 1);

    let added = added["id"].as_str().unwrap();
    let withdrawn = grace.json(&["authenticator", "withdraw", added]);
    assert_eq!(withdrawn["state"], "withdrawn");
    let (mut waiting, request) = ask(&grace, &["governance", "approvals", "--off"]);
    browser.open(&format!("{page}/approve/{request}"), 375);
    press(browser, "or was revoked");
    grace.json(&["request", "deny", &request]);
    assert_eq!(waiting.wait().unwrap().code(), Some(6));
}
