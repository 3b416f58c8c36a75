//! `--exec`: runs a command with its environment pointing at the cluster.

use std::ffi::OsString;
use std::path::PathBuf;

use mintmark_client::dev_endpoints::Endpoints;
use mintmark_client::failure::Failure;
use mintmark_runtime::disk::Disk;
use mintmark_svid_files::child::{self, Outcome, Supervisor};

use crate::dev_cluster::layout::DevDirectory;

/// The search path if `PATH` is unset or empty.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Runs the command until it exits.
pub async fn run_command(
    supervisor: &mut Supervisor,
    words: &[OsString],
    layout: &DevDirectory,
    endpoints: &Endpoints,
    disk: &dyn Disk,
) -> Result<Outcome, Failure> {
    let mut command = child::command(words)?;
    command
        .env("SPIFFE_ENDPOINT_SOCKET", &endpoints.workload_socket)
        .env("MINTMARK_DIR", layout.root())
        // These would take precedence and point at a different cluster.
        .env_remove("MINTMARK_SERVER_SOCKET")
        .env_remove("MINTMARK_AGENT_SOCKET");
    if let Some(path) = path_with_this_binary() {
        command.env("PATH", path);
    }
    supervisor.run(command, disk).await
}

/// Returns the directory of this binary, unless `mintmark` on `PATH` already resolves to it.
pub fn binary_dir_missing_from_path() -> Option<String> {
    let own = std::env::current_exe().ok()?;
    let path = search_path();
    let mut found = std::env::split_paths(&path).map(|folder| folder.join("mintmark"));
    let first = found.find(|program| program.is_file());
    let is_this = first.and_then(|program| program.canonicalize().ok()) == own.canonicalize().ok();
    let directory = own.parent().filter(|_| !is_this)?;
    Some(directory.display().to_string())
}

/// Returns a modified `PATH` in which `mintmark` resolves to this binary, or `None` if it already does. Needlessly
/// prepending a directory such as `/usr/bin` would affect how other programs are resolved.
fn path_with_this_binary() -> Option<OsString> {
    let own = PathBuf::from(binary_dir_missing_from_path()?);
    let path = search_path();
    std::env::join_paths([own].into_iter().chain(std::env::split_paths(&path))).ok()
}

fn search_path() -> OsString {
    #[expect(
        clippy::disallowed_methods,
        reason = "the command's environment is ours, with additions"
    )]
    let path = std::env::var_os("PATH").filter(|path| !path.is_empty());
    path.unwrap_or_else(|| DEFAULT_PATH.into())
}
