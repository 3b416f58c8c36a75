//! `kubectl mintmark`. In the place of kubectl is a script that takes pods from files, and runs what `exec` should run in a
//! pod on this machine.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{code, complaint};
use serde_json::{Value, json};

const KUBECTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
case "$*" in
  "--context test get pods "*) cat pods.json ;;
  "--context test get pod web "*) cat pod.json ;;
  "--context test get clusterspiffeids "*) cat resources.json ;;
  "--context test get namespace shop "*) echo '{"metadata": {}}' ;;
  "--context test exec -i -n mintmark ca-server-0 -c server -- mintmark relay "*) exec ./mintmark relay "$SERVER" ;;
  "--context test exec -i -n mintmark ca-agent-x -c agent -- mintmark relay "*) exec ./mintmark relay "$AGENT" ;;
  *) echo "unexpected: $*" >&2; exit 1 ;;
esac
"#;

struct FakeKubernetesCluster {
    dev: DevCluster,
    folder: tempfile::TempDir,
}

fn daemon(component: &str, name: &str, is_ready: bool) -> Value {
    let ready = if is_ready { "True" } else { "False" };
    json!({
        "metadata": {
            "name": name, "namespace": "mintmark",
            "labels": {"app.kubernetes.io/component": component},
            "annotations": {"csi-driver": "csi.spiffe.io"},
        },
        "spec": {"nodeName": "node"},
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    })
}

impl FakeKubernetesCluster {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for name in ["mintmark", "kubectl-mintmark"] {
            std::os::unix::fs::symlink(binary::mintmark_binary(), path(name)).unwrap();
        }
        std::fs::write(path("kubectl"), KUBECTL).unwrap();
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(path("kubectl"), mode).unwrap();
        let dev = DevCluster::start(&["--servers", "1"]);
        let cluster = Self { dev, folder };
        let server = daemon("server", "ca-server-0", true);
        cluster.put(
            "pods.json",
            &json!({"items": [server, daemon("agent", "ca-agent-x", false)]}),
        );
        cluster
    }

    fn put(&self, name: &str, value: &Value) {
        std::fs::write(self.path(name), value.to_string()).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let endpoints = self.dev.endpoints();
        let path = format!("{}:/usr/bin:/bin", self.folder.path().display());
        Command::new(self.path("kubectl-mintmark"))
            .args(["--context", "test"])
            .args(arguments)
            .env("PATH", path)
            .env("SERVER", &endpoints.servers[0].admin_socket)
            .env("AGENT", &endpoints.agent_admin_socket)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }
}

#[test]
fn kubectl_reaches_the_daemons_of_an_installation() {
    let cluster = FakeKubernetesCluster::start();
    let listed = cluster.run(&["entry", "list", "-o", "name"]);
    assert_eq!(code(&listed), 0, "{}", complaint(&listed));
    assert_eq!(
        listed.stdout,
        cluster.dev.run(&["entry", "list", "-o", "name"]).stdout
    );

    let checked = cluster.run(&["doctor"]);
    let found = String::from_utf8(checked.stdout).unwrap();
    assert!(
        found.contains("kubectl -n mintmark logs ca-agent-x"),
        "{found}"
    );

    let mut pod = json!({
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"nodeName": "node", "containers": [{"name": "web"}]},
        "status": {"phase": "Running"},
    });
    cluster.put("pod.json", &pod);
    let explain = |more: &[&str]| cluster.run(&[&["explain", "pod", "web"], more].concat());
    let explained = explain(&[]);
    let verdict = String::from_utf8(explained.stdout).unwrap();
    assert!(verdict.contains("is not ready"), "{verdict}");
    let invalid = json!({"metadata": {"name": "shop"}, "status": {"problem": "a typo"}});
    cluster.put("resources.json", &json!({"items": [invalid]}));
    let verdict = String::from_utf8(explain(&["-o", "json"]).stdout).unwrap();
    assert!(
        verdict.contains("ClusterSPIFFEID shop (a typo)"),
        "{verdict}"
    );
    let unknown = explain(&["--container", "db"]);
    assert_eq!(code(&unknown), 3);
    assert!(
        complaint(&unknown).contains("choose one: web"),
        "{}",
        complaint(&unknown)
    );

    pod["spec"]["nodeName"] = json!("other");
    cluster.put("pod.json", &pod);
    let explained = String::from_utf8(explain(&["-o", "json"]).stdout).unwrap();
    assert!(
        explained.contains("no agent is running on the pod's node other"),
        "{explained}"
    );

    cluster.put("pods.json", &json!({"items": []}));
    let nobody = cluster.run(&["entry", "list"]);
    assert_eq!(code(&nobody), 3);
    assert!(
        complaint(&nobody).contains("error[MM-3023]"),
        "{}",
        complaint(&nobody)
    );
    std::fs::remove_file(cluster.path("pods.json")).unwrap();
    let silent = cluster.run(&["entry", "list"]);
    assert_eq!(code(&silent), 5);
    assert!(
        complaint(&silent).contains("error[MM-3022]"),
        "{}",
        complaint(&silent)
    );
}
