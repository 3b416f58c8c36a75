//! A JWT-SVID in a file that `mintmark jwt fetch --write --watch` keeps current.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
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

#[test]
fn a_token_file_follows_claims_a_taint_and_the_deletion_of_one_of_several_entries() {
    let dev = DevCluster::start(&["--ca-ttl", "24h"]);
    let (web, entry) = dev.register(
        "web",
        &["--jwt-svid-ttl", "1h", "--jwt-claim", "role=admin"],
    );
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    let mut command = dev.command(&["jwt", "fetch", "--audience", "billing", "--watch"]);
    command.args(["--spiffe-id", &web, "--write"]).arg(&file);
    let _watcher = RunningCommand(command.spawn().unwrap());
    let header = || {
        let token = std::fs::read_to_string(&file).ok()?;
        Some(token.split_once('.')?.0.to_owned())
    };
    let first = wait::wait_until("the file has a token", PATIENCE, header);

    let length = || file.metadata().unwrap().len();
    let with_claim = length();
    dev.json(&["entry", "update", &entry, "--jwt-claim="]);
    wait::wait_until("the token has lost the claim", PATIENCE, || {
        (length() < with_claim).then_some(())
    });

    let authorities = dev.json(&["authority", "list"]);
    let mut authorities = authorities.as_array().unwrap().iter();
    let active = authorities.find(|one| one["kind"] == "jwt" && one["state"] == "active");
    let id = active.unwrap()["id"].as_str().unwrap();
    dev.json(&["authority", "taint", id]);
    wait::wait_until("another key has signed the token", PATIENCE, || {
        header().filter(|next| *next != first)
    });

    dev.json(&["entry", "delete", &entry]);
    wait::wait_until("the file is gone", PATIENCE, || {
        (!file.exists()).then_some(())
    });
}

#[test]
fn a_token_file_has_the_requested_owner_and_mode() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    let fetch = |more: &[&str]| {
        let mut command = dev.command(&["jwt", "fetch", "--audience", "billing", "--write"]);
        command.arg(&file).args(more).output().unwrap()
    };
    for wrong in [["--mode", "0644"], ["--owner", "no-such-user"]] {
        let refused = fetch(&wrong);
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(error.contains("MM-3435"), "{error}");
        assert!(error.contains("jwt fetch --help"), "{error}");
        assert!(!file.exists());
    }

    // Only root can give a file away.
    let own = std::fs::metadata(folder.path()).unwrap();
    let (uid, gid) = match own.uid() {
        0 => (4242, 4343),
        uid => (uid, own.gid()),
    };
    let output = fetch(&["--owner", &format!("{uid}:{gid}"), "--mode", "0640"]);
    assert!(output.status.success(), "{output:?}");
    let found = std::fs::metadata(&file).unwrap();
    let found = (found.uid(), found.gid(), found.mode() & 0o777);
    assert_eq!(found, (uid, gid, 0o640));
}
