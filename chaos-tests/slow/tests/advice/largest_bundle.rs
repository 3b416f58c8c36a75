//! Every call that carries a bundle or a statement, with as many ML-DSA authorities as the cluster accepts.

use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::machine::{Machine, commands};
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_proto::size_limits::{
    BUNDLE_BYTES_MAX, BUNDLE_GROWTH_BYTES_MAX, GRPC_DEFAULT_BYTES_MAX,
};

use super::nodes::{PATIENCE, RUN_AGENT, join_node, machine, register, stop, wait_for_token};

/// Adds authorities until the server refuses, and returns its error.
fn fill_bundle(server: &Machine) -> String {
    server.runs("mintmark cluster settings --pq full --agent-svid-ttl 30s");
    let rotate = "mintmark authority rotate --kind x509 --keep-old --wait && \
                  mintmark x509 mint --spiffe-id spiffe://setup.test/in-use";
    let mut outputs = (0..64).map(|_| server.shell(rotate).output().unwrap());
    let refused = outputs.find(|output| !output.status.success()).unwrap();
    String::from_utf8(refused.stderr).unwrap()
}

fn federate(site: &SetupFolder, document: &str) {
    let (api, peer, folder) = (free_address(), free_address(), site.folder("partner"));
    let init = format!(
        "init --trust-domain partner.test --dir {folder} --address {api} --peer-address {peer}"
    );
    site.json("partner", &Vec::from_iter(init.split(' ')));
    std::fs::write(site.path().join("partner/bundle.json"), document).unwrap();
    let partner = machine(site, "partner");
    partner.runs(
        "mintmark federation create setup.test --bundle bundle.json && mintmark federation list",
    );
    let stored = partner
        .runs("mintmark bundle show --trust-domain setup.test --post-quantum --format spiffe");
    assert_eq!(
        stored.matches("x5c").count(),
        document.matches("x5c").count()
    );
}

#[test]
fn every_call_works_with_the_largest_post_quantum_bundle() {
    let site = SetupFolder::create();
    let first = site.first("a");
    let server = machine(&site, "a");
    let refusal = fill_bundle(&server);
    assert!(refusal.contains("cannot grow"), "{refusal}");
    let document = server.runs("mintmark bundle show --post-quantum --format spiffe");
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
    stop(&site, "node");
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
    stop(&site, "node");
    server.runs(&format!(
        "{} --kind x509 --deadline 10s --wait",
        commands(&refusal)[0]
    ));
    let _returned = node.starts(RUN_AGENT);
    wait_for_token(&node);
    server.is_rid_of("node-responses");
    server.runs("mintmark authority rotate --kind x509 --keep-old");

    federate(&site, &document);
}
