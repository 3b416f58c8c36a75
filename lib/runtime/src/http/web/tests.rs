//! The outbound client against scripted servers and proxies on an in-memory network.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem::encode_certificates;
use rustls::ServerConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::environment::Environment;
use crate::error_text::describe_with_causes;
use crate::http::outbound::OutboundSettings;
use crate::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use crate::testing::MemoryHost;
use crate::tls::test_ca::TestCa;

mod pool;
mod proxies;
mod retries;
mod tls;

const OK: &str = "200 OK";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The request heads that a server received, in lower case.
#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<String>>>);

impl Received {
    fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

struct World {
    web: WebClient,
    ca: TestCa,
    servers: JoinSet<()>,
}

impl World {
    /// Creates a host with these variables, whose system roots are one test CA.
    fn new(variables: &[(&str, &str)]) -> Self {
        let mut host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let environment: Environment = variables.iter().copied().collect();
        host.outbound = Arc::new(OutboundSettings::from_environment(&environment));
        let world = Self {
            web: WebClient {
                host,
                timeout: TIMEOUT,
                response_bytes_max: 100,
            },
            ca: TestCa::new(),
            servers: JoinSet::new(),
        };
        let roots = encode_certificates([world.ca.root()]);
        world.write("/etc/ssl/certs/ca-certificates.crt", &roots);
        world
    }

    fn write(&self, path: &str, content: &str) {
        let (disk, path) = (&self.web.host.disk, Path::new(path));
        disk.create_dir_all(path.parent().unwrap(), 0o755).unwrap();
        disk.write_atomic(path, content.as_bytes(), 0o644).unwrap();
    }

    /// Serves HTTPS on port 443 of `name`, with a certificate from the system's CA.
    async fn https(&mut self, name: &str, responses: &'static [&'static str]) -> Received {
        let tls = self.ca.server_config(name);
        self.serve(&format!("{name}:443"), Some(tls), responses)
            .await
    }

    /// Sends each of `responses` (a status and headers) once, and then repeats the last. A `CONNECT` that is granted
    /// becomes a tunnel.
    async fn serve(
        &mut self,
        address: &str,
        tls: Option<Arc<ServerConfig>>,
        responses: &'static [&'static str],
    ) -> Received {
        let network = Arc::clone(&self.web.host.network);
        let mut listener = network.listen(&address.parse().unwrap()).await.unwrap();
        let received = Received::default();
        let log = received.clone();
        self.servers.spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                if let Some(tls) = tls.clone() {
                    let Ok(secured) = crate::tls::accept(stream, tls, TIMEOUT).await else {
                        continue;
                    };
                    stream = secured.stream;
                }
                let response = responses[log.all().len().min(responses.len() - 1)];
                let _ = respond(stream, response, &log, &*network).await;
            }
        });
        received
    }

    fn request(&self, url: &str) -> WebRequest<'_> {
        let address = url.parse().unwrap();
        self.web.bearer_request(&address, "secret").unwrap()
    }

    async fn status(&self, url: &str) -> u16 {
        self.request(url).send().await.unwrap().status().as_u16()
    }
}

async fn respond(
    mut stream: BoxStream,
    response: &str,
    log: &Received,
    network: &dyn Network,
) -> io::Result<()> {
    let mut head = vec![0; 4096];
    let length = stream.read(&mut head).await?;
    let head = String::from_utf8_lossy(&head[..length]).to_lowercase();
    log.0.lock().unwrap().push(head.clone());
    let text = format!("HTTP/1.1 {response}\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(text.as_bytes()).await?;
    stream.flush().await?;
    if head.starts_with("connect ") && response == OK {
        let target = head.split(' ').nth(1).unwrap().parse().unwrap();
        let mut onward = network.connect(&target).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut onward).await?;
    }
    Ok(())
}

/// Sends a request that must fail permanently, and returns the message.
async fn refusal(request: WebRequest<'_>) -> String {
    let error = request.send().await.unwrap_err();
    assert!(!error.is_temporary(), "{error:?}");
    describe_with_causes(&error)
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in {text:?}");
}

/// A network whose resolver returns private addresses for names that start with `private`.
#[derive(Debug)]
struct Resolving(Arc<dyn Network>);

#[async_trait]
impl Network for Resolving {
    async fn resolve(&self, address: &Address) -> io::Result<Vec<IpAddr>> {
        match address.host().split('.').next() {
            Some("private") => Ok(vec![[1, 1, 1, 1].into(), [10, 0, 0, 1].into()]),
            Some("public") => Ok(vec![[1, 1, 1, 1].into()]),
            Some("slow") => std::future::pending().await,
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        self.0.connect(address).await
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        self.0.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.0.listen_unix(path, mode).await
    }
}
