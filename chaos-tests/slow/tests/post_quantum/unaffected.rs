//! Agents, operators and OIDC consumers that do not support ML-DSA. `spire::federation` covers partners, and the crate
//! `mintmark-istio` covers Istio's CA API.

use std::path::Path;
use std::process::Command;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::python::PythonEnvironment;
use chaos_tests::real_processes::release::RELEASE_0_4;
use chaos_tests::real_processes::spire::{SpireAgent, SpireAgentTarget};

use super::peer::{self, succeed};
use super::{
    PATIENCE, WORKLOAD, add_migrating_nodes, among, connect_until, expect, ml_dsa_keys, rotate,
    run, socket, start_cluster,
};

/// Fails on any key that PyJWT cannot parse, and prints the token's subject.
const VERIFY_TOKEN: &str = "import json, jwt, sys, urllib.request
issuer, token = sys.argv[1:]
get = lambda url: json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url))
provider = get(issuer + '/.well-known/openid-configuration')
keys = {key['kid']: jwt.PyJWK(key) for key in get(provider['jwks_uri'])['keys']}
key = keys[jwt.get_unverified_header(token)['kid']]
print(jwt.decode(token, key, provider['id_token_signing_alg_values_supported'], audience='cloud', issuer=issuer)['sub'])";

fn write_classical_bundle(cluster: &DaemonCluster, file: &Path) {
    let mut show = Command::new(mintmark_binary());
    show.args(["bundle", "show"])
        .env("MINTMARK_DIR", cluster.directory());
    std::fs::write(file, succeed(&mut show)).unwrap();
}

fn start_spire_agent(cluster: &DaemonCluster, name: &str) -> SpireAgent {
    let (endpoints, directory) = (cluster.endpoints(), cluster.directory().join(name));
    std::fs::create_dir(&directory).unwrap();
    let target = SpireAgentTarget {
        address: endpoints.servers[0].api.parse().unwrap(),
        trust_domain: endpoints.trust_domain.clone(),
        bundle: directory.join("bundle.pem"),
    };
    write_classical_bundle(cluster, &target.bundle);
    let token = run(
        cluster,
        &format!("token create --spiffe-id {}", endpoints.node_alias()),
    );
    let attestor = r#"NodeAttestor "join_token" { plugin_data {} }"#;
    let flags = ["-joinToken", token["token"].as_str().unwrap()];
    SpireAgent::start(&directory, &cluster.socket(name), &target, attestor, &flags)
}

/// Counts the agents that `report crypto` lists with this status.
fn reported_agents(cluster: &DaemonCluster, status: &str) -> usize {
    let report = run(cluster, "report crypto");
    let rows = report["services"].as_array().unwrap().iter();
    rows.filter(|row| row["name"] == "agents" && row["properties"][0]["value"] == status)
        .map(|row| row["properties"].as_array().unwrap().len() - 1)
        .sum()
}

#[test]
fn agents_of_spire_and_release_0_4_keep_working_and_are_listed() {
    // SPIRE's agent cannot report its renewals, so a rotation lasts until the old SVIDs expire.
    let mut cluster = start_cluster("40s", "");
    let join = |cluster: &mut DaemonCluster, old: &str, spire: &str| {
        cluster.set_daemon_binary(old, RELEASE_0_4.binary());
        cluster.start_new_agent(old);
        let agent = start_spire_agent(cluster, spire);
        (
            agent,
            ["agent", old, spire].map(|name| peer::old_go(&socket(cluster, name))),
        )
    };
    let (_spire, before) = join(&mut cluster, "agent-2", "spire-1");
    expect(&among(&before), true, PATIENCE);
    run(&cluster, "cluster settings --pq full");
    rotate(&cluster, &among(&before));

    let (_spire, after) = join(&mut cluster, "agent-3", "spire-2");
    expect(&among(&after), true, PATIENCE);
    connect_until(&among(&before), || reported_agents(&cluster, "yes") == 1);
    assert_eq!(reported_agents(&cluster, "no"), 4);
}

#[test]
fn an_oidc_consumer_accepts_the_token_of_a_post_quantum_workload() {
    let python = PythonEnvironment::create("pyjwt", &["PyJWT[crypto]==2.10.1"]);
    let address = free_address();
    let mut cluster = start_cluster("1h", &format!("[openid]\nlisten = \"{address}\"\n"));
    let issuer = format!("http://{address}");
    run(
        &cluster,
        &format!("cluster settings --pq full --jwt-issuer {issuer}"),
    );
    rotate(&cluster, &[]);
    let entry = add_migrating_nodes(&mut cluster);
    run(
        &cluster,
        &format!("entry update {entry} --key-type ml-dsa-65 --require-post-quantum"),
    );
    connect_until(&[], || {
        ml_dsa_keys(&cluster, "agent-2", "bundle.0.pem") == [true]
    });

    let (socket, file) = (
        socket(&cluster, "agent-2"),
        cluster.directory().join("token"),
    );
    run(
        &cluster,
        &format!(
            "jwt fetch --audience cloud --socket {socket} --write {}",
            file.display()
        ),
    );
    let token = std::fs::read_to_string(file).unwrap();
    let subject = succeed(
        python
            .python()
            .args(["-c", VERIFY_TOKEN, &issuer, token.trim()]),
    );
    assert_eq!(subject.trim(), WORKLOAD);
}

#[test]
fn a_context_of_release_0_4_keeps_working_with_both_clients() {
    let (cluster, home) = (start_cluster("1h", ""), tempfile::tempdir().unwrap());
    let old = RELEASE_0_4.binary();
    let remote = |program: &Path, line: &str| {
        succeed(
            Command::new(program)
                .args(line.split(' '))
                .env_clear()
                .env("HOME", home.path()),
        )
    };
    let (admin, node) = ("spiffe://pq.test/admin", cluster.endpoints().node_alias());
    run(
        &cluster,
        &format!(
            "entry create --parent-id {node} --spiffe-id {admin} --selector unix:uid:4711 --admin"
        ),
    );
    let identity = home.path().join("identity").display().to_string();
    let mint = format!("x509 mint --spiffe-id {admin} --write {identity}");
    run(&cluster, &mint);
    let server = &cluster.endpoints().servers[0].api;
    remote(
        old,
        &format!("context create prod --server {server} --identity {identity} --use"),
    );
    let check = || {
        // The older client must also read what the current one saves.
        for program in [old, mintmark_binary(), old] {
            assert!(remote(program, "entry list -o json").contains(WORKLOAD));
        }
    };

    run(&cluster, "cluster settings --pq full");
    connect_until(&[], || reported_agents(&cluster, "yes") == 1);
    check();
    rotate(&cluster, &[]);
    run(&cluster, &mint);
    remote(mintmark_binary(), "entry list");
    // Release 0.4 cannot read the ML-DSA root in a new identity directory. This is the guide's workaround.
    write_classical_bundle(&cluster, &Path::new(&identity).join("bundle.pem"));
    check();
}
