//! Running a command and checking its error code.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::real_processes::binary;

/// A command without any cluster.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary::mintmark_binary());
    command
        .args(arguments)
        .env_remove("MINTMARK_DIR")
        .env_remove("SPIFFE_ENDPOINT_SOCKET")
        .stdin(Stdio::null());
    command
}

/// Asserts that a command fails with a code of the page and an exit code, and prints no data.
#[track_caller]
pub fn fails(output: &Output, code: &str, exit: i32) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit), "{said}");
    let begins = said
        .lines()
        .any(|line| line.starts_with(&format!("error[{code}]: ")));
    assert!(begins, "not {code}: {said}");
    let next = ["\n  next: ", "try '--help'"];
    assert!(
        next.iter().any(|next| said.contains(next)),
        "no next step: {said}"
    );
    assert!(output.stdout.is_empty(), "data although it failed");
}

#[track_caller]
pub fn alone_fails(arguments: &[&str], code: &str, exit: i32) {
    fails(&command(arguments).output().unwrap(), code, exit);
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
