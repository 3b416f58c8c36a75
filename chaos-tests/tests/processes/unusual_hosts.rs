//! Hosts that a preloaded library imitates: an old gVisor sandbox, and a machine with many processors.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::process::{Command, Stdio};

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;

use super::monitored_site::{MonitoredSite, scrape};

/// Every socket's peer is the process that asks, and there is no `SO_PEERPIDFD`.
const OLD_GVISOR: &str = "
#define _GNU_SOURCE
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int getsockopt(int fd, int level, int name, void *value, socklen_t *length) {
    if (level == SOL_SOCKET && name == 77) { errno = ENOPROTOOPT; return -1; }
    int result = syscall(SYS_getsockopt, fd, level, name, value, length);
    if (level == SOL_SOCKET && name == SO_PEERCRED)
        *(struct ucred *)value = (struct ucred){getpid(), getuid(), getgid()};
    return result;
}";
const MANY_PROCESSORS: &str = "
#include <string.h>
int sched_getaffinity(int pid, size_t size, void *mask) { memset(mask, 0xff, size); return 0; }";

fn mintmark_with(library_source: &str, folder: &SetupFolder) -> Command {
    std::fs::write(folder.folder("host.c"), library_source).unwrap();
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o", "host.so", "host.c"])
        .current_dir(folder.path())
        .status();
    assert!(compiled.unwrap().success());
    let mut command = Command::new(mintmark_binary());
    command.env("LD_PRELOAD", folder.folder("host.so"));
    command
}

#[test]
fn an_agent_refuses_callers_that_the_kernel_does_not_identify() {
    let site = MonitoredSite::create();
    let _server = Daemon::start(site.folder.path(), "server-1");
    let sandboxed = mintmark_with(OLD_GVISOR, &site.folder);
    let _agent = Daemon::start_with(sandboxed, site.folder.path(), "agent");
    wait_until("the agent listens", WAIT_MAX, || {
        std::net::TcpStream::connect(&site.agent_http).ok()
    });
    // The caller runs as the agent's user, so the agent's own selectors would match its entry.
    let fetched = site.run(&["x509", "fetch"]);
    assert!(!fetched.status.success());
    assert!(
        !scrape(&site.agent_http).contains("attestations_failed_total 0"),
        "{fetched:?}"
    );
}

#[test]
fn a_command_does_not_start_a_thread_for_each_processor() {
    let folder = SetupFolder::create();
    let socket = std::os::unix::net::UnixListener::bind(folder.folder("api.sock")).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut fetch = mintmark_with(MANY_PROCESSORS, &folder)
        .args(["x509", "fetch"])
        .env(
            "SPIFFE_ENDPOINT_SOCKET",
            format!("unix://{}", folder.folder("api.sock")),
        )
        // A CPU quota would hide the processors from Tokio's default.
        .env("TOKIO_WORKER_THREADS", "128")
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _unanswered = wait_until("the command connects", WAIT_MAX, || socket.accept().ok());
    let threads = std::fs::read_dir(format!("/proc/{}/task", fetch.id()))
        .unwrap()
        .count();
    fetch.kill().unwrap();
    fetch.wait().unwrap();
    assert!((2..10).contains(&threads), "{threads} threads");
}
