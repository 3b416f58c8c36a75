//! Envoy with the names that Istio gives to its secrets, and the agent setting from the Istio guide.

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::envoy::{Envoy, GREETING, mtls_listener};
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::{binary, wait};

use super::{PATIENCE, call_with, write_svid};

const PARTNER: &str = "partner.test";

#[test]
fn a_sidecar_accepts_a_federated_client_once_its_entry_lists_the_trust_domain() {
    let mut lines = indented_lines("docs/guides/istio.md", "Sidecars").into_iter();
    let setting = lines.find(|line| line.starts_with("sds.")).unwrap();
    let mut mesh = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "1"]);
    mesh.edit_config("agent", |text| format!("{setting}\n{text}"));
    let server = mesh.endpoints().servers.first().unwrap().name.clone();
    mesh.start(&server);
    mesh.start("agent");
    let run = |arguments: &[&str]| mesh.run_json_until_success(None, arguments);

    let partner = DevCluster::start(&["--servers", "1", "--trust-domain", PARTNER]);
    let files = tempfile::tempdir().unwrap();
    let invitation = files.path().join("invitation");
    std::fs::write(&invitation, partner.run(&["federation", "invite"]).stdout).unwrap();
    let invitation = invitation.to_str().unwrap();
    run(&["federation", "accept", PARTNER, "--invitation", invitation]);

    let listener = mtls_listener("ROOTCA", &partner.endpoints().workload_spiffe_id);
    let mut envoy = Envoy::start(&mesh.endpoints().workload_socket, &listener);
    let address = wait::wait_until("Envoy listens", PATIENCE, || envoy.listener());
    wait::wait_until("Envoy has both secrets", PATIENCE, || {
        let has =
            ["default", "ROOTCA"].map(|name| envoy.stat(&format!("sds.{name}.update_success")));
        (!has.contains(&0)).then_some(())
    });
    let call = || {
        let own = write_svid(&partner, files.path());
        let roots = mesh.endpoints().bundle.clone();
        call_with(
            &address,
            [roots, own.join("svid.0.pem"), own.join("svid.0.key")],
        )
    };
    assert_eq!(call(), None);

    let entries = run(&[
        "entry",
        "list",
        "--spiffe-id",
        &mesh.endpoints().workload_spiffe_id,
    ]);
    let entry = entries.pointer("/0/id").unwrap().as_str().unwrap();
    run(&["entry", "update", entry, "--federates-with", PARTNER]);
    let (_, body) = wait::wait_until("Envoy accepts the partner", PATIENCE, call);
    assert_eq!(body, GREETING);
    assert_eq!(envoy.stat("sds.ROOTCA.update_rejected"), 0);
}
