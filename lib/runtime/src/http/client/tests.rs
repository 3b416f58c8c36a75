//! Answers good and bad, over a network in memory.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::PathBuf;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::error_text::describe_with_causes;
use crate::network::{Address, SocketPermissions};
use crate::testing::MemoryNetwork;

/// Sends one request to a server that always responds with `answer`, and then disconnects if
/// `leaves` is set.
async fn ask(answer: &'static str, leaves: bool) -> (Result<Response<Bytes>, HttpError>, String) {
    let network = MemoryNetwork::new();
    let socket = PathBuf::from("/run/server.sock");
    let mut listener = network
        .listen_unix(&socket, SocketPermissions::PUBLIC)
        .await
        .unwrap();
    let client = HttpClient {
        network: Arc::new(network),
        target: DialTarget::Unix(socket),
        timeout: Duration::from_secs(5),
        response_bytes_max: 10,
    };
    let request = Request::get("/pods?x=1").body(Bytes::new()).unwrap();
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut heard = vec![0; 1024];
        let length = stream.read(&mut heard).await.unwrap();
        heard.truncate(length);
        stream.write_all(answer.as_bytes()).await.unwrap();
        if !leaves {
            let _ = stream.read(&mut [0; 1]).await;
        }
        String::from_utf8(heard).unwrap()
    };
    tokio::join!(client.send(request), serve)
}

#[test]
fn the_usual_port_is_not_part_of_the_host() {
    for (address, is_secure, host) in [
        ("login.example.org:443", true, "login.example.org"),
        ("login.example.org:443", false, "login.example.org:443"),
        ("[::1]:80", false, "[::1]"),
        ("siem:8080", false, "siem:8080"),
        ("siem:8443", true, "siem:8443"),
    ] {
        let address = Address::parse(address).unwrap();
        assert_eq!(authority(&address, is_secure), host);
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_is_read_whole_however_it_ends() {
    for (answer, leaves) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", false),
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", true),
        ("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nhello", true),
        (
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
            false,
        ),
    ] {
        let (found, heard) = ask(answer, leaves).await;
        assert_eq!(found.unwrap().into_body(), "hello", "{answer}");
        assert!(
            heard.starts_with("GET /pods?x=1 HTTP/1.1\r\nhost: localhost\r\n"),
            "{heard}"
        );
    }
    let (moved, _) = ask(
        "HTTP/1.1 302 Found\r\nLocation: /x\r\nContent-Length: 0\r\n\r\n",
        false,
    )
    .await;
    assert_eq!(moved.unwrap().status(), 302);
}

#[tokio::test(start_paused = true)]
async fn what_is_no_whole_answer_in_time_is_named() {
    for (answer, leaves, said) in [
        ("", false, "did not respond within 5 s"),
        ("", true, "invalid or incomplete HTTP response"),
        ("220 mail\r\n", false, "invalid or incomplete HTTP response"),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel",
            true,
            "incomplete HTTP response",
        ),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\nhello world",
            false,
            "more than 10 bytes",
        ),
    ] {
        let error = ask(answer, leaves).await.0.unwrap_err();
        assert!(
            describe_with_causes(&error).contains(said),
            "{answer:?}: {}",
            describe_with_causes(&error)
        );
    }
    let client = HttpClient {
        network: Arc::new(MemoryNetwork::new()),
        target: DialTarget::Tcp {
            address: Address::parse("127.0.0.1:1").unwrap(),
            tls: None,
        },
        timeout: Duration::from_secs(5),
        response_bytes_max: 10,
    };
    let nobody = client.send(Request::default()).await.unwrap_err();
    assert!(nobody.to_string().contains("127.0.0.1:1 cannot be reached"));
}
