//! Real third-party services for tests, in a network namespace that has only loopback.
//!
//! Cloud tools probe metadata addresses by default, so they must never run where those are reachable. A service can only be
//! started inside [`isolated`], and is installed before the test enters the namespace.

mod install;
mod moto;
mod seaweed;
mod softhsm;
mod vault;

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub use self::install::Counterpart;
pub use self::moto::Moto;
pub use self::seaweed::SeaweedFs;
pub use self::softhsm::SoftHsm;
pub use self::vault::Vault;
use crate::real_processes::binary::mintmark_binary;
use crate::real_processes::cluster::current_uid;

/// Set for the copy of a test that runs in the namespace.
const ISOLATED: &str = "MINTMARK_TEST_ISOLATED";
/// The only variables that enter the namespace, so that no real credential or proxy does.
const INHERITED: [&str; 5] = [
    "PATH",
    "TMPDIR",
    "RUST_BACKTRACE",
    "CARGO_MANIFEST_DIR",
    "CARGO",
];

/// Installs `needs`, then runs the calling test again in a new network namespace, where it calls `test`.
///
/// Call this first in a test: whatever precedes it runs twice.
///
/// # Panics
/// If a counterpart cannot be installed, the namespace cannot be created, or the test fails.
pub fn isolated(needs: &[Counterpart], test: impl FnOnce()) {
    if is_isolated() {
        assert_isolated();
        return test();
    }
    for needed in needs {
        needed.program();
    }
    let thread = std::thread::current();
    let name = thread.name().expect("a test's thread has its name");
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    if current_uid() != 0 {
        command.arg("--map-root-user");
    }
    command
        .args([
            "--net",
            "sh",
            "-ec",
            r#"ip link set lo up; exec "$@""#,
            "sh",
        ])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| INHERITED.iter().any(|kept| name == kept)))
        .env(ISOLATED, "1")
        .env("HOME", home.path())
        .env("TESTED_BINARY", mintmark_binary());
    // A file instead of a pipe, which a daemon that outlives a failed test would keep open.
    let log = home.path().join("test.log");
    let status = log_to(&mut command, &log).status();
    let status = status.expect("unshare (util-linux) is installed");
    let output = String::from_utf8_lossy(&std::fs::read(&log).unwrap()).into_owned();
    assert!(
        status.success() && output.contains("1 passed"),
        "{name} failed in its namespace:\n{output}"
    );
    eprint!("{output}");
}

/// Returns true in the copy of a test that runs in the namespace.
pub fn is_isolated() -> bool {
    std::env::var_os(ISOLATED).is_some()
}

/// Panics unless loopback is the only interface that has a route.
pub fn assert_isolated() {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap();
    assert!(
        is_isolated() && routes.lines().count() <= 1,
        "this must run inside `counterparts::isolated`"
    );
}

fn log_to<'a>(command: &'a mut Command, path: &Path) -> &'a mut Command {
    let log = File::options()
        .append(true)
        .create(true)
        .open(path)
        .unwrap();
    let command = command.stdin(Stdio::null());
    command.stdout(log.try_clone().unwrap()).stderr(log)
}

/// A service's process, which is killed on drop.
#[derive(Debug)]
struct Service {
    child: Child,
    directory: tempfile::TempDir,
}

impl Service {
    fn start(command: &mut Command) -> Self {
        assert_isolated();
        let directory = tempfile::tempdir().unwrap();
        let child = log_to(command, &directory.path().join("log")).spawn();
        let child = child.expect("the counterpart is among those passed to `isolated`");
        Self { child, directory }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    fn assert_running(&mut self) {
        let ended = self.child.try_wait().unwrap();
        assert!(ended.is_none(), "{ended:?}\n{}", self.log());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
