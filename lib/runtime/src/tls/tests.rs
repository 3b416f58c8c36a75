//! Handshakes over a pipe in memory.
#![allow(clippy::unwrap_used, reason = "tests")]

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};

use super::test_ca::TestCa;
use super::*;

const LIMIT: Duration = Duration::from_secs(10);

fn localhost() -> ServerName<'static> {
    ServerName::try_from("localhost").unwrap()
}

fn pipe() -> (BoxStream, BoxStream) {
    let (a, b) = tokio::io::duplex(64 * 1024);
    (Box::new(a), Box::new(b))
}

async fn handshake(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> (io::Result<TlsServerStream>, io::Result<TlsClientStream>) {
    let (a, b) = pipe();
    tokio::join!(
        accept(a, server, LIMIT),
        connect(b, client, localhost(), LIMIT)
    )
}

#[tokio::test(start_paused = true)]
async fn both_sides_see_the_other_and_share_one_value() {
    let pki = TestCa::new();
    let (server, client) =
        handshake(pki.server_config("localhost"), pki.client(Some("agent"))).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    assert_eq!(server.peer_certificates.len(), 1);
    assert_eq!(client.peer_certificates.len(), 1);
    assert!(server.tls_exporter.is_some());
    assert_eq!(server.tls_exporter, client.tls_exporter);
    client.stream.write_all(b"hello").await.unwrap();
    client.stream.flush().await.unwrap();
    let mut received = [0; 5];
    server.stream.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"hello");
    assert!(!format!("{server:?}").contains("exporter"));
}

#[test]
fn a_servers_handshake_reserves_no_room_for_copies_of_its_state() {
    let handshake = accept(pipe().0, TestCa::new().server_config("localhost"), LIMIT);
    let bytes = size_of_val(&*handshake);
    assert!(bytes < size_of::<rustls::ServerConnection>(), "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn the_shared_value_differs_between_connections() {
    let pki = TestCa::new();
    let (server, client) = (pki.server_config("localhost"), pki.client(None));
    let (first, _) = handshake(Arc::clone(&server), Arc::clone(&client)).await;
    let (second, _) = handshake(server, client).await;
    assert_ne!(first.unwrap().tls_exporter, second.unwrap().tls_exporter);
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_certificate_presents_none() {
    let pki = TestCa::new();
    let (server, _) = handshake(pki.server_config("localhost"), pki.client(None)).await;
    assert!(server.unwrap().peer_certificates.is_empty());
}

#[tokio::test(start_paused = true)]
async fn certificates_of_a_foreign_authority_fail_the_handshake() {
    let (ours, theirs) = (TestCa::new(), TestCa::new());
    let (_, client) = handshake(theirs.server_config("localhost"), ours.client(None)).await;
    assert_eq!(client.unwrap_err().kind(), io::ErrorKind::InvalidData);
    // The client trusts the server here, but presents a certificate the server does not know.
    let chain = theirs.client(Some("agent"));
    let (server, _) = handshake(ours.server_config("localhost"), chain).await;
    server.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_given_up_on_either_side() {
    let pki = TestCa::new();
    let (a, _b) = pipe();
    let error = accept(a, pki.server_config("localhost"), LIMIT)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    let (a, _b) = pipe();
    let connecting = connect(a, pki.client(None), localhost(), LIMIT);
    assert_eq!(
        connecting.await.unwrap_err().kind(),
        io::ErrorKind::TimedOut
    );
}

#[test]
fn protocols_are_only_added_where_none_are_named() {
    let pki = TestCa::new();
    let config = with_default_server_alpn(pki.server_config("localhost"), b"h2");
    assert_eq!(config.alpn_protocols, [b"h2".to_vec()]);
    let config = with_default_server_alpn(config, b"http/1.1");
    assert_eq!(config.alpn_protocols, [b"h2".to_vec()]);
    let config = with_default_client_alpn(pki.client(None), b"h2");
    assert_eq!(config.alpn_protocols, [b"h2".to_vec()]);
    let config = with_default_client_alpn(config, b"http/1.1");
    assert_eq!(config.alpn_protocols, [b"h2".to_vec()]);
}

#[tokio::test(start_paused = true)]
async fn the_alert_of_either_side_passes_through_a_buffered_stream() {
    let pki = TestCa::new();
    for (server_name, protocol) in [("localhost", b"h3"), ("other", b"h2")] {
        let server = with_default_server_alpn(pki.server_config(server_name), b"h2");
        let client = with_default_client_alpn(pki.client(None), protocol);
        let (a, b) = pipe();
        let ended = tokio::join!(
            accept(Box::new(BufWriter::new(a)), server, LIMIT),
            connect(Box::new(BufWriter::new(b)), client, localhost(), LIMIT)
        );
        let ended = format!("{ended:?}");
        assert!(ended.contains("AlertReceived"), "{ended}");
    }
}
