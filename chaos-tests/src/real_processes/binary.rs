//! Where the binaries are. Each is built here if need be, so that a test of this crate never
//! runs against one that is older than the sources.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Path of a `mintmark` binary built from the present sources, in the profile of the test. Set `TESTED_BINARY` to test
/// another one, such as a release build.
pub fn mintmark_binary() -> &'static PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if let Some(path) = std::env::var_os("TESTED_BINARY") {
            return path.into();
        }
        workspace_binary("mintmark")
    })
}

/// Path of `mintmark-pkcs11`. It is next to [`mintmark_binary`], as in a release.
pub fn pkcs11_binary() -> &'static PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if std::env::var_os("TESTED_BINARY").is_some() {
            return mintmark_binary().with_file_name("mintmark-pkcs11");
        }
        workspace_binary("mintmark-pkcs11")
    })
}

/// Path of the simulator. Set `TESTED_SIMULATOR` to use an optimised build.
pub fn simulator_binary() -> &'static PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        std::env::var_os("TESTED_SIMULATOR").map_or_else(|| workspace_binary("fuzz"), PathBuf::from)
    })
}

/// Path of a binary of the workspace. Cargo compiles nothing that `cargo test --workspace` has already built.
pub fn workspace_binary(name: &str) -> PathBuf {
    let mut cargo = cargo("build", workspace_root());
    // With a test among the targets, cargo gives libraries the features that they have in
    // `cargo test --workspace`. Alone, the binary would have every one of them built again.
    cargo.args(["--workspace", "--bin", name, "--test", "mintmark"]);
    build(cargo.args(["--profile", &own_profile()]), name)
}

pub fn workspace_root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("the package is in the workspace")
}

/// Path of an example of the client library, built from the present sources, in the profile of the test.
pub fn example_binary(name: &str) -> PathBuf {
    let mut cargo = cargo("build", workspace_root());
    // For the whole workspace, so that libraries have the same features as in the tests.
    cargo.args(["--workspace", "--example", name]);
    build(cargo.args(["--profile", &own_profile()]), name)
}

/// Builds the simulator from these sources, with the state crate's integration tests and this crate's unit tests.
pub fn build_simulator_and_tests(sources: &Path, target: &Path) -> (PathBuf, [PathBuf; 2]) {
    let run = |subcommand, targets: &[&str]| {
        let mut cargo = cargo(subcommand, sources);
        // What checks lints as well would refuse the sources once they have bugs.
        cargo.env_remove("RUSTC_WORKSPACE_WRAPPER");
        // Selecting the same packages gives the same features, so both invocations share all dependencies.
        cargo
            .args(["-p", "chaos-tests", "-p", "mintmark-state"])
            .args(targets);
        cargo.args(["--profile", "simulation", "--target-dir"]);
        run_cargo(cargo.arg(target), "the simulator")
    };
    let built = run("build", &["--bin", "fuzz", "--test", "state"]);
    let unit_tests = run("test", &["--no-run", "--lib"]);
    let tests = [
        executable(&built, "state", true),
        executable(&unit_tests, "chaos_tests", true),
    ];
    (executable(&built, "fuzz", false), tests)
}

/// The profile that this process was built with: the folder of its executable is named after it.
fn own_profile() -> String {
    let own = std::env::current_exe().expect("the system names this executable");
    let folders = own.ancestors().skip(1);
    let folder = folders
        .filter_map(Path::file_name)
        .find(|name| *name != "deps")
        .expect("cargo builds into a folder");
    match folder.to_str() {
        Some("debug") | None => "test".to_owned(),
        Some(profile) => profile.to_owned(),
    }
}

fn cargo(subcommand: &str, sources: &Path) -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([subcommand, "--quiet", "--manifest-path"]);
    cargo.arg(sources.join("Cargo.toml"));
    cargo.arg("--message-format=json-render-diagnostics");
    cargo
}

fn build(cargo: &mut Command, name: &str) -> PathBuf {
    executable(&run_cargo(cargo, name), name, false)
}

/// Returns cargo's JSON messages.
fn run_cargo(cargo: &mut Command, name: &str) -> String {
    let output = cargo.output().expect("cargo starts");
    assert!(
        output.status.success(),
        "{name} does not build:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn executable(messages: &str, name: &str, is_test: bool) -> PathBuf {
    let executable = messages.lines().rev().find_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        (message["target"]["name"] == name && message["profile"]["test"] == is_test)
            .then(|| message["executable"].as_str().map(PathBuf::from))
            .flatten()
    });
    executable.expect("cargo names the executable it built")
}

/// The directory of build output, where test environments are kept.
pub fn target_directory() -> PathBuf {
    build_directory().join("tmp")
}

/// The directory of build output. Cargo puts a test into `debug/deps` or the like of it.
pub fn build_directory() -> PathBuf {
    let executable = std::env::current_exe().expect("a test knows its own path");
    let directory = executable.ancestors().nth(3);
    directory.expect("a test is run by cargo").to_owned()
}
