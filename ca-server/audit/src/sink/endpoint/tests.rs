#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_PUBLIC, MODE_SECRET};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::network::Address;
use mintmark_runtime::testing::MemoryHost;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Posts to a receiver that responds with `answer`, using a headers file with this mode. Also
/// returns the received request.
async fn post(
    answer: &str,
    headers: &str,
    mode: u32,
) -> (Result<Response<Bytes>, DeliveryError>, String) {
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1), 1);
    let file = Path::new("/headers");
    let disk = &machine.disk;
    disk.write_atomic(file, headers.as_bytes(), mode).unwrap();
    let endpoint = WebEndpoint {
        address: "http://127.0.0.1:80/in?x=1".parse().unwrap(),
        ca: None,
        headers_file: Some(file.to_owned()),
    };
    let host = machine.host();
    let address = Address::parse("127.0.0.1:80").unwrap();
    let mut listener = host.network.listen(&address).await.unwrap();
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut heard = vec![0; 4096];
        let length = stream.read(&mut heard).await.unwrap();
        stream.write_all(answer.as_bytes()).await.unwrap();
        String::from_utf8_lossy(heard.get(..length).unwrap()).into_owned()
    };
    let posting = endpoint.post(&host, HeaderMap::new(), "leaf".into());
    tokio::pin!(posting);
    tokio::select! {
        posted = &mut posting => (posted, String::new()),
        heard = serve => (posting.await, heard),
    }
}

#[tokio::test(start_paused = true)]
async fn only_some_answers_find_fault_with_what_was_sent() {
    for (status, finds_fault) in [
        ("400 Bad Request", true),
        ("413 Payload Too Large", true),
        ("422 Unprocessable Entity", true),
        ("302 Found", false),
        ("401 Unauthorized", false),
        ("404 Not Found", false),
        ("429 Too Many Requests", false),
        ("503 Service Unavailable", false),
    ] {
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 5\r\n\r\nwhy\n!");
        let (refused, heard) = post(&answer, "Authorization: Bearer x\n\n", MODE_SECRET).await;
        assert!(heard.starts_with("POST /in?x=1 HTTP/1.1\r\n"), "{heard}");
        assert!(heard.contains("authorization: Bearer x\r\n"), "{heard}");
        let (found, error) = match refused.unwrap_err() {
            DeliveryError::RejectedRecords(error) => (true, error),
            DeliveryError::Temporary(error) => (false, error),
        };
        assert_eq!(found, finds_fault, "{status}");
        let said = describe_with_causes(&error);
        assert!(
            said.contains(status) && said.contains(r#""why\n!""#),
            "{said}"
        );
        assert!(!said.contains("x=1"), "{said}");
    }
}

#[test]
fn a_pause_is_a_number_of_seconds_or_ends_at_a_date() {
    let now: Timestamp = "2027-01-31T23:59:00Z".parse().unwrap();
    for (said, seconds) in [
        ("120", Some(120)),
        ("Mon, 01 Feb 2027 00:00:30 GMT", Some(90)),
        ("Sun, 31 Jan 2027 00:00:00 GMT", Some(0)),
        ("soon", None),
        ("Mon, 01 Smarch 2027 00:00:30 GMT", None),
        ("-1", None),
    ] {
        let value = said.parse().unwrap();
        let headers = HeaderMap::from_iter([(header::RETRY_AFTER, value)]);
        let found = retry_after(&headers, now).map(|pause| pause.as_secs());
        assert_eq!(found, seconds, "{said}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_web_page_is_no_yes() {
    for (kind, body, is_yes) in [
        ("text/html; charset=utf-8", "\n<!DOCTYPE html><form>", false),
        ("text/html", "<HTML><body>Log in", false),
        // Typical responses of small webhooks, whose framework labels all text as HTML.
        ("text/html", "OK", true),
        ("text/html", "", true),
        ("text/plain", "<!doctype html>", true),
        ("application/json", "{}", true),
    ] {
        let length = body.len();
        let answer = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let (answered, _) = post(&answer, "", MODE_SECRET).await;
        match answered {
            Ok(answer) => assert!(is_yes && answer.body() == body, "{kind} {body}"),
            Err(DeliveryError::Temporary(error)) => {
                let said = describe_with_causes(&error);
                assert!(!is_yes && said.contains("web page"), "{said}");
            }
            Err(DeliveryError::RejectedRecords(error)) => panic!("{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_others_may_read_or_that_is_no_header_is_refused() {
    let credential = "/run/credentials/mintmark-server.service/headers";
    let disk = MemoryHost::new(Timestamp::from_unix_secs(1), 1).disk;
    for (path, is_refused) in [(credential, false), ("/headers", true)] {
        let path = Path::new(path);
        disk.create_dir_all(path.parent().unwrap(), MODE_DIRECTORY)
            .unwrap();
        disk.write_atomic(path, b"A: b", MODE_PUBLIC).unwrap();
        assert_eq!(load_secret(&disk, path).is_err(), is_refused);
    }
    for (headers, mode, said) in [
        ("Authorization: x", MODE_PUBLIC, "must be 0600"),
        ("A: b\nBearer x", MODE_SECRET, "line 2"),
        ("Host: other", MODE_SECRET, "line 1"),
    ] {
        let (refused, _) = post("", headers, mode).await;
        let Err(DeliveryError::Temporary(error)) = refused else {
            panic!("{headers} was sent");
        };
        assert!(
            describe_with_causes(&error).contains(said),
            "{}",
            describe_with_causes(&error)
        );
    }
}
