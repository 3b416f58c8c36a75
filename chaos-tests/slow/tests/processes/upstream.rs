//! An upstream root: who is let in below it, and what follows when it changes.

use std::path::Path;
use std::process::Command;

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::upstream_root::{authorities, below, leads_to, root, shell};
use chaos_tests::real_processes::{binary, wait};
use mintmark_proto::spire::localauthority as wire;
use mintmark_proto::spire::localauthority::local_authority_client::LocalAuthorityClient;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use serde_json::Value;
use tonic::Code;

/// Has `above` sign a certificate for a new key, with these extensions. `NAME.pem` has the chain up to the root.
fn signed(directory: &Path, name: &str, above: &str, extensions: &str) {
    shell(
        directory,
        &format!(
            "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out {name}.key && chmod 600 {name}.key && \
             openssl req -new -key {name}.key -subj '/CN={name}' -out {name}.csr && \
             printf '{extensions}' >{name}.ext && \
             openssl x509 -req -in {name}.csr -CA {above}.pem -CAkey {above}.key -CAcreateserial -days 20 \
             -extfile {name}.ext -out {name}.pem && cat {above}.pem >>{name}.pem"
        ),
    );
}

/// Runs `entry list` against the API with the identity in this directory.
fn listed(cluster: &DaemonCluster, identity: &str) -> Result<(), String> {
    let directory = cluster.directory();
    let server = &cluster.endpoints().servers[0].api;
    let output = Command::new(binary::mintmark_binary())
        .args(["entry", "list", "--server", server, "--identity", identity])
        .env("HOME", directory)
        .current_dir(directory)
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

const AUTHORITY: &str =
    "basicConstraints=critical,CA:TRUE\\nkeyUsage=critical,keyCertSign,cRLSign\\n";

#[test]
fn only_the_clusters_own_authorities_that_are_not_revoked_let_an_admin_in() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "20s"]);
    let directory = cluster.directory().to_owned();
    root(&directory, "root");
    signed(&directory, "mint", "root", AUTHORITY);
    signed(&directory, "hr", "root", AUTHORITY);
    below(&cluster, "mint");
    cluster.start("server-1");
    cluster.start("agent");
    cluster.start_workload();
    leads_to(&cluster, "root");

    let ann = format!("spiffe://{}/admins/ann", cluster.endpoints().trust_domain);
    let node = cluster.endpoints().node_alias();
    let entry = ["entry", "create", "--spiffe-id", &ann, "--parent-id", &node];
    let admin = ["--selector", "unix:uid:4000000000", "--admin"];
    cluster.run_json_until_success(None, &[&entry[..], &admin].concat());
    let mint = |to: &str| {
        let arguments = ["x509", "mint", "--spiffe-id", &ann, "--write"];
        let to = directory.join(to).display().to_string();
        cluster.run_json_until_success(
            None,
            &[&arguments[..], &[to.as_str(), "--ttl", "10m"]].concat(),
        );
    };
    mint("ann");
    listed(&cluster, "ann").unwrap();

    let leaf = format!(
        "subjectAltName=URI:{ann}\\nkeyUsage=critical,digitalSignature\\nextendedKeyUsage=clientAuth,serverAuth\\n"
    );
    signed(&directory, "forged", "hr", &leaf);
    let write = "mkdir forged && cp forged.pem forged/svid.pem && cp forged.key forged/svid.key && \
                 cp root.pem forged/bundle.pem";
    shell(&directory, write);
    let refused = listed(&cluster, "forged").unwrap_err();
    assert!(refused.contains("MM-1355"), "{refused}");

    let rotate = ["authority", "rotate", "--kind", "x509", "--wait"];
    cluster.run_json(&rotate).unwrap();
    let refused = listed(&cluster, "ann").unwrap_err();
    assert!(refused.contains("MM-1355"), "{refused}");
    mint("ann-again");
    listed(&cluster, "ann-again").unwrap();
    assert!(cluster.is_running("agent"));
}

/// Returns the problem that `mintmark doctor` reports about the upstream authority, if any.
fn finding(cluster: &DaemonCluster) -> Option<Value> {
    let socket = cluster.directory().join("admin/server-1.sock");
    let mut doctor = Command::new(binary::mintmark_binary());
    let doctor = doctor.args(["doctor", "-o", "json", "--server-socket"]);
    let output = doctor.arg(socket).output().unwrap();
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    findings
        .into_iter()
        .find(|one| one["id"] == "upstream" && one["severity"] != "ok")
}

/// Taints and revokes the previous root, as `spire-server upstreamauthority taint` and `revoke` do.
#[tokio::main(flavor = "current_thread")]
async fn withdraw_old_root(cluster: &DaemonCluster) {
    let socket = DialTarget::Unix(cluster.directory().join("admin/server-1.sock"));
    let channel = create_channel(Host::os().network, socket, ChannelOptions::default());
    let mut client = LocalAuthorityClient::new(channel);
    let state = client.get_x509_authority_state(wire::GetX509AuthorityStateRequest {});
    let state = state.await.unwrap().into_inner();
    let [old, present] =
        [state.old, state.active].map(|one| one.unwrap().upstream_authority_subject_key_id);

    let taint = |subject_key_id| wire::TaintX509UpstreamAuthorityRequest { subject_key_id };
    let refused = client.taint_x509_upstream_authority(taint(present)).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    let tainted = client.taint_x509_upstream_authority(taint(old.clone()));
    tainted.await.unwrap();
    let revoke = wire::RevokeX509UpstreamAuthorityRequest {
        subject_key_id: old,
    };
    client.revoke_x509_upstream_authority(revoke).await.unwrap();
}

#[test]
fn svids_lead_to_the_upstream_root_and_follow_when_it_changes() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "20s"]);
    let directory = cluster.directory().to_owned();
    root(&directory, "first");
    root(&directory, "second");
    let files = |name: &str| {
        for end in ["pem", "key"] {
            let (from, to) = (format!("{name}.{end}"), format!("upstream.{end}"));
            std::fs::copy(directory.join(from), directory.join(to)).unwrap();
        }
    };
    files("first");
    below(&cluster, "upstream");
    cluster.start("server-1");
    cluster.start("agent");
    cluster.start_workload();
    leads_to(&cluster, "first");
    let below_first = authorities(&cluster, "active");
    files("second");
    leads_to(&cluster, "second");
    withdraw_old_root(&cluster);
    assert_eq!(authorities(&cluster, "revoked"), below_first);
    leads_to(&cluster, "second");

    // A key that is of no use is found before it is needed.
    let is_well = || finding(&cluster).is_none().then_some(());
    wait::wait_until("nothing is wrong", WAIT_MAX, is_well);
    std::fs::copy(directory.join("first.key"), directory.join("upstream.key")).unwrap();
    wait::wait_until("the wrong key is found", WAIT_MAX, || {
        let found = finding(&cluster)?;
        assert_eq!(found["about"], "server-1", "{found}");
        assert!(
            found["what"].to_string().contains("upstream.key"),
            "{found}"
        );
        // The restart check warns at once, and the leader's next attempt to use the key makes it critical.
        (found["severity"] == "critical").then_some(())
    });
    files("second");
    wait::wait_until("the right key is noticed", WAIT_MAX, is_well);
    assert!(cluster.is_running("agent"));
}
