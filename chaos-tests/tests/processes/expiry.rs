//! Certificates, tokens and bundles are reported weeks before they expire, until they are replaced.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::wait::wait_until;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose};

use super::monitored_site::{MonitoredSite, scrape};
use super::panics::KUBECONFIG;

const DAY: Duration = Duration::from_hours(24);
const SERVER: &str = "
[[audit.http]]
url = 'https://RECEIVER'
ca = 'DIR/ca.pem'
headers_file = 'DIR/headers'
[[audit.syslog]]
address = 'RECEIVER'
ca = 'DIR/old-and-new.pem'
[attestation.x509pop]
ca_bundle_paths = ['DIR/old-and-new.pem']
[openid]
listen = 'RECEIVER'
certificate = 'DIR/ca.pem'
key = 'DIR/key.pem'
[kubernetes]
cluster = 'east'
kubeconfig = 'DIR/kubeconfig'
";
const AGENT: &str = "
[attestation.x509pop]
certificate_path = 'DIR/ca.pem'
private_key_path = 'DIR/key.pem'
";

fn certificate(days_left: u32) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + unix_time_in(days_left);
    params
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap()
        .pem()
}

fn unix_time_in(days: u32) -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + DAY * days
}

fn install_credentials(site: &MonitoredSite, receiver: &str, days_left: u32) {
    let claims = format!(r#"{{"exp": {}}}"#, unix_time_in(days_left).as_secs());
    let token = format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims));
    site.write("ca.pem", &certificate(days_left));
    site.write(
        "old-and-new.pem",
        &(certificate(days_left) + &certificate(900)),
    );
    site.write("headers", &format!("Authorization: Bearer {token}\r\n"));
    site.write(
        "kubeconfig",
        &KUBECONFIG
            .replace("TOKEN", &token)
            .replace("RECEIVER", receiver),
    );
}

fn expiring_settings(address: &str) -> Vec<String> {
    let metrics = scrape(address);
    let samples = metrics
        .lines()
        .filter_map(|line| line.split_once("_expiring_credentials{setting=\""));
    let mut found = Vec::from_iter(samples.map(|(_, rest)| rest.replace("\"}", "")));
    found.sort();
    found
}

#[test]
fn credentials_are_reported_a_month_before_they_expire_until_they_are_replaced() {
    let site = MonitoredSite::create();
    // The server's own OpenID listener stands in for the third parties.
    let receiver = free_address().to_string();
    install_credentials(&site, &receiver, 29);
    site.configure("server-1", &SERVER.replace("RECEIVER", &receiver));
    site.configure("agent", AGENT);
    let _daemons = ["server-1", "agent"].map(|name| Daemon::start(site.folder.path(), name));
    site.wait_for_warnings(
        "node-expiry",
        &["certificate_path", "ca.pem is valid until"],
    );
    let bundle = site.folder.folder("ca.pem");
    let federate = |verb| site.succeed(&["federation", verb, "partner.test", "--bundle", &bundle]);
    federate("create");

    site.wait_for_warnings("expiry", &["`audit.http.ca`", "bundle of partner.test"]);
    assert_eq!(
        expiring_settings(&site.server_http),
        [
            "attestation.x509pop.ca_bundle_paths 1",
            "audit.http.ca 1",
            "audit.http.headers_file 1",
            "federated bundle 1",
            "kubeconfig 2",
            "openid.certificate 1"
        ]
    );
    assert_eq!(
        expiring_settings(&site.agent_http),
        ["attestation.x509pop.certificate_path 1"]
    );

    install_credentials(&site, &receiver, 31);
    federate("update");
    for (id, address) in [
        ("expiry", &site.server_http),
        ("node-expiry", &site.agent_http),
    ] {
        wait_until("the warnings end", WAIT_MAX, || {
            (expiring_settings(address).is_empty() && site.warnings(id).is_empty()).then_some(())
        });
    }
}
