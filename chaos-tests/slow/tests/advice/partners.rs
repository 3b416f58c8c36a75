//! Federations that lack ML-DSA roots, or whose partner was compromised.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::partners::{PATIENCE, accept, finding};
use chaos_tests::real_processes::wait;

#[test]
fn a_partner_without_ml_dsa_roots_is_reported_until_the_opt_in() {
    let [ours, partner] = ["ours.test", "partner.test"]
        .map(|name| DevCluster::start(&["--trust-domain", name, "--pq", "full"]));
    accept(&ours, &partner);
    let (_, id) = ours.register("web", &["--federates-with", "partner.test"]);
    let updated = wait::wait_until("an ML-DSA authority is active", PATIENCE, || {
        let update = [
            "entry",
            "update",
            &id,
            "--key-type",
            "ml-dsa-65",
            "--require-post-quantum",
        ];
        Some(ours.run(&update)).filter(|output| output.status.success())
    });
    for output in [
        updated,
        ours.run(&["federation", "refresh", "partner.test"]),
    ] {
        let warnings = String::from_utf8(output.stderr).unwrap();
        assert!(
            warnings.contains("partner.test has no ML-DSA root"),
            "{warnings}"
        );
    }
    let server = Machine::at(ours.directory());
    server.runs(&server.is_told("federation-pq", "warning"));
    server.is_rid_of("federation-pq");
    accept(&ours, &partner);
    assert_eq!(finding(&ours, "federation-pq"), None);
}

#[test]
fn a_partner_that_missed_a_compromise_drops_the_pin_and_needs_an_invitation() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test", "--servers", "2"]);
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let partner = DevCluster::start_in(folder.path(), &["--trust-domain", "partner.test"]);
    let own_pin = || ours.json(&["cluster", "status"])["trust_domain_key_pin"].clone();
    let stored_pin =
        |partner: &DevCluster| partner.json(&["federation", "show", "ours.test"])["pin"].clone();
    // An invitation that is run as a command passes no pin, so this one is learned from the endpoint.
    accept(&partner, &ours);
    assert_eq!(stored_pin(&partner), own_pin());
    partner.stop();
    Machine::at(ours.directory()).runs("mintmark cluster remove 2 --compromised --wait");

    let partner = DevCluster::start_in(folder.path(), &[]);
    let fix = Machine::at(partner.directory()).is_told("federation", "warning");
    assert!(fix.contains("--invitation FILE"), "{fix}");
    assert!(stored_pin(&partner).is_null());
    accept(&partner, &ours);
    assert_eq!(stored_pin(&partner), own_pin());
}
