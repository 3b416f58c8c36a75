//! The unix attestor on real processes.

use std::{
    collections::BTreeMap,
    io::Read,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mintmark_identity::selector::Selector;
use mintmark_runtime::{
    Host,
    accounts::UserAccount,
    network::{ConnectionPeer as NetworkPeer, SocketPermissions},
    unix::{ProcessLiveness, UnixPeer},
};
use node_agent::workload::{
    WorkloadAttestors,
    attestor::{AttestError, AttestationSlot, AttestedProcess, WorkloadAttestor},
    executable::Executable,
    lookups::Lookup,
    path_lookup::{Device, ResolvedPath},
    procfs::{FileId, OsProcessInfo, OverflowIds, ProcessIds, ProcessInfo},
    registry::WorkloadOptions,
    unix::{UnixAttestor, UnixOptions},
};
use sha2::Digest;

use crate::{
    child,
    harness::{my_gid, my_uid, within},
};

pub fn attestor(options: UnixOptions) -> UnixAttestor {
    let disk = Host::os().disk;
    UnixAttestor::new(
        Arc::clone(&disk),
        Arc::new(OsProcessInfo::new(disk)),
        options,
    )
}

pub fn selector(text: String) -> Selector {
    Selector::parse(&text).unwrap()
}

#[tokio::test]
async fn a_process_has_its_user_groups_path_and_hash() {
    let mut process = child::idle();
    let found = attestor(UnixOptions::default())
        .attest(process.id(), AttestationSlot::default())
        .await
        .unwrap();
    let path = std::fs::read_link(format!("/proc/{}/exe", process.id())).unwrap();
    let hash = hex::encode(sha2::Sha256::digest(std::fs::read(&path).unwrap()));
    let gid = nix::unistd::getegid().as_raw();
    let mut expected = vec![
        format!("unix:uid:{}", my_uid()),
        format!("unix:gid:{gid}"),
        format!("unix:path:{}", path.display()),
        format!("unix:sha256:{hash}"),
    ];
    if let Some(user) = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap() {
        expected.push(format!("unix:user:{}", user.name));
    }
    for group in nix::unistd::getgroups().unwrap() {
        expected.push(format!("unix:supplementary_gid:{group}"));
    }
    for text in expected {
        assert!(
            found.selectors.contains(&selector(text.clone())),
            "{text}: {found:?}"
        );
    }
    process.kill().unwrap();
    process.wait().unwrap();
    let gone = attestor(UnixOptions::default())
        .attest(process.id(), AttestationSlot::default())
        .await
        .unwrap_err();
    assert_eq!(gone, AttestError::ProcessExited);
}

#[tokio::test]
async fn a_large_executable_is_not_hashed_and_that_is_said() {
    let mut process = child::idle();
    let options = UnixOptions {
        hash_size_max: Some(10),
        ..UnixOptions::default()
    };
    let found = attestor(options)
        .attest(process.id(), AttestationSlot::default())
        .await
        .unwrap();
    process.kill().unwrap();
    process.wait().unwrap();
    assert!(
        !found
            .selectors
            .iter()
            .any(|s| s.value().starts_with("sha256:"))
    );
    let missing = found
        .unreadable
        .iter()
        .find(|u| u.selector == "unix:sha256")
        .unwrap();
    assert!(missing.reason.contains("hash_size_max"), "{missing:?}");
    let off = UnixOptions {
        discover_path: false,
        ..UnixOptions::default()
    };
    let mut process = child::idle();
    let found = attestor(off)
        .attest(process.id(), AttestationSlot::default())
        .await
        .unwrap();
    process.kill().unwrap();
    process.wait().unwrap();
    assert!(
        found
            .selectors
            .iter()
            .all(|s| !s.value().starts_with("path:"))
    );
}

#[derive(Debug)]
struct AliveFor(AtomicUsize);

impl ProcessLiveness for AliveFor {
    fn is_alive(&self) -> bool {
        self.0
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            })
            .is_ok()
    }
}

#[tokio::test]
async fn wle_17_a_peer_that_dies_before_or_while_it_is_looked_at_yields_nothing() {
    let workloads = WorkloadAttestors::new(vec![Box::new(attestor(UnixOptions::default()))]);
    let me = std::process::id();
    for (looks, alive) in [(0, false), (1, false), (2, true)] {
        let liveness = Arc::new(AliveFor(AtomicUsize::new(looks)));
        let peer = UnixPeer::new(Some(me), my_uid(), my_gid(), liveness);
        let attested = workloads.attest_peer(&peer).await;
        assert_eq!(
            attested.is_ok(),
            alive,
            "alive for {looks} looks: {attested:?}"
        );
        if !alive {
            assert_eq!(attested.unwrap_err(), AttestError::ProcessExited);
        }
    }
    let hidden = UnixPeer::new(None, my_uid(), 0, Arc::new(AliveFor(AtomicUsize::new(9))));
    assert_eq!(
        workloads.attest_peer(&hidden).await.unwrap_err(),
        AttestError::OtherPidNamespace
    );
}

