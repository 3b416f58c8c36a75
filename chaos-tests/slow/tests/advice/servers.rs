//! Too few servers, no backup, and servers that lack something.

use std::path::Path;

use chaos_tests::real_processes::cluster::{DaemonCluster, DaemonEnvironment};
use chaos_tests::real_processes::init_cluster;
use mintmark_identity::pem::{CERTIFICATE_LABEL, encode};
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_k8s::{KubernetesAccess, KubernetesClient};
use mintmark_runtime::Host;

use crate::advice::{joins, machine};

/// Changes the configuration of a server that runs.
fn reconfigure(cluster: &mut DaemonCluster, name: &str, more: &str) {
    cluster.kill(name);
    cluster.edit_config(name, |text| format!("{text}\n{more}"));
    cluster.start(name);
}

/// The kubeconfig file of the guide.
fn kubeconfig() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/node-attestation.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, file) = page.split_once("    apiVersion: v1\n").unwrap();
    let lines = file.lines().map_while(|line| line.strip_prefix("    "));
    let lines: Vec<&str> = std::iter::once("apiVersion: v1").chain(lines).collect();
    lines.join("\n")
}

#[test]
fn a_lone_server_gets_a_back_up_and_two_more_servers() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let [first, second, third] =
        ["server-1", "server-2", "server-3"].map(|name| machine(&cluster, name));
    let advice = first.is_told("backup", "warning");
    assert!(advice.starts_with("on your own machine"), "{advice}");
    let commands: Vec<&str> = advice.split('`').skip(1).step_by(2).collect();
    let recipient = first.runs(&format!("{} -o name", commands[0]));
    first.runs(&commands[1].replace("RECIPIENT", recipient.trim()));
    first.is_rid_of("backup");
    let back_up = |name: &str, keygen: &str| {
        first.runs(&format!(
            "mintmark backup create {name} --recipient $({keygen} -o name)"
        ))
    };
    back_up("old.age", "mintmark backup keygen old.key --classical");
    let advice = first.is_told("backup-key", "info");
    back_up("new.age", advice.split('`').nth(1).unwrap());
    first.is_rid_of("backup-key");
    for name in ["server-2", "server-3"] {
        let advice = first.is_told("servers", "warning");
        joins(&mut cluster, name, &advice);
    }
    first.is_rid_of("servers");

    // A file is where the folder should be.
    let folder = init_cluster::machine_folder(&cluster, "server-2").join("taken");
    std::fs::write(&folder, "").unwrap();
    let recipient = first.runs("grep -o -m 1 'age1.*' backup.key");
    let backup = format!(
        "[backup]\ndir = {folder:?}\nrecipients = [{:?}]\n",
        recipient.trim()
    );
    reconfigure(&mut cluster, "server-2", &backup);
    let advice = first.is_told("backup-failed", "warning");
    assert!(
        advice.starts_with("run `mintmark doctor` on that machine"),
        "{advice}"
    );
    let advice = second.is_told("backup-failed", "warning");
    assert!(
        advice.starts_with("make that directory writable"),
        "{advice}"
    );
    std::fs::remove_file(&folder).unwrap();

    let file = init_cluster::machine_folder(&cluster, "server-3").join("kubeconfig");
    let kubernetes = format!(
        "[attestation.k8s_psat.clusters.prod]\nservice_accounts = [\"spire:spire-agent\"]\nkubeconfig = {file:?}\n"
    );
    let few = ["prlimit", "--nofile=1024:1024"].map(str::to_owned);
    let surroundings = DaemonEnvironment {
        wrapper: few.to_vec(),
        ..DaemonEnvironment::default()
    };
    cluster.set_environment("server-3", surroundings);
    reconfigure(&mut cluster, "server-3", &kubernetes);
    let advice = third.is_told("kubernetes", "warning");
    assert!(
        advice.starts_with("create the file as described in `mintmark help node-attestation`"),
        "{advice}"
    );
    let root = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
    let root = encode(CERTIFICATE_LABEL, root.cert.der());
    std::fs::write(file.with_file_name("prod.pem"), root).unwrap();
    let text = kubeconfig().replace("/etc/mintmark/", "");
    std::fs::write(&file, text).unwrap();
    // The token file is still missing.
    third.is_told("kubernetes", "warning");
    std::fs::write(file.with_file_name("prod.token"), "secret").unwrap();
    third.is_rid_of("kubernetes");

    let advice = third.is_told("open-files", "warning");
    assert!(advice.contains("`ulimit -n` in a shell"), "{advice}");
    let (_, start) = advice
        .split_once("then stop the server, then: ")
        .expect("a command");
    cluster.stop("server-3");
    let _server = third.starts(&format!("ulimit -n 65536; {start}"));
    third.is_rid_of("open-files");
    second.is_rid_of("backup-failed");
}

#[tokio::test]
async fn the_kubeconfig_file_of_the_guide_leads_to_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let routes = axum::Router::new().route("/version", axum::routing::get(|| async { "{}" }));
    let path = folder.path().to_str().unwrap();
    let api = FakeKubernetesApi::start(&Host::os(), "127.0.0.1:0", path, routes).await;
    api.write("token", "secret");
    let text = kubeconfig()
        .replace("10.0.0.1:6443", &api.address.to_string())
        .replace("/etc/mintmark/prod.pem", "ca.crt")
        .replace("/etc/mintmark/prod.token", "token");
    api.write("config", &text);
    let cluster = KubernetesClient::new(
        Host::os(),
        KubernetesAccess::Kubeconfig(folder.path().join("config")),
    );
    let answer: serde_json::Value = cluster.get("/version").await.unwrap();
    assert!(answer.is_object());
}
