//! The binaries of earlier releases, which tests run beside the current build.
//!
//! Each is stored at `target/tmp/releases/COMMIT/mintmark`. Building one from the Git history takes several minutes, so
//! that happens only if `BUILD_OLD_RELEASES` is set.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use super::binary::target_directory;

pub static RELEASE_0_1: Release = Release::new("887dbe5", 1);
pub static RELEASE_0_2: Release = Release::new("59d47e4", 4);
pub static RELEASE_0_3: Release = Release::new("fa99f90", 5);
pub static RELEASE_0_4: Release = Release::new("8236f01", 7);
pub static RELEASE_0_5: Release = Release::new("bd58217", 8);
pub static RELEASE_0_6: Release = Release::new("6fb274f", 9);

#[derive(Debug)]
pub struct Release {
    commit: &'static str,
    /// The newest storage format that the release supports.
    pub format: u32,
    binary: OnceLock<PathBuf>,
}

impl Release {
    const fn new(commit: &'static str, format: u32) -> Self {
        Self {
            commit,
            format,
            binary: OnceLock::new(),
        }
    }

    /// # Panics
    /// If the binary is missing, and building it fails or is not enabled.
    pub fn binary(&self) -> &Path {
        self.binary.get_or_init(|| find_or_build(self.commit))
    }
}

fn find_or_build(commit: &str) -> PathBuf {
    let folder = target_directory().join("releases").join(commit);
    let binary = folder.join("mintmark");
    if !binary.exists() {
        assert!(
            std::env::var_os("BUILD_OLD_RELEASES").is_some(),
            "{} is missing: copy that release's binary there, or set BUILD_OLD_RELEASES=1 to build it",
            binary.display()
        );
        // Another test process must not see an incomplete file.
        let partial = folder.join(format!("mintmark.{}", std::process::id()));
        build(commit, &folder, &partial);
        std::fs::rename(&partial, &binary).unwrap();
    }
    binary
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
    std::fs::remove_dir_all(folder.join("target")).unwrap();
}

fn run(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?} ended with {status}");
}