#[tokio::test]
async fn a_process_that_connected_and_exited_is_not_mistaken_for_another_with_its_pid() {
    let dir = tempfile::TempDir::with_prefix("mm").unwrap();
    let socket = dir.path().join("s");
    let mut listener = Host::os()
        .network
        .listen_unix(&socket, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let command = child::command(
        &std::env::current_exe().unwrap(),
        "connect and exit",
        &socket,
    );
    child::say(command).await;
    let (_stream, peer) = within(listener.accept()).await.unwrap();
    let NetworkPeer::Unix(peer) = peer else {
        panic!("{peer}")
    };
    let workloads = WorkloadAttestors::new(vec![Box::new(attestor(UnixOptions::default()))]);
    assert_eq!(
        workloads.attest_peer(&peer).await.unwrap_err(),
        AttestError::ProcessExited
    );
}

#[tokio::test]
async fn a_process_that_runs_as_another_user_since_it_connected_yields_nothing() {
    // So does whoever connects, passes the socket on, and then runs a set-user-ID program.
    let workloads = WorkloadAttestors::new(vec![Box::new(attestor(UnixOptions::default()))]);
    let me = std::process::id();
    for (uid, gid) in [(my_uid() + 1, my_gid()), (my_uid(), my_gid() + 1)] {
        let liveness = Arc::new(AliveFor(AtomicUsize::new(9)));
        let peer = UnixPeer::new(Some(me), uid, gid, liveness);
        assert_eq!(
            workloads.attest_peer(&peer).await.unwrap_err(),
            AttestError::CredentialsChanged
        );
    }
}

/// Never finds out anything about the first processes.
#[derive(Debug)]
struct Hanging(Arc<AtomicUsize>);

#[async_trait::async_trait]
impl WorkloadAttestor for Hanging {
    fn kind(&self) -> &'static str {
        "unix"
    }

    async fn attest(
        &self,
        pid: u32,
        _turn: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        if pid < 100 {
            self.0.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>().await;
        }
        Ok(AttestedProcess::default())
    }
}

#[tokio::test]
async fn what_takes_long_for_one_user_keeps_no_other_waiting() {
    let looks = Arc::new(AtomicUsize::new(0));
    let workloads = WorkloadAttestors::new(vec![Box::new(Hanging(Arc::clone(&looks)))]);
    let peer = |pid, uid| {
        let alive = Arc::new(AliveFor(AtomicUsize::new(99)));
        UnixPeer::new(Some(pid), uid, uid, alive)
    };
    // One process sends many requests, as do other processes of the same user.
    let pids = std::iter::repeat_n(1, 10).chain(2..10);
    let slow: Vec<_> = pids.map(|pid| peer(pid, 1)).collect();
    let other = peer(100, 2);
    let mut pod_of_same_user = peer(101, 1);
    pod_of_same_user.quota_pod_uid = Some("web".into());
    let others = futures_util::future::try_join(
        workloads.attest_peer(&other),
        workloads.attest_peer(&pod_of_same_user),
    );
    let many = futures_util::future::join_all(slow.iter().map(|slow| workloads.attest_peer(slow)));
    tokio::select! {
        biased;
        _ = many => panic!("nothing can be found out about it"),
        found = others => assert!(!found.unwrap().1.is_provisional),
    }
    assert_eq!(
        looks.load(Ordering::SeqCst),
        4,
        "the others wait for their turn"
    );
}

/// Copies a process's executable, using a subprocess. If this process had the file open for
/// writing, children spawned by other tests would inherit the descriptor, and the file could not be
/// executed.
fn copy_program(pid: u32, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg(format!("/proc/{pid}/exe"))
        .arg(to)
        .status();
    assert!(copied.unwrap().success());
}

#[tokio::test]
async fn a_program_that_was_upgraded_since_it_was_started_keeps_its_path() {
    let dir = tempfile::TempDir::with_prefix("mm").unwrap();
    let mut sleep = child::idle();
    let program = dir.path().canonicalize().unwrap().join("app");
    copy_program(sleep.id(), &program);
    let mut process = child::idle_as(&program);
    std::fs::write(dir.path().join("new"), "another version").unwrap();
    std::fs::rename(dir.path().join("new"), &program).unwrap();
    let found = attestor(UnixOptions::default())
        .attest(process.id(), AttestationSlot::default())
        .await;
    let other_name = program.with_file_name("linked (deleted)");
    copy_program(sleep.id(), &other_name);
    let mut named_so = child::idle_as(&other_name);
    let told = attestor(UnixOptions::default())
        .attest(named_so.id(), AttestationSlot::default())
        .await;
    for child in [&mut sleep, &mut process, &mut named_so] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let path = Selector::new("unix", format!("path:{}", program.display())).unwrap();
    assert!(found.unwrap().selectors.contains(&path));
    // A file that is really called so does not pass for another.
    let told = told.unwrap().selectors.into_iter();
    let paths: Vec<Selector> = told
        .filter(|selector| selector.value().starts_with("path:"))
        .collect();
    let its_own = format!("unix:path:{}", other_name.display());
    assert_eq!(paths, [selector(its_own)]);
}

