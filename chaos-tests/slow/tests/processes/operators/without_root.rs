//! Runs `mintmark` as an unprivileged user, regardless of who runs the tests.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use chaos_tests::real_processes::binary;

/// The user that owns nothing.
const NOBODY: u32 = 65_534;

/// Creates a world-writable directory.
pub fn open_folder(path: PathBuf) -> PathBuf {
    std::fs::create_dir_all(&path).unwrap();
    mode(&path, 0o777);
    path
}

/// Sets the permissions of a file or directory.
pub fn mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

/// Builds a command that runs `mintmark` unprivileged, with only a search path and a temporary
/// directory in its environment. Makes `scratch` world-readable.
pub fn mintmark(scratch: &Path) -> Command {
    // The build directory may not be world-readable. Copy with a subprocess: if this process had
    // the file open for writing, children spawned by other tests would inherit the descriptor, and
    // the file could not be executed.
    let mintmark = scratch.join("mintmark");
    if !mintmark.exists() {
        let copied = Command::new("cp")
            .arg(binary::mintmark_binary())
            .arg(&mintmark)
            .status();
        assert!(copied.unwrap().success());
    }
    mode(scratch, 0o755);
    mode(&mintmark, 0o755);
    let mut command = Command::new(&mintmark);
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("TMPDIR", open_folder(scratch.join("tmp")))
        .current_dir("/")
        .stdin(Stdio::null());
    if is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

fn is_root() -> bool {
    let id = Command::new("id").arg("-u").output().unwrap();
    id.stdout.trim_ascii() == b"0"
}
