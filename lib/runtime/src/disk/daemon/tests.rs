//! A FIFO stands in for a stalled file: opening it blocks until its other end is opened.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use nix::sys::stat::Mode;
use tokio::runtime::Builder;

use super::*;
use crate::disk::OsDisk;

#[test]
fn stalled_calls_occupy_neither_the_only_worker_nor_the_whole_pool() {
    let directory = tempfile::tempdir().unwrap();
    let [read, written] = ["read", "written"].map(|name| directory.path().join(name));
    for path in [&read, &written] {
        nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap();
    }
    let disk: Arc<dyn Disk> = Arc::new(DaemonDisk {
        read_timeout: Duration::from_millis(50),
        ..DaemonDisk::new(Arc::new(OsDisk), 2)
    });
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(8)
        .build()
        .unwrap();
    let (send, results) = mpsc::channel();
    for _ in 0..20 {
        let (disk, path) = (Arc::clone(&disk), read.clone());
        runtime.spawn(async move { disk.run(move || OsDisk.read(&path)).await });
    }
    let writer = Arc::clone(&disk);
    runtime.spawn(async move { writer.append(&written, b"x") });
    runtime.spawn(async move {
        let errors = Vec::from_iter((0..20).map(|_| disk.read(&read).unwrap_err().kind()));
        tokio::task::spawn_blocking(move || send.send(errors));
    });
    let errors = results.recv_timeout(Duration::from_secs(60));
    runtime.shutdown_background();
    assert_eq!(errors.unwrap(), [io::ErrorKind::TimedOut; 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reads_at_startup_and_in_blocking_work_have_no_timeout() {
    let disk: &dyn Disk = &DaemonDisk::new(Arc::new(OsDisk), 1);
    assert!(!is_serving_thread());
    assert!(!disk.run(is_serving_thread).await.unwrap());
    assert!(tokio::spawn(async { is_serving_thread() }).await.unwrap());
}

#[test]
fn a_stalled_credential_is_served_from_memory_unless_it_was_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let disk = DaemonDisk {
        read_timeout: Duration::from_millis(50),
        ..DaemonDisk::new(Arc::new(OsDisk), 1)
    };
    let paths = ["kept", "deleted"].map(|name| directory.path().join(name));
    for path in &paths {
        std::fs::write(path, "token").unwrap();
        disk.read_credential(path).unwrap();
        std::fs::remove_file(path).unwrap();
    }
    disk.read_credential(&paths[1]).unwrap_err();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let reading = runtime.spawn(async move {
        paths.map(|path| {
            nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
            disk.read_credential(&path).ok()
        })
    });
    let read = runtime.block_on(reading);
    runtime.shutdown_background();
    assert_eq!(read.unwrap(), [Some(b"token".to_vec()), None]);
}
