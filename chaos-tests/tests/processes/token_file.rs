//! A JWT-SVID in a file that `mintmark jwt fetch --write --watch` keeps current.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::os::unix::fs::PermissionsExt as _;
use std::process::Child;
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::wait;
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;

const PATIENCE: Duration = Duration::from_secs(60);
/// The shortest life that an entry can give its tokens.
const SHORTEST_LIFE: [&str; 2] = ["--jwt-svid-ttl", "1s"];

/// A command that runs until the value is dropped.
struct RunningCommand(Child);

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_token_file_is_renewed_and_exists_only_while_its_entry_does() {
    let dev = DevCluster::start(&[]);
    let (web, entry) = dev.register("web", &SHORTEST_LIFE);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    let mut command = dev.command(&["jwt", "fetch", "--audience", "billing", "--watch"]);
    command.args(["--spiffe-id", &web, "--write"]).arg(&file);
    let _watcher = RunningCommand(command.spawn().unwrap());
    let expiry = || {
        let token = std::fs::read_to_string(&file).ok()?;
        // The file is replaced in one step, so it always holds a whole token.
        Some(UnverifiedJwtSvid::parse(&token).unwrap().expires_at)
    };

    let first = wait::wait_until("the file has a token", PATIENCE, expiry);
    wait::wait_until("the file has a later token", PATIENCE, || {
        expiry().filter(|next| *next > first)
    });
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    dev.json(&["entry", "delete", &entry]);
    wait::wait_until("the file is gone", PATIENCE, || {
        (!file.exists()).then_some(())
    });
    dev.register("web", &SHORTEST_LIFE);
    wait::wait_until("the file is back", PATIENCE, expiry);
}
