//! The webhook of `docs/guides/approvals.md`, configured as it says: a chat hears of a request while somebody waits for others
//! to approve it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::wait;
use serde_json::Value;

use crate::servers::site::block_of;

const PATH: &str = "/hooks/mintmark";
/// Pauses between attempts grow to half a minute.
const PATIENCE: Duration = Duration::from_secs(90);

/// Where a chat takes messages. It listens until the tests end.
struct FakeChat {
    address: SocketAddr,
    leaves: Arc<Mutex<Vec<Value>>>,
}

impl FakeChat {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let leaves = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&leaves);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // A connection that ends early is tried again.
                if let Some(posted) = take_post(stream) {
                    heard.lock().unwrap().extend(posted);
                }
            }
        });
        Self { address, leaves }
    }

    fn heard(&self) -> Vec<Value> {
        self.leaves.lock().unwrap().clone()
    }
}

/// Answers one request, and returns the leaves in it.
fn take_post(stream: TcpStream) -> Option<Vec<Value>> {
    let mut reader = BufReader::new(stream);
    let (mut head, mut length) = (String::new(), 0);
    while reader.read_line(&mut head).ok()? > 2 {
        let line = head.lines().last()?.to_lowercase();
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
    }
    assert!(head.starts_with(&format!("POST {PATH} ")), "{head}");
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    reader.get_mut().write_all(answer).ok()?;
    Some(serde_json::from_slice(&body).expect("the body is an array of leaves"))
}

/// Adds the section of the guide to the file of the server, which does not run. As it is printed, it has to pass the check.
fn configure(folder: &Path, chat: &FakeChat) {
    let file = folder.join("config/server-1.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let write = |instead: &[(&str, &str)]| {
        let section = block_of("approvals", "[[audit.http]]", instead);
        std::fs::write(&file, format!("{text}\n{section}")).unwrap();
    };
    write(&[]);
    let check = ["config", "check", file.to_str().unwrap()];
    let checked = RemoteUser::create().run(&check);
    let said = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.success(), "{said}");
    let here = format!("http://{}", chat.address);
    write(&[("https://chat.example.org", &here)]);
}

/// A tool with the role admin, on another machine.
fn admin(dev: &DevCluster) -> RemoteUser {
    let far = RemoteUser::create();
    let line = invitation_arguments(dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let file = far.home().join("admin.key");
    let file = file.to_str().unwrap();
    let made = dev.json(&["key", "create", "admin", "--ttl", "1d", "--write", file]);
    let selector = made["selector"].as_str().unwrap();
    dev.json(&["grant", "create", "--who", selector, "--role", "admin"]);
    far.json(&["login", "--api-key-file", file]);
    far
}

#[test]
fn a_chat_hears_of_a_request_while_it_waits() {
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let chat = FakeChat::start();
    assert!(DevCluster::start_in(folder.path(), &[]).stop().success());
    configure(folder.path(), &chat);
    let dev = DevCluster::start_in(folder.path(), &[]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let far = admin(&dev);
    dev.json(&["governance", "approvals", "--require", "1"]);

    let authorities = dev.json(&["authority", "list"]);
    let mut authorities = authorities.as_array().unwrap().iter();
    let active = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    let id = active.unwrap()["id"].as_str().unwrap();
    let mut waiting = far.command(&["authority", "taint", id]);
    let mut waiting = waiting.stderr(Stdio::null()).spawn().unwrap();
    let told = wait::wait_until("the chat hears of the request", PATIENCE, || {
        let heard = chat.heard();
        heard
            .into_iter()
            .find(|leaf| leaf["action"] == "request.open")
    });
    assert!(waiting.try_wait().unwrap().is_none(), "nobody approved it");
    waiting.kill().unwrap();
    waiting.wait().unwrap();

    let open = far.json(&["request", "list"]);
    assert_eq!(told["approval"]["request"], open[0]["id"]);
    assert_eq!(told["approval"]["action"], "authority.taint");
    let subject = told["approval"]["subject"].as_str().unwrap();
    assert!(subject.contains(id), "{subject}");
    let heard = chat.heard();
    let mut actions = heard.iter().map(|leaf| leaf["action"].as_str().unwrap());
    assert!(
        actions.all(|action| action.starts_with("request.")),
        "{heard:?}"
    );
}
