//! The file helpers as process 1 of a restricted container.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::{Child, Command};

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::operator::PATIENCE;
use chaos_tests::real_processes::wait::wait_until;

const FS_GROUP: u32 = 54_322;
const UNKNOWN_USER: &str = "--reuid 54321 --regid 54321 --groups 54322 --bounding-set -all";
/// Runs in new namespaces. The volume becomes `/mnt`, and holds the binary and the socket.
const START: &str = "mount --bind \"$0\" /mnt && cd /mnt && touch mintmark api.sock \
    && mount --bind \"$1\" mintmark && mount --bind \"$2\" api.sock && mount -o remount,bind,ro / && shift 2 \
    && exec env -i SPIFFE_ENDPOINT_SOCKET=unix:///mnt/api.sock setpriv --no-new-privs --pdeathsig keep \"$@\" >output";

struct Sidecar {
    unshare: Child,
    volume: tempfile::TempDir,
}

impl Sidecar {
    /// Starts a command, and waits for its first line or its token.
    fn start(dev: &DevCluster, privileges: &str, command: &str, more: &[&str]) -> Self {
        let volume = tempfile::tempdir().unwrap();
        let path = |name: &str| volume.path().join(name);
        std::fs::write(path("password"), "secret").unwrap();
        for (name, mode) in [("", 0o2777), ("password", 0o440)] {
            chown(path(name), Some(0), Some(FS_GROUP)).expect("run this test as root");
            std::fs::set_permissions(path(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let results = [path("output"), path("token")];
        let unshare = Command::new("unshare")
            .args(["--pid", "--mount-proc", "--kill-child", "sh", "-c", START])
            .arg(volume.path())
            .arg(mintmark_binary())
            .arg(
                dev.endpoints()
                    .workload_socket
                    .trim_start_matches("unix://"),
            )
            .args(format!("{privileges} ./mintmark {command}").split(' '))
            .args(more)
            .spawn()
            .unwrap();
        let sidecar = Self { unshare, volume };
        wait_until(command, PATIENCE, || {
            results
                .iter()
                .find(|file| file.metadata().is_ok_and(|found| found.len() > 0))
        });
        sidecar
    }

    fn init(&self) -> u32 {
        children(self.unshare.id())[0]
    }

    fn terminate(mut self) {
        send_signal(self.init(), "TERM");
        let status = wait_until("it exits", PATIENCE, || self.unshare.try_wait().unwrap());
        assert_eq!(status.code(), Some(143));
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}

fn children(parent: u32) -> Vec<u32> {
    let listed = Command::new("pgrep")
        .args(["-P", &parent.to_string()])
        .output()
        .unwrap();
    let text = String::from_utf8(listed.stdout).unwrap();
    text.lines().map(|pid| pid.parse().unwrap()).collect()
}

fn access(path: &Path) -> (u32, u32, u32) {
    let found = path.metadata().unwrap();
    (found.uid(), found.gid(), found.mode() & 0o777)
}

#[test]
fn helpers_share_their_files_reap_orphans_and_stop_on_sigterm() {
    let dev = DevCluster::start(&[]);
    let endpoints = dev.endpoints();
    let create = format!(
        "entry create --parent-id {} --spiffe-id spiffe://{}/web --selector unix:uid:54321",
        endpoints.node_alias(),
        endpoints.trust_domain
    );
    dev.json(&create.split(' ').collect::<Vec<_>>());

    let export = "export --dir tls --mode 0640 --pkcs12 --pkcs12-password-file password --on-renew";
    let sidecar = Sidecar::start(&dev, UNKNOWN_USER, export, &["sleep 600 &"]);
    let key = sidecar.volume.path().join("tls/svid.key");
    assert_eq!(access(&key), (54_321, FS_GROUP, 0o640));
    let orphan = wait_until("the orphan is adopted", PATIENCE, || {
        children(sidecar.init()).into_iter().find(|pid| {
            std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"sleep\n")
        })
    });
    send_signal(orphan, "KILL");
    wait_until("the orphan is reaped", PATIENCE, || {
        (!children(sidecar.init()).contains(&orphan)).then_some(())
    });
    sidecar.terminate();

    let token = "jwt fetch --audience db --write token --watch --mode 0640";
    for command in [
        token,
        "x509 fetch --watch",
        "x509 fetch --watch --write tls",
    ] {
        Sidecar::start(&dev, UNKNOWN_USER, command, &[]).terminate();
    }
    let sidecar = Sidecar::start(
        &dev,
        "--bounding-set -all,+chown",
        token,
        &["--owner", "7:8"],
    );
    assert_eq!(access(&sidecar.volume.path().join("token")), (7, 8, 0o640));
}

#[test]
fn an_expiring_entry_causes_one_reload_which_loads_the_next_identity() {
    let dev = DevCluster::start(&["--x509-svid-ttl", "1h", "--ca-ttl", "24h"]);
    let (trial, _) = dev.register("trial", &["--expires-at", "25s"]);
    wait_until("the agent has the entry", PATIENCE, || {
        let fetched = dev.run(&["x509", "fetch", "--spiffe-id", &trial]);
        fetched.status.success().then_some(())
    });
    let volume = tempfile::tempdir().unwrap();
    let mut export = dev.command(&["export", "--dir"]);
    let log = volume.path().join("log");
    let _export = crate::servers::site::spawn(export.arg(volume.path().join("tls")), &log);
    let next = dev.endpoints().workload_spiffe_id;
    let output = wait_until("the next identity is written", PATIENCE, || {
        std::fs::read_to_string(&log)
            .ok()
            .filter(|text| text.contains(&format!("{next}  until")))
    });
    assert_eq!(output.matches("written to").count(), 2, "{output}");
}
