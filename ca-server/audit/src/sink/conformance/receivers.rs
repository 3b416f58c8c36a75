//! Fake receivers of each kind on an in-memory network, with fault injection.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use async_trait::async_trait;
use mintmark_identity::pem;
use mintmark_runtime::disk::{Disk as _, MODE_PUBLIC};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::{MemoryHost, MemoryNetwork};
use mintmark_runtime::tls;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use super::ReceiverFault;
use crate::sink::endpoint::WebEndpoint;
use crate::sink::http::{BodyFormat, HttpReceiver};
use crate::sink::otlp::OtlpReceiver;
use crate::sink::remote::RecordReceiver;
use crate::sink::syslog::SyslogReceiver;

/// The CA certificate of the receivers.
const ROOTS: &str = "/siem.pem";
/// Longer than a sink's response timeout.
const SLOW: std::time::Duration = std::time::Duration::from_secs(45);
/// Bytes after which a connection is cut: in the middle of a batch, after the handshake.
const CUT_AFTER: usize = 9_000;

/// Invalid responses that must not be mistaken for an acknowledgement.
const GARBAGE: [&str; 3] = [
    "220 mail.example.org ESMTP\r\n",
    "HTTP/1.1 400 Bad Request\r\nContent-Length: 4\r\n\r\nwhat",
    "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 36\r\n\r\n<!doctype html><title>Log in</title>",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReceiverKind {
    File,
    Syslog,
    Http,
    Otlp,
}

impl ReceiverKind {
    pub(super) const ALL: [Self; 4] = [Self::File, Self::Syslog, Self::Http, Self::Otlp];

    fn port(self) -> u16 {
        10 + self as u16
    }
}

#[derive(Debug, Default)]
struct ReceiverState {
    receiver_fault: Option<ReceiverFault>,
    /// Connections so far.
    calls: usize,
    got: Vec<u64>,
}

impl ReceiverState {
    /// Returns the invalid response to send, if a fault calls for one.
    fn nonsense(&mut self, kind: ReceiverKind) -> Option<&'static str> {
        self.calls += 1;
        let is_web = kind != ReceiverKind::Syslog;
        match self.receiver_fault {
            Some(ReceiverFault::Garbage) if is_web => Some(GARBAGE[self.calls % GARBAGE.len()]),
            Some(ReceiverFault::Halved) if is_web => {
                self.calls.is_multiple_of(2).then_some(GARBAGE[1])
            }
            Some(ReceiverFault::Garbage | ReceiverFault::Halved) => Some(GARBAGE[0]),
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct TestReceivers(Arc<Mutex<BTreeMap<u16, ReceiverState>>>);

impl TestReceivers {
    pub(super) fn new(machine: &MemoryHost) -> Self {
        let config = authority(machine);
        let (all, tasks) = (Self(Arc::default()), Tasks::new());
        for kind in ReceiverKind::ALL.into_iter().skip(1) {
            all.0
                .lock()
                .unwrap()
                .insert(kind.port(), ReceiverState::default());
            let (all, config) = (all.clone(), Arc::clone(&config));
            let (network, connections) = (machine.network.clone(), tasks.clone());
            tasks.spawn("receiver", async move {
                let address = Address::new("siem", kind.port()).unwrap();
                let mut listener = network.listen(&address).await.unwrap();
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    let serving = all.clone().serve(kind, stream, Arc::clone(&config));
                    connections.spawn("connection", serving);
                }
            });
        }
        all
    }

    pub(super) fn set_fault(&self, kind: ReceiverKind, receiver_fault: Option<ReceiverFault>) {
        self.0
            .lock()
            .unwrap()
            .get_mut(&kind.port())
            .unwrap()
            .receiver_fault = receiver_fault;
    }

    pub(super) fn received(&self, kind: ReceiverKind) -> Vec<u64> {
        self.0.lock().unwrap()[&kind.port()].got.clone()
    }

    /// Builds the client for this kind of receiver.
    pub(super) fn receiver(
        &self,
        machine: &MemoryHost,
        kind: ReceiverKind,
    ) -> Option<Box<dyn RecordReceiver>> {
        let host = Host {
            network: Arc::new(ReceiverNetwork {
                network: machine.network.clone(),
                receivers: self.clone(),
            }),
            ..machine.host()
        };
        let endpoint = WebEndpoint {
            address: format!("https://siem:{}/in?x=1", kind.port())
                .parse()
                .unwrap(),
            ca: Some(ROOTS.into()),
            headers_file: None,
        };
        Some(match kind {
            ReceiverKind::File => return None,
            ReceiverKind::Syslog => Box::new(SyslogReceiver {
                host,
                address: Address::new("siem", kind.port()).unwrap(),
                tls_server_name: "siem".try_into().unwrap(),
                ca_file: ROOTS.into(),
                client_svid: None,
                sender_hostname: "ca1".into(),
            }),
            ReceiverKind::Http => Box::new(HttpReceiver {
                host,
                endpoint,
                format: BodyFormat::JsonLines,
                hmac_key_file: None,
            }),
            ReceiverKind::Otlp => Box::new(OtlpReceiver { host, endpoint }),
        })
    }

    async fn serve(self, kind: ReceiverKind, stream: BoxStream, config: Arc<ServerConfig>) {
        let (trouble, nonsense) = {
            let mut all = self.0.lock().unwrap();
            let known = all.get_mut(&kind.port()).unwrap();
            (known.receiver_fault, known.nonsense(kind))
        };
        let Ok(stream) = tls::accept(stream, config, SLOW).await else {
            return;
        };
        let mut stream = stream.stream;
        if let Some(nonsense) = nonsense {
            if kind != ReceiverKind::Syslog {
                request(&mut stream).await;
            }
            let _ = stream.write_all(nonsense.as_bytes()).await;
            let _ = stream.shutdown().await;
            return;
        }
        let heard = if kind == ReceiverKind::Syslog {
            let mut heard = Vec::new();
            let read = stream.read_to_end(&mut heard).await;
            read.is_ok().then_some(heard)
        } else {
            request(&mut stream).await
        };
        let Some(heard) = heard else { return };
        if trouble == Some(ReceiverFault::Slow) {
            tokio::time::sleep(SLOW).await;
        }
        let leaves = match kind {
            ReceiverKind::Otlp => crate::sink::otlp::decode_leaf_indexes(&heard),
            _ => documents(&heard),
        };
        self.0
            .lock()
            .unwrap()
            .get_mut(&kind.port())
            .unwrap()
            .got
            .extend(leaves);
        if kind != ReceiverKind::Syslog {
            let answer =
                b"HTTP/1.1 202 Accepted\r\nContent-Type: text/plain\r\nContent-Length: 2\r\n\r\nOK";
            let _ = stream.write_all(answer).await;
        }
        let _ = stream.shutdown().await;
    }
}

/// Reads a request body, or returns `None` if it is incomplete.
async fn request(stream: &mut BoxStream) -> Option<Vec<u8>> {
    let mut heard = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&heard).into_owned();
        if let Some((head, _)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let body = heard.split_off(head.len() + 4);
            heard = body;
            let length: usize = length.unwrap().parse().unwrap();
            while heard.len() < length {
                if stream.read_buf(&mut heard).await.ok()? == 0 {
                    return None;
                }
            }
            return Some(heard);
        }
        if stream.read_buf(&mut heard).await.ok()? == 0 {
            return None;
        }
    }
}