/// A system on which everything about executables is refused, as for processes of other users.
#[derive(Debug, Default)]
struct Unprivileged(OverflowIds);

impl ProcessInfo for Unprivileged {
    fn ids(&self, _pid: u32) -> std::io::Result<ProcessIds> {
        Ok(ProcessIds {
            uid: 7,
            gid: 8,
            groups: vec![8, 9],
        })
    }
    fn started_at(&self, _pid: u32) -> std::io::Result<u64> {
        Ok(0)
    }
    fn overflow_ids(&self) -> std::io::Result<OverflowIds> {
        Ok(self.0)
    }
    fn executable(&self, _pid: u32) -> std::io::Result<Executable> {
        Err(std::io::ErrorKind::PermissionDenied.into())
    }
    fn resolve_path(&self, _path: &Path, _device: Device) -> std::io::Result<ResolvedPath> {
        Err(std::io::ErrorKind::PermissionDenied.into())
    }
    fn executable_id(&self, _pid: u32) -> std::io::Result<FileId> {
        Err(std::io::ErrorKind::PermissionDenied.into())
    }
    fn open_executable(&self, _pid: u32) -> std::io::Result<Box<dyn Read + Send>> {
        Err(std::io::ErrorKind::PermissionDenied.into())
    }
    fn user(&self, _uid: u32) -> std::io::Result<Option<UserAccount>> {
        Ok(None)
    }
    fn group_names(&self, _gids: &[u32]) -> std::io::Result<BTreeMap<u32, String>> {
        Ok([(8, "eight".to_owned())].into())
    }
}

#[tokio::test]
async fn what_may_not_be_read_is_left_out_and_named_with_the_reason() {
    let attestor = UnixAttestor::new(
        Host::os().disk,
        Arc::new(Unprivileged::default()),
        UnixOptions::default(),
    );
    let found = attestor
        .attest(1, AttestationSlot::default())
        .await
        .unwrap();
    let texts: Vec<String> = found.selectors.iter().map(ToString::to_string).collect();
    assert_eq!(
        texts,
        [
            "unix:gid:8",
            "unix:group:eight",
            "unix:supplementary_gid:8",
            "unix:supplementary_gid:9",
            "unix:supplementary_group:eight",
            "unix:uid:7",
        ]
    );
    let missing: Vec<&str> = found
        .unreadable
        .iter()
        .map(|u| u.selector.as_str())
        .collect();
    assert_eq!(
        missing,
        [
            "unix:user",
            "unix:supplementary_group",
            "unix:path",
            "unix:sha256"
        ]
    );
    let path = found
        .unreadable
        .iter()
        .find(|u| u.selector == "unix:path")
        .unwrap();
    assert!(path.reason.contains("permission denied"), "{path:?}");
}

#[tokio::test]
async fn an_id_that_many_share_in_the_agents_user_namespace_selects_nobody() {
    let shared = OverflowIds {
        uid: Some(7),
        gid: Some(8),
    };
    let proc = Arc::new(Unprivileged(shared));
    let attestor = UnixAttestor::new(Host::os().disk, proc, UnixOptions::default());
    let found = attestor
        .attest(1, AttestationSlot::default())
        .await
        .unwrap();
    assert_eq!(
        found.selectors,
        [selector("unix:supplementary_gid:9".to_owned())].into()
    );
    let missing = found.unreadable.iter().find(|u| u.selector == "unix:uid");
    assert!(missing.unwrap().reason.contains("user namespace"));
}

#[tokio::test]
async fn unneeded_lookups_are_skipped() {
    let options = WorkloadOptions {
        docker: Some("/nonexistent/engine".into()),
        systemd: Some("/nonexistent/bus".into()),
        ..WorkloadOptions::default()
    };
    let attestors = WorkloadAttestors::from_options(&Host::os(), &options);
    let peer = UnixPeer::from_pid(std::process::id()).unwrap();
    let unneeded = Lookup::ALL.into();
    let found = attestors.attest_peer_until(&peer, None, &unneeded, &|_| false);
    let found = found.await.unwrap();
    assert_eq!((found.skipped, found.unchecked), (unneeded, Vec::new()));
    assert_eq!(found.selectors.iter().find_map(Lookup::for_selector), None);
}
