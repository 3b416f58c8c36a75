//! Faults of the machine itself: its network, its disk, its clock.
//!
//! Each kind of fault installs its own tools. If the machine does not allow the fault, the test fails.
//! Resources (namespaces, mounts, loop devices) are released when their guard is dropped, also on
//! panic. The next test cleans up after one that was killed.

pub mod clock;
pub mod failing_syncs;
pub mod network;
pub mod small_disk;
pub mod tools;

use std::path::Path;
use std::process::{Command, Output, Stdio};

/// How everything that these tests make on the machine is named; the process id follows.
const PREFIX: &str = "mmfault-";

/// Unwraps a prerequisite that the machine may lack.
///
/// # Panics
/// With the reason and the remedy, if it is unavailable.
#[track_caller]
pub fn require<T>(prerequisite: Result<T, String>) -> T {
    match prerequisite {
        Ok(available) => available,
        Err(reason) => panic!(
            "this test cannot run here: {reason}\n\
             run it as root on Debian or Ubuntu, in a virtual machine or a privileged container"
        ),
    }
}

/// Fails with the reason if this process is not running as root.
fn as_root() -> Result<(), String> {
    let id = words("id", &["-u"])?;
    (id.trim() == "0")
        .then_some(())
        .ok_or_else(|| "it needs root".to_owned())
}

/// Builds a command whose search path includes the `sbin` directories.
fn command(program: &str) -> Command {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(program);
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    command
}

/// Runs a command, and returns its output or the reason for its failure.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output();
    let Output {
        status,
        stdout,
        stderr,
    } = output.map_err(|error| format!("{}: {error}", as_typed(command)))?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&stderr);
    Err(format!("{}: {status}: {}", as_typed(command), said.trim()))
}

/// A command without its environment, for people to read.
fn as_typed(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

/// The same with words as arguments.
fn words(program: &str, arguments: &[&str]) -> Result<String, String> {
    run(command(program).args(arguments))
}

/// Returns a name that is unique on this machine.
fn name(number: u64) -> String {
    format!("{PREFIX}{}-{number}", std::process::id())
}

/// Whether something of this name was left behind by a test that is gone.
fn is_left_behind(name: &str) -> bool {
    let owner = name.strip_prefix(PREFIX).and_then(|rest| {
        let (owner, _) = rest.split_once('-')?;
        owner.parse::<u32>().ok()
    });
    owner.is_some_and(|owner| !Path::new(&format!("/proc/{owner}")).exists())
}
