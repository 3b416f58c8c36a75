//! The ML-DSA root follows its authority through taints, revocation and restore.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX, current_uid};
use chaos_tests::real_processes::operator::{complaint, mintmark, words};
use chaos_tests::real_processes::wait::wait_until;
use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::pem;
use serde_json::Value;

fn start(pq: &str) -> DaemonCluster {
    let arguments = ["--pq", pq, "--x509-ttl", "1h", "--ca-ttl", "24h"];
    let mut cluster = DaemonCluster::create(mintmark_binary(), &arguments);
    cluster.start("server-1");
    cluster.start("agent");
    cluster
}

fn run(cluster: &DaemonCluster, line: &str) -> Value {
    cluster.run_json_until_success(None, &words(line))
}

fn run_text(cluster: &DaemonCluster, line: &str) -> String {
    let output = mintmark(cluster.directory(), &words(line));
    assert!(output.status.success(), "{}", complaint(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Waits for an active ML-DSA root other than `previous`, and returns the IDs of its authority and of the root.
fn next_root(cluster: &DaemonCluster, previous: &str) -> [String; 2] {
    wait_until("another ML-DSA root is active", WAIT_MAX, || {
        let all = run(cluster, "authority list");
        let active = all
            .as_array()?
            .iter()
            .find(|one| one["kind"] == "x509" && one["state"] == "active")?;
        let ids = [
            active["id"].as_str()?,
            active["post_quantum_root_id"].as_str()?,
        ];
        (ids[1] != previous).then(|| ids.map(str::to_owned))
    })
}

/// Creates an ML-DSA entry for this process, and returns its SPIFFE ID.
fn register(cluster: &DaemonCluster, name: &str) -> String {
    let id = format!("spiffe://{}/{name}", cluster.endpoints().trust_domain);
    let (agent, uid) = (cluster.agents().pop_first().unwrap(), current_uid());
    run(
        cluster,
        &format!(
            "entry create --spiffe-id {id} --parent-id {agent} --selector unix:uid:{uid} --key-type ml-dsa-65"
        ),
    );
    id
}

fn wait_for_svid(cluster: &DaemonCluster, id: &str, root: &str) {
    let line = format!(
        "x509 fetch --spiffe-id {id} --write {}/svid",
        cluster.directory().display()
    );
    wait_until("the root has signed the workload's SVID", WAIT_MAX, || {
        cluster
            .run_json(&words(&line))
            .filter(|svid| svid.to_string().contains(root))
    });
}

fn is_in_bundle(cluster: &DaemonCluster, root: &str) -> bool {
    let shown = run(cluster, "bundle show --post-quantum");
    shown["x509_authorities"]
        .as_array()
        .unwrap()
        .iter()
        .any(|one| {
            let der = pem::parse_certificates(one["pem"].as_str().unwrap().as_bytes()).unwrap();
            BundleCertificate::parse(&der[0]).unwrap().id() == root
        })
}

#[test]
fn a_taint_replaces_ml_dsa_svids_and_a_revocation_removes_their_root() {
    let cluster = start("full");
    let [authority, first] = next_root(&cluster, "");
    let id = register(&cluster, "web");
    wait_for_svid(&cluster, &id, &first);
    run_text(
        &cluster,
        &format!(
            "audit prove {}/svid/svid.pem",
            cluster.directory().display()
        ),
    );
    let events = run_text(
        &cluster,
        &format!("audit list --action x509.issue --spiffe-id {id}"),
    );
    assert!(events.contains("ml-dsa-65"), "{events}");

    run(&cluster, "authority rotate --kind x509 --keep-old");
    let [_, second] = next_root(&cluster, &first);
    run(&cluster, &format!("authority taint {authority}"));
    wait_for_svid(&cluster, &id, &second);
    assert!(is_in_bundle(&cluster, &first));
    run(&cluster, &format!("authority revoke {authority}"));
    assert!(!is_in_bundle(&cluster, &first));

    let refused = mintmark(cluster.directory(), &words("cluster settings --pq off"));
    assert!(!refused.status.success() && complaint(&refused).contains(&id));
    run(&cluster, "audit verify");
}

#[test]
fn a_restore_keeps_the_mode_and_the_root_even_if_the_backup_predates_them() {
    for pq in ["full", "off"] {
        let mut cluster = start(pq);
        let at = cluster.directory().display().to_string();
        let key = run(&cluster, &format!("backup keygen {at}/key"));
        let recipient = key["recipient"].as_str().unwrap();
        run(
            &cluster,
            &format!("backup create {at}/backup --recipient {recipient}"),
        );
        run(&cluster, "cluster settings --pq full");
        let [authority, before] = next_root(&cluster, "");
        wait_for_svid(&cluster, &register(&cluster, "before"), &before);
        // A restored server recovers a newer authority from this file, which the agent updates after a random delay.
        wait_until("the agent saves the authority", WAIT_MAX, || {
            let saved = std::fs::read(format!("{at}/data/agent/last-statement.pb")).ok()?;
            String::from_utf8_lossy(&saved).find(&authority)
        });
        let log = run_text(&cluster, "audit tail --from 0");
        std::fs::write(format!("{at}/events"), log).unwrap();

        cluster.kill("server-1");
        cluster.delete_data("server-1");
        let config = format!("{at}/config/server-1.toml");
        run(
            &cluster,
            &format!(
                "backup restore {at}/backup --key-file {at}/key --audit {at}/events --config {config}"
            ),
        );
        cluster.start("server-1");
        assert_eq!(run(&cluster, "cluster settings")["pq"], "full");
        let [_, after] = next_root(&cluster, &before);
        wait_for_svid(&cluster, &register(&cluster, "after"), &after);
        assert!(is_in_bundle(&cluster, &before));
    }
}
