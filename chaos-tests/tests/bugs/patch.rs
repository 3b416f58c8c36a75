//! The patch that injects the bugs into the sources.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use chaos_tests::real_processes::binary::workspace_root;

pub fn patch_file() -> PathBuf {
    workspace_root().join("chaos-tests/bugs/bugs.patch")
}

/// The operation to perform with the patch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// See whether it applies.
    Check,
    Apply,
}

/// Does it in a tree, by whichever tool there is.
///
/// # Errors
/// Returns the tool's error, or names the missing tool.
pub fn patch(tree: &Path, work: Work) -> Result<(), String> {
    let tree = tree.canonicalize().map_err(|error| error.to_string())?;
    let mut git = Command::new("git");
    // In a subdirectory of a checkout, git would resolve the paths from the checkout's root.
    let above = tree.parent().unwrap_or(&tree);
    git.arg("apply")
        .arg(patch_file())
        .env("GIT_CEILING_DIRECTORIES", above);
    let mut patch = Command::new("patch");
    patch.args(["-p1", "--force", "--fuzz=0", "--input"]);
    patch.arg(patch_file());
    if work == Work::Check {
        git.arg("--check");
        patch.arg("--dry-run");
    }
    for mut tool in [git, patch] {
        match tool.current_dir(&tree).output() {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => return Err(said(&output)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    Err("neither `git` nor `patch` is there: install one of them".to_owned())
}

fn said(output: &Output) -> String {
    let all = [&*output.stdout, &output.stderr].concat();
    String::from_utf8_lossy(&all).into_owned()
}
