//! Key types in the entry commands, and ML-DSA roots in federations.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::PATIENCE;
use chaos_tests::real_processes::wait;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::Certificate;

const BOTH: [&str; 2] = ["ec-p256", "ml-dsa-65"];

/// Returns the distinct key algorithms of PEM certificates, in order.
pub fn key_algorithms(text: &[u8]) -> Vec<&'static str> {
    let algorithm = |der: &[u8]| {
        KeyAlgorithm::from_spki(Certificate::parse(der).unwrap().parts.tbs.spki)
            .unwrap()
            .as_str()
    };
    let mut found = Vec::from_iter(
        pem::parse_certificates(text)
            .unwrap()
            .iter()
            .map(|der| algorithm(der)),
    );
    found.dedup();
    found
}

/// Moves an entry to ML-DSA with the requirement, and returns the warnings.
pub fn require_post_quantum(dev: &DevCluster, id: &str) -> String {
    wait::wait_until("an ML-DSA authority is active", PATIENCE, || {
        let output = dev.run(&[
            "entry",
            "update",
            id,
            "--key-type",
            "ml-dsa-65",
            "--require-post-quantum",
        ]);
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stderr).unwrap())
    })
}

#[test]
fn key_types_round_trip_through_files_and_mixing_them_is_reported() {
    let dev = DevCluster::start(&["--pq", "full"]);
    let (web, id) = dev.register("web", &["--key-type", "ec-p384"]);
    let (other, _) = dev.register("other", &[]);
    let refused = dev.run(&["entry", "update", &id, "--require-post-quantum"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("needs key type ml-dsa-65"),
        "{refused:?}"
    );
    let warnings = require_post_quantum(&dev, &id);
    assert!(
        warnings.contains(&format!("{web} with {other}")),
        "{warnings}"
    );
    wait::wait_until("the agent warns as well", PATIENCE, || {
        dev.run(&["x509", "fetch"]);
        let log = std::fs::read_to_string(dev.directory().join("log/agent.log")).unwrap();
        log.contains("MM-2032").then_some(())
    });
    let updated = dev.json(&["entry", "update", &id, "--hint", "web"]);
    assert_eq!(updated["key_type"], "ml-dsa-65");
    assert_eq!(updated["require_post_quantum"], true);

    let exported = String::from_utf8(dev.run(&["entry", "export"]).stdout).unwrap();
    let file = dev.directory().join("entries.yaml");
    let run = |verb: &str, text: &str| {
        std::fs::write(&file, text).unwrap();
        dev.run(&["entry", verb, "-f", file.to_str().unwrap()])
            .status
            .code()
    };
    assert_eq!(run("diff", &exported), Some(0));
    assert_eq!(
        run("apply", &exported.replace("ml-dsa-65", "mldsa")),
        Some(2)
    );
    let classical = exported
        .replace("ml-dsa-65", "ec-p256")
        .replace("quantum: true", "quantum: false");
    assert_eq!(run("diff", &classical), Some(8));
    assert_eq!(run("apply", &classical), Some(0));
    assert_eq!(run("diff", &classical), Some(0));
}

#[test]
fn a_partner_gets_ml_dsa_roots_only_if_it_opts_in() {
    let ours = DevCluster::start(&["--trust-domain", "ours.test", "--pq", "full"]);
    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    let show =
        |dev: &DevCluster, flags: &[&str]| dev.run(&[&["bundle", "show"], flags].concat()).stdout;
    wait::wait_until("the ML-DSA root is published", PATIENCE, || {
        (key_algorithms(&show(&ours, &["--post-quantum"])) == BOTH).then_some(())
    });
    assert_eq!(key_algorithms(&show(&ours, &[])), ["ec-p256"]);
    for format in ["spiffe", "jwks"] {
        let text = String::from_utf8(show(&ours, &["--format", format])).unwrap();
        assert!(
            text.contains("P-256") && !text.contains("\"AKP\"") && !text.contains("quantum"),
            "{text}"
        );
    }

    let file = partner.directory().join("input");
    let create = |domain: &str, flag: &str, content: Vec<u8>| {
        std::fs::write(&file, content).unwrap();
        partner.json(&["federation", "create", domain, flag, file.to_str().unwrap()])
    };
    let stored = |domain: &str| {
        key_algorithms(&show(
            &partner,
            &["--trust-domain", domain, "--post-quantum"],
        ))
    };
    let created = create(
        "ours.test",
        "--invitation",
        ours.run(&["federation", "invite"]).stdout,
    );
    assert_eq!(created["state"], "ok");
    assert_eq!(stored("ours.test"), ["ec-p256"]);
    let url = format!("{}post-quantum", created["url"].as_str().unwrap());
    assert_eq!(
        partner.json(&["federation", "update", "ours.test", "--url", &url])["state"],
        "ok"
    );
    assert_eq!(stored("ours.test"), BOTH);
    let invitation = ours.run(&["federation", "invite"]).stdout;
    assert_eq!(create("ours.test", "--invitation", invitation)["url"], url);
    assert_eq!(stored("ours.test"), BOTH);
    for format in ["pem", "spiffe"] {
        let domain = format!("{format}.test");
        create(
            &domain,
            "--bundle",
            show(&ours, &["--post-quantum", "--format", format]),
        );
        assert_eq!(stored(&domain), BOTH);
    }
}
