//! This test binary as another process: a workload of its own.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
};

use mintmark_proto::spiffe::workload::{
    X509svidRequest, spiffe_workload_api_client::SpiffeWorkloadApiClient,
};

use crate::harness::{header, next, unix_channel, within};

const SOCKET: &str = "MINTMARK_TEST_CHILD_SOCKET";
const ACT: &str = "MINTMARK_TEST_CHILD_ACT";

/// A command that runs this binary (or a link to it) as a workload.
pub fn command(executable: &Path, act: &str, socket: &Path) -> Command {
    acting(Command::new(executable), act, socket)
}

/// The same for a command that runs it in some other way.
pub fn acting(mut command: Command, act: &str, socket: &Path) -> Command {
    command
        .args(["child::acts", "--exact", "--nocapture", "--test-threads=1"])
        .arg("--ignored")
        .env(SOCKET, socket)
        .env(ACT, act)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command
}

/// A process that stays until it is dropped.
pub struct Staying(Child);

impl Staying {
    /// Starts the child, and waits until it reports that it is running.
    pub async fn start(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let here = move || lines.any(|line| line.unwrap().ends_with("child says here"));
        let here = tokio::task::spawn_blocking(here);
        let staying = Self(child);
        assert!(within(here).await.unwrap(), "it ended");
        staying
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Staying {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a workload to its end and returns the lines it said.
pub async fn say(mut command: Command) -> Vec<String> {
    let run = tokio::task::spawn_blocking(move || command.output().unwrap());
    let output = within(run).await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .filter_map(|line| line.split_once("child says "))
        .map(|(_, said)| said.to_owned())
        .collect()
}

/// A process that does nothing until it is killed.
pub fn idle() -> Child {
    idle_as(Path::new("sleep"))
}

/// Like [`idle`], with a copy of `sleep`.
pub fn idle_as(program: &Path) -> Child {
    let child = Command::new(program)
        .arg("600")
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    // `spawn` can return before the kernel has replaced the child's executable.
    let executable = |pid: u32| std::fs::read_link(format!("/proc/{pid}/exe")).ok();
    while executable(child.id()) == executable(std::process::id()) {
        std::thread::yield_now();
    }
    child
}

/// Performs the action named in the environment.
#[tokio::test]
#[ignore = "not a test: other tests run it as their workload"]
async fn acts() {
    let [socket, act] = [SOCKET, ACT].map(|name| std::env::var_os(name).expect(name));
    let socket = std::path::PathBuf::from(socket);
    match act.to_str().unwrap() {
        "fetch" => {
            let channel = unix_channel(socket);
            let mut client = SpiffeWorkloadApiClient::with_interceptor(channel, header());
            match client.fetch_x509svid(X509svidRequest {}).await {
                Err(status) => println!("child says {:?}", status.code()),
                Ok(stream) => match next(&mut stream.into_inner()).await {
                    Err(status) => println!("child says {:?}", status.code()),
                    Ok(response) => {
                        for svid in response.svids {
                            println!("child says {}", svid.spiffe_id);
                        }
                    }
                },
            }
        }
        "connect and exit" => {
            let _connected = std::os::unix::net::UnixStream::connect(socket).unwrap();
        }
        other => panic!("unknown act {other}"),
    }
}
