//! A real process honors `HTTPS_PROXY`, `NO_PROXY` and `SSL_CERT_FILE`.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, mpsc};

use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::remote_user::RemoteUser;
use mintmark_identity::tls::crypto_provider;
use mintmark_tlog::note::NoteSigner;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivatePkcs8KeyDer;

/// Loopback addresses always bypass the proxy, and a direct connection to a name would query DNS. The test therefore
/// adds this address to the loopback interface of its own network namespace.
const HOST: &str = "192.0.2.1";
const ORIGIN: &str = "example.org/audit/1";
/// The root hash of a log without events.
const EMPTY_ROOT: &str = "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=";

/// Handles connections on a free port, one at a time.
fn serve(host: &str, handle: impl Fn(TcpStream) -> io::Result<()> + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind((host, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // Ignore clients that have disconnected.
            let _ = handle(stream.unwrap());
        }
    });
    address
}

/// Reads a request head, and returns its first line.
fn read_request(stream: impl Read) -> String {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    head.into_iter().next().unwrap_or_default()
}

/// Serves a log's checkpoint over HTTPS. Returns the server's address and its certificate in PEM.
fn start_log(checkpoint: String) -> (SocketAddr, String) {
    let identity = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key.into());
    let config = Arc::new(config.unwrap());
    let address = serve(HOST, move |stream| {
        let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut stream = StreamOwned::new(connection, stream);
        let (status, body) = match read_request(&mut stream).as_str() {
            "GET /checkpoint HTTP/1.1" => ("200 OK", checkpoint.as_str()),
            _ => ("404 Not Found", ""),
        };
        let length = body.len();
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(response.as_bytes())?;
        stream.flush()
    });
    (address, identity.cert.pem())
}

/// Starts a proxy that tunnels every request to `target`. Returns its address and the request lines that it receives.
fn start_proxy(target: SocketAddr) -> (SocketAddr, mpsc::Receiver<String>) {
    let (sender, requests) = mpsc::channel();
    let address = serve("127.0.0.1", move |client| {
        sender.send(read_request(&client)).unwrap();
        let server = TcpStream::connect(target)?;
        (&client).write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
        let forward = |mut from: &TcpStream, mut to: &TcpStream| {
            let _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Write)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| forward(&client, &server));
            forward(&server, &client)
        })
    });
    (address, requests)
}

#[test]
#[ignore = "needs namespaces: run `.ci/full privileged`"]
fn a_command_uses_the_proxy_unless_no_proxy_lists_the_host() {
    isolated(&[], verify_a_log_with_and_without_the_proxy);
}

fn verify_a_log_with_and_without_the_proxy() {
    let mut ip = Command::new("ip");
    let added = ip.args(["address", "add", HOST, "dev", "lo"]).status();
    assert!(added.unwrap().success());
    let signer = NoteSigner::from_seed(ORIGIN, &[1; 32]).unwrap();
    let checkpoint = signer.sign(&format!("{ORIGIN}\n0\n{EMPTY_ROOT}\n"));
    let (log, certificate) = start_log(checkpoint.unwrap().to_string());
    let (proxy, requests) = start_proxy(log);
    let user = RemoteUser::create();
    let ca_file = user.home().join("ca.pem");
    std::fs::write(&ca_file, certificate).unwrap();
    let (url, key) = (format!("https://{log}"), signer.verifier().to_string());

    // Verifies the log, and returns the distinct requests that the proxy received.
    let verify = |no_proxy: &str| {
        let mut command = user.command(&["audit", "verify", &url, "--vkey", &key]);
        command
            .env("MINTMARK_SERVER_SOCKET", user.home().join("none.sock"))
            .env("HTTPS_PROXY", format!("http://{proxy}"))
            .env("NO_PROXY", no_proxy)
            .env("SSL_CERT_FILE", &ca_file);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let mut received: Vec<String> = requests.try_iter().collect();
        received.dedup();
        received
    };
    let tunnel = format!("CONNECT {log} HTTP/1.1");
    assert_eq!(verify("other.test,198.51.100.0/24"), [tunnel]);
    assert_eq!(verify("other.test,192.0.2.0/24"), Vec::<String>::new());
}
