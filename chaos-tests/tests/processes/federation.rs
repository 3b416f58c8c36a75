//! Two trust domains, each with servers, an agent and workloads of its own.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::{PATIENCE, finding};
use chaos_tests::real_processes::wait;

#[test]
fn a_partner_that_missed_a_rotation_needs_a_new_invitation_only_without_the_pin() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test"]);
    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    let accept_as_data = |guest: &DevCluster, host: &DevCluster, name: &str| {
        let file = guest.directory().join("invitation.txt");
        std::fs::write(&file, host.run(&["federation", "invite"]).stdout).unwrap();
        guest.json(&[
            "federation",
            "accept",
            name,
            "--invitation",
            file.to_str().unwrap(),
        ])
    };
    accept_as_data(&ours, &partner, "partner.test");
    assert_eq!(accept_as_data(&partner, &ours, "ours.test")["state"], "ok");

    // The partner might poll between a taint and the revocation, which would save it.
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let absent = DevCluster::start_in(folder.path(), &["--trust-domain", "absent.test"]);
    accept_as_data(&absent, &ours, "ours.test");
    absent.stop();
    let outdated = folder.path().join("outdated.pem");
    std::fs::write(&outdated, ours.run(&["bundle", "show"]).stdout).unwrap();
    let listed = ours.json(&["authority", "list"]);
    let mut authorities = listed.as_array().unwrap().iter();
    let active = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    let active = active.unwrap()["id"].as_str().unwrap();
    let notice = String::from_utf8(ours.run(&["authority", "taint", active]).stderr).unwrap();
    assert!(
        notice.contains("cuts off federation partners: partner.test"),
        "{notice}"
    );
    assert!(notice.contains("127.0.0.1"), "{notice}");
    wait::wait_until("the authority is revoked", PATIENCE, || {
        let revoked = ours.run(&["authority", "revoke", active]);
        revoked.status.success().then_some(())
    });

    let absent = DevCluster::start_in(folder.path(), &[]);
    wait::wait_until("the pin authenticates the endpoint", PATIENCE, || {
        let refreshed = absent.run(&["federation", "refresh", "ours.test"]);
        refreshed.status.success().then_some(())
    });
    // The invitation predates the rotation, so only its pin can authenticate the endpoint.
    let invitation = absent.directory().join("invitation.txt");
    absent.json(&["federation", "delete", "ours.test"]);
    let create = [
        "federation",
        "create",
        "ours.test",
        "--invitation",
        invitation.to_str().unwrap(),
    ];
    assert_eq!(absent.json(&create)["state"], "ok");

    // A bundle from an operator replaces the pin.
    absent.json(&[
        "federation",
        "update",
        "ours.test",
        "--bundle",
        outdated.to_str().unwrap(),
    ]);
    let found = wait::wait_until("the partner is cut off", PATIENCE, || {
        finding(&absent, "federation").filter(|found| found["severity"] == "warning")
    });
    let advice = found["fix"].as_str().unwrap();
    assert!(
        advice.contains("federation create ours.test --invitation FILE"),
        "{advice}"
    );
    assert_eq!(accept_as_data(&absent, &ours, "ours.test")["state"], "ok");
    assert_eq!(finding(&absent, "federation"), None);
}

#[test]
fn a_dropped_key_is_reported_until_the_partner_corrects_its_bundle() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test"]);
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        // Go does not support UniversalString.
        let name = match name {
            "odd" => rcgen::DnValue::UniversalString(name.try_into().unwrap()),
            _ => name.into(),
        };
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .pem()
    };
    let file = ours.directory().join("partner.pem");
    let accept = |bundle: String| {
        std::fs::write(&file, bundle).unwrap();
        ours.json(&[
            "federation",
            "accept",
            "partner.test",
            "--bundle",
            file.to_str().unwrap(),
        ])
    };
    let accepted = accept(authority("good") + &authority("odd"));
    assert_eq!(accepted["state"], "keys dropped", "{accepted}");
    assert_eq!(accepted["x509_authorities"], 1);
    let found = finding(&ours, "federation-keys").unwrap();
    assert!(
        found["fix"]
            .as_str()
            .unwrap()
            .contains("create partner.test --bundle FILE")
    );
    assert_eq!(accept(authority("good"))["state"], "ok");
    assert_eq!(finding(&ours, "federation-keys"), None);
}
