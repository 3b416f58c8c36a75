//! Every call that carries a bundle or a statement, with as many ML-DSA authorities as the cluster accepts. The agent's
//! own tests cover its local APIs.

use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::machine::{Machine, RunningProgram, commands};
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_proto::size_limits::{
    BUNDLE_BYTES_MAX, BUNDLE_GROWTH_BYTES_MAX, GRPC_DEFAULT_BYTES_MAX,
};

use super::nodes::{PATIENCE, RUN_AGENT, join_node, machine, register, wait_for_token};

mod grpc;

const RUN_SERVER: &str = r#"mintmark server run --config "$PWD/server.toml""#;
const SHOW_BUNDLE: &str = "mintmark bundle show --post-quantum --format spiffe";

/// Adds authorities until the server refuses, and returns its error.
fn fill_bundle(server: &Machine) -> String {
    server.runs("mintmark cluster settings --pq full --agent-svid-ttl 30s");
    let rotate = "mintmark authority rotate --kind x509 --keep-old --wait && \
                  mintmark x509 mint --spiffe-id spiffe://setup.test/in-use";
    let mut outputs = (0..64).map(|_| server.shell(rotate).output().unwrap());
    let refused = outputs.find(|output| !output.status.success()).unwrap();
    String::from_utf8(refused.stderr).unwrap()
}

fn start_server(server: &Machine) -> RunningProgram {
    let running = server.starts(RUN_SERVER);
    wait_until("the server issues", PATIENCE, || {
        let minted = server
            .shell("mintmark x509 mint --spiffe-id spiffe://$(basename $PWD)/ready")
            .output();
        minted.unwrap().status.success().then_some(())
    });
    running
}

/// Starts a cluster with a bundle endpoint, in a directory that is named after its trust domain.
fn start_cluster(site: &SetupFolder, domain: &str, api: &str) -> (Machine, RunningProgram) {
    let (peer, endpoint) = (free_address(), free_address());
    Machine::at(site.path()).runs(&format!(
        "mintmark init --only-write --trust-domain {domain} --dir {domain} --address {api} --peer-address {peer} && \
         echo '[federation]\nlisten = \"{endpoint}\"\nurl = \"https://{endpoint}\"\nprivate_addresses = true' \
         >>{domain}/server.toml"
    ));
    let server = machine(site, domain);
    let running = start_server(&server);
    (server, running)
}

#[test]
fn the_largest_bundle_is_federated_and_restored_and_allows_full_batches() {
    let (site, api) = (SetupFolder::create(), free_address().to_string());
    let (server, _running) = start_cluster(&site, "setup.test", &api);
    assert!(fill_bundle(&server).contains("cannot grow"));
    let roots = |document: String| document.matches(r#""x5c""#).count();
    let expected = roots(server.runs(&format!("{SHOW_BUNDLE} | tee ../bundle.json")));
    let bundle = grpc::read_and_append_bundle(&site.path().join("setup.test"));
    assert_eq!(
        bundle.x509_authorities.len() + bundle.post_quantum_authorities.len(),
        expected
    );
    grpc::issue_full_batches(&server, &api, &bundle);

    let (partner, _partner) = start_cluster(&site, "partner.test", &free_address().to_string());
    server.runs("mintmark federation invite >../invitation");
    for source in [
        "--bundle ../bundle.json",
        "--invitation ../invitation && \
         mintmark federation update setup.test --url $(grep -o 'https://[0-9.:]*' ../invitation)/post-quantum && \
         mintmark federation refresh setup.test",
    ] {
        partner.runs(&format!(
            "mintmark federation create setup.test {source} && mintmark federation list"
        ));
        assert_eq!(
            roots(partner.runs(&format!("{SHOW_BUNDLE} --trust-domain setup.test"))),
            expected
        );
        partner.runs("mintmark federation delete setup.test");
    }
    grpc::store_federated_bundle(&site.path().join("partner.test"), &bundle);

    let status = site.json("setup.test", &["cluster", "status"]);
    server.runs(
        "mintmark backup create full.age --recipient $(mintmark backup keygen backup.key -o name)",
    );
    site.stop_daemons_of("setup.test");
    server.runs(&format!(
        "rm -r server/data server/keys && mintmark backup restore full.age --key-file backup.key --config server.toml \
         --accept-lost-denials --pin {}",
        status["trust_domain_key_pin"]
    ));
    let _restored = start_server(&server);
    assert!(roots(server.runs(SHOW_BUNDLE)) >= expected);
    let token = site.json(
        "setup.test",
        &["token", "create", "--spiffe-id", "spiffe://setup.test/node"],
    );
    site.paste("node", token["command"].as_str().unwrap());
}

#[test]
fn every_call_works_with_the_largest_post_quantum_bundle() {
    let site = SetupFolder::create();
    let first = site.first("a");
    let server = machine(&site, "a");
    let refusal = fill_bundle(&server);
    assert!(refusal.contains("cannot grow"), "{refusal}");
    let document = server.runs(SHOW_BUNDLE);
    let nearly_full = BUNDLE_GROWTH_BYTES_MAX * 95 / 100..BUNDLE_BYTES_MAX;
    assert!(nearly_full.contains(&document.len()), "{}", document.len());
    server.runs("mintmark authority list && mintmark cluster status");

    // Joining fetches a statement without a certificate.
    let join = first["join_server"][0]["command"].as_str().unwrap();
    site.paste("b", &format!("{join} --name b"));
    let node = join_node(&site, "node");
    let saved = format!("find . -name last-statement.pb -size +{BUNDLE_BYTES_MAX}c");
    wait_until("the statement is saved", PATIENCE, || {
        (!node.runs(&saved).is_empty()).then_some(())
    });

    // Resuming presents that statement.
    site.stop_daemons_of("node");
    wait_until("the agent's SVID expires", PATIENCE, || {
        site.json("a", &["agent", "list", "--state", "expired"])
            .get(0)
            .map(drop)
    });
    let _resumed = node.starts(RUN_AGENT);
    wait_for_token(&node);

    // Each SVID repeats the roots, which are over half as large as their document.
    for number in 0..2 * GRPC_DEFAULT_BYTES_MAX / document.len() {
        register(&site, "node", &format!("web-{number}"));
    }
    node.runs("mintmark x509 fetch");
    for place in [&server, &node] {
        place.is_told("node-responses", "warning");
    }

    // After the advised rotation, the agent presents its statement to obtain the new bundle.
    site.stop_daemons_of("node");
    server.runs(&format!(
        "{} --kind x509 --deadline 10s --wait",
        commands(&refusal)[0]
    ));
    let _returned = node.starts(RUN_AGENT);
    wait_for_token(&node);
    server.is_rid_of("node-responses");
    server.runs("mintmark authority rotate --kind x509 --keep-old");
}