/// Extracts leaf indexes from JSON lines or length-prefixed syslog messages.
fn documents(heard: &[u8]) -> Vec<u64> {
    let mut leaves = Vec::new();
    let mut rest = std::str::from_utf8(heard).unwrap();
    while !rest.is_empty() {
        let document = if rest.starts_with('{') {
            let (line, after) = rest.split_once('\n').unwrap();
            rest = after;
            line
        } else {
            let (length, message) = rest.split_once(' ').unwrap();
            let (message, after) = message.split_at(length.parse().unwrap());
            rest = after;
            assert!(
                message.starts_with("<109>1 1970-01-01T00:00:0"),
                "{message}"
            );
            message
                .split_once(" ca1 mintmark - entry.create - ")
                .unwrap()
                .1
        };
        let document: Value = serde_json::from_str(document).unwrap();
        assert_eq!(document["log"], "example.org/audit/1");
        assert!(document.get("omitted").is_none(), "{document}");
        leaves.push(document["index"].as_u64().unwrap());
    }
    leaves
}

/// Creates a CA, writes its root to the host, and returns the TLS configuration of a server named `siem`.
fn authority(machine: &MemoryHost) -> Arc<ServerConfig> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let root = pem::encode_certificates([authority.der()]);
    machine
        .disk
        .write_atomic(Path::new(ROOTS), root.as_bytes(), MODE_PUBLIC)
        .unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["siem".to_owned()]).unwrap();
    let leaf = params.signed_by(&key, &authority).unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = mintmark_identity::tls::crypto_provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![leaf.der().clone()], key.into());
    Arc::new(config.unwrap())
}

/// A network that can refuse or cut connections to the receivers.
#[derive(Debug)]
struct ReceiverNetwork {
    network: MemoryNetwork,
    receivers: TestReceivers,
}

#[async_trait]
impl Network for ReceiverNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let trouble = self.receivers.0.lock().unwrap()[&address.port()].receiver_fault;
        let stream = self.network.connect(address).await?;
        match trouble {
            Some(ReceiverFault::Down) => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(ReceiverFault::CutOff) => Ok(Box::new(CutConnection {
                stream,
                left: CUT_AFTER,
            })),
            _ => Ok(stream),
        }
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.network.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        self.network.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.network.listen_unix(path, mode).await
    }
}

/// A connection that is reset after a given number of bytes.
struct CutConnection {
    stream: BoxStream,
    left: usize,
}

impl AsyncRead for CutConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left == 0 {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for CutConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.left == 0 {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let length = bytes.len().min(self.left);
        let written = Pin::new(&mut self.stream).poll_write(context, &bytes[..length]);
        if let Poll::Ready(Ok(length)) = &written {
            self.left -= length;
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
