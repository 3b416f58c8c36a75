//! The binary of a release, to run beside the present one.
//!
//! The binary is the one that the release's commit produces. A `shared/releases` directory beside
//! the checkout may have it prebuilt. Otherwise it is built from the Git history, which takes a few
//! minutes once, and therefore only if `BUILD_OLD_RELEASES` is set.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use super::binary::target_directory;

const RELEASE_0_1: &str = "887dbe5";
const RELEASE_0_2: &str = "59d47e4";
const RELEASE_0_3: &str = "fa99f90";
const RELEASE_0_4: &str = "8236f01";

/// Returns a path in the directory beside the checkout that holds the binaries and data of
/// releases.
#[must_use]
pub fn shared_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../shared")
        .join(path)
}

/// The `mintmark` binary of the first release, or `None` if it would have to be built and slow
/// builds are not enabled.
///
/// # Panics
/// When it can neither be unpacked nor built.
pub fn first_release_binary() -> Option<&'static Path> {
    static BINARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    BINARY
        .get_or_init(|| release_binary(RELEASE_0_1))
        .as_deref()
}

/// The same for release 0.2.
///
/// # Panics
/// When it can neither be unpacked nor built.
pub fn second_release_binary() -> Option<&'static Path> {
    static BINARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    BINARY
        .get_or_init(|| release_binary(RELEASE_0_2))
        .as_deref()
}

/// The same for release 0.3.
///
/// # Panics
/// When it can neither be unpacked nor built.
pub fn third_release_binary() -> Option<&'static Path> {
    static BINARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    BINARY
        .get_or_init(|| release_binary(RELEASE_0_3))
        .as_deref()
}

/// The same for release 0.4.
///
/// # Panics
/// When it can neither be unpacked nor built.
pub fn fourth_release_binary() -> Option<&'static Path> {
    static BINARY: OnceLock<Option<PathBuf>> = OnceLock::new();
    BINARY
        .get_or_init(|| release_binary(RELEASE_0_4))
        .as_deref()
}

fn release_binary(commit: &str) -> Option<PathBuf> {
    let folder = target_directory().join("releases").join(commit);
    let binary = folder.join("mintmark");
    if binary.exists() {
        return Some(binary);
    }
    let packed = shared_path("releases").join(commit).join("mintmark.xz");
    if !packed.exists() && std::env::var_os("BUILD_OLD_RELEASES").is_none() {
        return None;
    }
    std::fs::create_dir_all(&folder).unwrap();
    // Under another name until it is whole: another test may look at the same time.
    let made = folder.join(format!("mintmark.{}", std::process::id()));
    if packed.exists() {
        unpack(&packed, &made);
    } else {
        build(commit, &folder, &made);
    }
    std::fs::rename(&made, &binary).unwrap();
    Some(binary)
}

/// By Python, which other tests need too; `xz` may be missing.
fn unpack(packed: &Path, to: &Path) {
    let script = "import lzma, os, shutil, sys\n\
        shutil.copyfileobj(lzma.open(sys.argv[1]), open(sys.argv[2], 'wb'))\n\
        os.chmod(sys.argv[2], 0o755)";
    run(Command::new("python3")
        .args(["-c", script])
        .args([packed, to]));
}

fn build(commit: &str, folder: &Path, to: &Path) {
    let source = folder.join("source");
    std::fs::create_dir_all(&source).unwrap();
    let mut archive = Command::new("git")
        .args(["archive", commit])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .stdout(Stdio::piped())
        .spawn()
        .expect("git starts");
    let tar = archive.stdout.take().unwrap();
    run(Command::new("tar")
        .arg("-x")
        .arg("-C")
        .arg(&source)
        .stdin(tar));
    assert!(archive.wait().unwrap().success(), "git has no {commit}");
    run(Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--locked", "-p", "mintmark"])
        .arg("--target-dir")
        .arg(folder.join("target"))
        // Today's lints are not for it.
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .current_dir(&source));
    std::fs::copy(folder.join("target/debug/mintmark"), to).unwrap();
}

fn run(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?} ended with {status}");
}
