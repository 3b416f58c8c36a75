//! Installs the programs, and repeats the test in new PID, mount and network namespaces.
//!
//! The test is the first process there, and `/run` is private. However the test ends, the kernel therefore removes every
//! process, host and link that it created.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::envoy::Envoy;
use chaos_tests::real_processes::fault::network::NamespaceNetwork;
use chaos_tests::real_processes::fault::tools::{Tool, install_missing};
use chaos_tests::real_processes::release::RELEASE_0_4;
use chaos_tests::real_processes::spire::build_go_program;

/// The path of the Go program. It is set only inside the namespaces, where Go cannot download modules.
const PEER: &str = "ENDURANCE_PEER";
const NGINX: Tool = Tool {
    file: "nginx",
    package: "nginx-light",
};
/// Time for the setup, the last episode and the final checks. A run that needs more is killed.
const OVERTIME_MAX: Duration = Duration::from_secs(600);
/// Mounts the data directory at a path that is short enough for Unix sockets.
const SETUP: &str = r#"mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/data; mount --bind "$0" /run/data
export TMPDIR=/run/data; exec "$@""#;

pub struct Programs {
    pub old_release: &'static Path,
    pub nginx: PathBuf,
    pub peer: PathBuf,
}

/// Calls `test` inside the namespaces. Replaces the contents of `output`.
pub fn enter(output: &Path, duration: Duration, test: impl FnOnce(Programs)) {
    let old_release = RELEASE_0_4.binary();
    if let Some(peer) = std::env::var_os(PEER) {
        assert_eq!(std::process::id(), 1, "{PEER} must not be set");
        return test(Programs {
            old_release,
            nginx: NGINX.find().unwrap(),
            peer: peer.into(),
        });
    }
    NamespaceNetwork::create(&[]).expect("the run needs network namespaces");
    install_missing(&[NGINX]).unwrap();
    Envoy::install();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/endurance/endurance_peer.go");
    let data = output.join("data");
    let _ = std::fs::remove_dir_all(output);
    std::fs::create_dir_all(&data).unwrap();
    let ends_with_parent = ["--pdeathsig", "KILL"];
    let status = Command::new("setpriv")
        .args(ends_with_parent)
        .args(["timeout", "--foreground", "--signal=KILL"])
        .arg((duration + OVERTIME_MAX).as_secs().to_string())
        .arg("setpriv")
        .args(ends_with_parent)
        .args(["unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
        .args(["sh", "-ec", SETUP])
        .arg(&data)
        .arg(std::env::current_exe().unwrap())
        .args([
            "--exact",
            std::thread::current().name().unwrap(),
            "--nocapture",
        ])
        // The user's contexts, sockets and proxies must not apply.
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("HOME", &data)
        .env("TESTED_BINARY", mintmark_binary())
        .envs(std::env::vars().filter(|(name, _)| name.starts_with("ENDURANCE_")))
        .env(PEER, build_go_program(&source))
        .stdin(Stdio::null())
        .status()
        .expect("util-linux is installed");
    std::fs::remove_dir_all(data).unwrap();
    assert!(status.success(), "the run failed: {status}");
}
