//! Times that a person or a deployment waits for.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos_tests::real_processes::binary;

/// Time from the start of `mintmark dev` until its `--exec` command runs with an identity.
pub fn first_svid_ready(arguments: &[&str]) -> Duration {
    let directory = tempfile::tempdir().unwrap();
    let mark = directory.path().join("mark");
    // It is built when it is not there.
    let program = binary::mintmark_binary();
    let started = Instant::now();
    let wall = std::time::SystemTime::now();
    let status = Command::new(program)
        .arg("dev")
        .args(arguments)
        .args(["--exec", "--", "touch"])
        .arg(&mark)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    let touched = std::fs::metadata(&mark).unwrap().modified().unwrap();
    touched
        .duration_since(wall)
        .unwrap_or_else(|_| started.elapsed())
}
