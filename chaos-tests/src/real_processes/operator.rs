//! Running the commands of an operator and reading their results.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::web::WebClient;
use mintmark_runtime::testing::FakeIdentityProvider;
use serde_json::{Value, json};

use crate::real_processes::binary;
use crate::real_processes::dev::{DevCluster, send_signal};
use crate::real_processes::remote_user::{RemoteUser, invitation_arguments, log_in};

/// Stops a process until the value is dropped.
pub struct Frozen(u32);

impl Frozen {
    pub fn new(pid: u32) -> Self {
        send_signal(pid, "STOP");
        Self(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        send_signal(self.0, "CONT");
    }
}

/// Far more than anything here takes, also on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(90);

pub fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or(-1)
}

pub fn complaint(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub fn refused(dev: &DevCluster, arguments: &[&str], exit: i32, says: &str) {
    let output = dev.run(arguments);
    let complaint = complaint(&output);
    let status = output.status;
    assert_eq!(
        status.code(),
        Some(exit),
        "{arguments:?}: {status}: {complaint}"
    );
    assert!(
        output.stdout.is_empty(),
        "{arguments:?} printed data although it failed"
    );
    assert!(complaint.contains(says), "{arguments:?}: {complaint}");
}

/// Returns every regular file in a directory, with its contents.
pub fn contents(folder: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(contents(&path));
        } else if path.is_file() {
            all.push((path.clone(), std::fs::read(path).unwrap()));
        }
    }
    all.sort();
    all
}

/// A signed-in member of `group`.
pub fn person(
    dev: &DevCluster,
    provider: &FakeIdentityProvider,
    name: &str,
    group: &str,
) -> RemoteUser {
    let far = RemoteUser::create();
    let line = invitation_arguments(dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    provider.behaviour().claims = json!({ "sub": name, "name": name, "groups": [group] });
    let runtime = tokio::runtime::Handle::current();
    let output = tokio::task::block_in_place(|| {
        log_in(&far, &[], |address| {
            assert_eq!(runtime.block_on(browse(&address)), 200);
        })
    });
    assert_eq!(code(&output), 0, "{}", complaint(&output));
    far
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The seconds from one printed time to another.
pub fn seconds_between(earlier: &Value, later: &Value) -> i64 {
    let time = |text: &Value| text.as_str().unwrap().parse::<Timestamp>().unwrap();
    time(later).unix_secs() - time(earlier).unix_secs()
}

/// Runs a command against the first server of a directory, of which nothing else may run.
pub fn mintmark(directory: &Path, arguments: &[&str]) -> Output {
    let socket = directory.join("admin/server-1.sock");
    Command::new(binary::mintmark_binary())
        .args(arguments)
        .args(["-o", "json"])
        .env("MINTMARK_SERVER_SOCKET", socket)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Opens an address as a browser does; returns the status, and where it leads.
pub async fn ask(address: &str) -> (u16, Option<String>) {
    let web = WebClient {
        host: Host::os(),
        timeout: Duration::from_secs(20),
        response_bytes_max: 1 << 20,
    };
    let answer = web.get(&address.parse().unwrap()).await.unwrap();
    let next = answer.headers().get("location");
    let next = next.map(|next| next.to_str().unwrap().to_owned());
    (answer.status().as_u16(), next)
}

/// Follows an address until no other is named; returns the last status.
pub async fn browse(address: &str) -> u16 {
    let mut address = address.to_owned();
    loop {
        match ask(&address).await {
            (_, Some(next)) => address = next,
            (status, None) => return status,
        }
    }
}
