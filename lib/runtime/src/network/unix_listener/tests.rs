//! Binding and peers against the real kernel.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the tests arrange files and sockets behind the back of the code"
)]

use std::process::{Command, Stdio};

use super::*;
use crate::unix::UnixPeer;

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn mode_of(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Runs `client` while accepting connections on the socket.
async fn while_accepting(listener: &mut UnixListener, client: impl Future<Output = ()>) {
    let accepting = async {
        loop {
            listener.accept().await.unwrap();
        }
    };
    tokio::select! {
        () = accepting => {}
        () = client => {}
    }
}

#[tokio::test]
async fn the_socket_gets_its_mode_and_is_removed() {
    let folder = folder();
    let path = folder.path().join("run").join("agent").join("api.sock");
    let mode = SocketPermissions {
        socket: 0o777,
        directory: 0o755,
    };
    let listener = UnixListener::bind(&path, mode).await.unwrap();
    assert_eq!(mode_of(&path), 0o777);
    drop(listener);
    let listener = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    assert_eq!(mode_of(&path), 0o600);
    drop(listener);
    assert!(!path.exists(), "our socket is removed");
}

#[tokio::test]
async fn a_socket_in_a_volume_has_a_path_of_any_length_and_needs_its_folder() {
    let folder = folder();
    let volume = folder.path().join("x".repeat(SOCKET_PATH_LEN_MAX));
    let path = volume.join("api.sock");
    let missing = UnixListener::bind_in_existing_directory(&path, SocketPermissions::PUBLIC).await;
    assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    std::fs::create_dir(&volume).unwrap();
    let mut listener = UnixListener::bind_in_existing_directory(&path, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    // As a container has it.
    let seen = folder.path().join("v");
    std::os::unix::fs::symlink(&volume, &seen).unwrap();
    let client = async {
        tokio::net::UnixStream::connect(seen.join("api.sock"))
            .await
            .unwrap();
        let again =
            UnixListener::bind_in_existing_directory(&path, SocketPermissions::PUBLIC).await;
        assert_eq!(again.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    };
    while_accepting(&mut listener, client).await;
    drop(listener);
    assert!(!path.exists(), "our socket is removed");
}

#[tokio::test]
async fn a_socket_that_is_removed_with_its_folder_is_made_again() {
    let folder = folder();
    let parent = folder.path().join("run");
    let path = parent.join("api.sock");
    let mut listener = UnixListener::bind(&path, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let mut reachable = listener.watch_socket_file().unwrap();
    let client = async {
        std::fs::remove_dir_all(&parent).unwrap();
        while tokio::net::UnixStream::connect(&path).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(mode_of(&path), 0o777);
        // A file occupies the directory's path.
        std::fs::remove_dir_all(&parent).unwrap();
        std::fs::write(&parent, "").unwrap();
        reachable.wait_for(|reachable| !reachable).await.unwrap();
        std::fs::remove_file(&parent).unwrap();
        reachable.wait_for(|reachable| *reachable).await.unwrap();
        tokio::net::UnixStream::connect(&path).await.unwrap();
    };
    while_accepting(&mut listener, client).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_socket_is_not_checked_until_it_is_removed() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let mut listener = UnixListener::bind(&path, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let mut timer = interval(Duration::from_millis(1));
    let mut is_due_within = async |millis| {
        let due = wait_for_check(listener.watch.as_mut(), &mut timer);
        tokio::time::timeout(Duration::from_millis(millis), due)
            .await
            .is_ok()
    };
    assert!(is_due_within(10_000).await);
    assert!(!is_due_within(20).await);
    std::fs::remove_file(&path).unwrap();
    assert!(is_due_within(10_000).await);
}

/// As when an administrator briefly restricts the directory, or moves the socket aside.
#[tokio::test]
async fn a_socket_that_comes_back_by_itself_is_reachable_again() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let aside = folder.path().join("aside");
    let mut listener = UnixListener::bind(&path, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let mut reachable = listener.watch_socket_file().unwrap();
    let client = async {
        std::fs::rename(&path, &aside).unwrap();
        std::fs::write(&path, "in the way").unwrap();
        reachable.wait_for(|reachable| !reachable).await.unwrap();
        std::fs::rename(&aside, &path).unwrap();
        reachable.wait_for(|reachable| *reachable).await.unwrap();
        tokio::net::UnixStream::connect(&path).await.unwrap();
    };
    while_accepting(&mut listener, client).await;
}

/// The admin socket is in `agent`, the public one is in `agent/public`, and both are deleted.
#[tokio::test]
async fn a_folder_is_made_again_with_the_mode_that_it_had() {
    let folder = folder();
    let agent = folder.path().join("agent");
    let (public, private) = (agent.join("public/api.sock"), agent.join("admin.sock"));
    let public = UnixListener::bind(&public, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let mut private = UnixListener::bind(&private, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    std::fs::remove_dir_all(&agent).unwrap();
    let rebound = private.start_check().await;
    private.finish_check(rebound);
    assert_eq!(mode_of(&agent), 0o755);
    drop(public);
}

#[tokio::test]
async fn a_stale_socket_is_replaced() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    // This leaves a file behind, as a killed process does. A listener could stay open in another test's forked child.
    tokio::net::UnixSocket::new_stream()
        .unwrap()
        .bind(&path)
        .unwrap();
    assert!(path.exists());
    let _listener = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    tokio::net::UnixStream::connect(&path).await.unwrap();
}

#[tokio::test]
async fn a_socket_in_use_is_left_alone() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let _other = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let error = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap_err();
    assert!(matches!(error, BindError::InUse { .. }), "{error}");
    tokio::net::UnixStream::connect(&path).await.unwrap();
}

#[tokio::test]
async fn other_files_are_left_alone() {
    let folder = folder();
    let (file, link) = (folder.path().join("file"), folder.path().join("link"));
    std::fs::write(&file, "precious").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    for path in [&file, &link, &folder.path().to_owned()] {
        let error = UnixListener::bind(path, SocketPermissions::PRIVATE)
            .await
            .unwrap_err();
        assert!(matches!(error, BindError::NotASocket { .. }), "{error}");
    }
    assert_eq!(std::fs::read(&link).unwrap(), b"precious");
}

#[tokio::test]
async fn a_path_that_is_too_long_says_so() {
    let folder = folder();
    let base = folder.path().as_os_str().len() + 1;
    let path = folder.path().join("x".repeat(SOCKET_PATH_LEN_MAX - base));
    let _fits = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    let path = folder
        .path()
        .join("x".repeat(SOCKET_PATH_LEN_MAX + 1 - base));
    let error = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap_err();
    assert!(matches!(error, BindError::PathTooLong { length: 108, .. }));
}

#[tokio::test]
async fn a_folder_that_cannot_be_made_is_named() {
    let folder = folder();
    let file = folder.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = UnixListener::bind(
        &file.join("run").join("api.sock"),
        SocketPermissions::PRIVATE,
    )
    .await
    .unwrap_err();
    assert!(
        matches!(error, BindError::CreateDirectory { .. }),
        "{error}"
    );
    assert!(error.to_string().contains("file/run"), "{error}");
}

#[tokio::test]
async fn a_socket_that_is_not_ours_any_more_stays() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let listener = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    std::fs::remove_file(&path).unwrap();
    let _successor = std::os::unix::net::UnixListener::bind(&path).unwrap();
    drop(listener);
    assert!(path.exists());
}

/// A child process that connects to `path`, reports this on stdout, and waits for EOF on stdin.
fn connecting_child(path: &Path) -> std::process::Child {
    let script = "import socket,sys; s=socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); \
                  print('x', flush=True); sys.stdin.read()";
    Command::new("python3")
        .args(["-c", script])
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("cannot run python3: install the python3 package")
}

async fn accept(listener: &mut UnixListener) -> (BoxStream, UnixPeer) {
    match listener.accept().await.unwrap() {
        (stream, network::ConnectionPeer::Unix(peer)) => (stream, peer),
        _ => panic!("a Unix peer was expected"),
    }
}

#[tokio::test]
async fn a_peer_is_alive_until_its_process_ends_although_the_socket_is_open() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let mut listener = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    let mut child = connecting_child(&path);
    let (_stream, peer) = accept(&mut listener).await;
    assert_eq!(peer.pid, Some(child.id()));
    assert_eq!(peer.uid, nix::unistd::geteuid().as_raw());
    assert!(peer.is_alive());
    let copy = peer.clone();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(!peer.is_alive());
    assert!(!copy.is_alive());
}

#[tokio::test]
async fn a_peer_that_died_before_it_was_accepted_is_not_alive() {
    let folder = folder();
    let path = folder.path().join("api.sock");
    let mut listener = UnixListener::bind(&path, SocketPermissions::PRIVATE)
        .await
        .unwrap();
    let mut child = connecting_child(&path);
    let mut said = [0];
    io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut said).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    let (_stream, peer) = accept(&mut listener).await;
    assert_eq!(peer.pid, Some(child.id()));
    assert!(!peer.is_alive());
}

#[test]
fn a_folder_in_which_others_can_replace_a_socket_is_told_from_one_in_which_they_cannot() {
    for (mode, owner, exposed) in [
        (0o755, 7, false),
        (0o755, 0, false),
        (0o1777, 0, false),
        (0o755, 8, true),
        (0o777, 7, true),
        (0o775, 0, true),
        (0o1777, 8, true),
    ] {
        assert_eq!(is_exposed(mode, owner, 7), exposed, "{mode:o} of {owner}");
    }
}
