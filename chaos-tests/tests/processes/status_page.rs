//! The status page of a real server: who gets it, what others' texts are on it, and how soon it misses a server.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::time::{Duration, Instant};

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::status_page::{
    HOSTILE_HINTS, fetch_page, register_hostile_entries,
};
use chaos_tests::real_processes::wait;

const PATIENCE: Duration = Duration::from_secs(30);
/// A server whose process ended is missed by the next question, a second later at most.
const GONE_WITHIN: Duration = Duration::from_secs(2);
/// A machine that is busy with other tests may need another try.
const TRIES: usize = 5;

fn page(address: &str) -> String {
    let answer = fetch_page(address, "GET", address).unwrap();
    assert_eq!(answer.code, 200, "{answer:?}");
    answer.body
}

#[test]
fn the_page_is_read_only_and_keeps_texts_of_entries_as_text() {
    let dev = DevCluster::start(&[]);
    let http = dev.endpoints().servers[0].http.clone();
    register_hostile_entries(&dev);
    let body = wait::wait_until("the last entry is shown", PATIENCE, || {
        let body = page(&http);
        body.contains("WWWW").then_some(body)
    });
    for hint in HOSTILE_HINTS {
        assert!(!body.contains(hint), "{hint} stands there as it is");
    }
    assert!(
        body.contains("&lt;/td&gt;&lt;/table&gt;&lt;script&gt;"),
        "{body}"
    );
    assert!(body.contains("[U+202E]gnp.exe[U+2066] [U+200B]"), "{body}");
    assert_eq!(body.matches("<script").count(), 1, "only its own script");
    assert!(!body.contains("<img"), "{body}");
    assert!(body.len() < 64 * 1024, "{} bytes", body.len());
    let parts = [
        "server-1",
        "leader",
        "x509 ",
        "jwt ",
        "x509.issue",
        "/spire/agent/",
    ];
    wait::wait_until("everything is shown", PATIENCE, || {
        let body = page(&http);
        parts.iter().all(|part| body.contains(part)).then_some(())
    });

    let head = fetch_page(&http, "HEAD", &http).unwrap();
    assert_eq!((head.code, head.body.as_str()), (200, ""));
    for header in [
        "content-security-policy: default-src 'none'; style-src 'sha256-",
        "frame-ancestors 'none'",
        "x-content-type-options: nosniff",
        "referrer-policy: no-referrer",
        "cache-control: no-store",
    ] {
        assert!(head.head.contains(header), "{header}: {}", head.head);
    }
    assert!(!head.head.contains("set-cookie"));
    for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
        assert_eq!(
            fetch_page(&http, method, &http).unwrap().code,
            405,
            "{method}"
        );
    }
    for host in ["evil.example", "localhost.evil.example"] {
        let refused = fetch_page(&http, "GET", host).unwrap();
        assert_eq!(refused.code, 421, "{refused:?}");
        assert!(!refused.body.contains("spiffe://"));
    }
}

#[test]
fn a_killed_server_is_gone_within_two_seconds_on_the_page_and_in_the_status() {
    let mut took = Vec::new();
    while took.len() < TRIES && took.last().is_none_or(|last| *last > GONE_WITHIN) {
        took.push(time_until_gone());
    }
    assert!(took.last().unwrap() <= &GONE_WITHIN, "{took:?}");
}

fn time_until_gone() -> Duration {
    let dev = DevCluster::start(&["--servers", "3"]);
    let servers = dev.endpoints().servers;
    let http = &servers[0].http;
    let command = ["cluster", "status", "--server-socket"];
    let command = [&command[..], &[servers[0].admin_socket.to_str().unwrap()]].concat();
    let silent = || {
        let status = dev.json(&command);
        let members = status["members"].as_array().unwrap().clone();
        members.iter().filter(|one| one["silent"] == true).count()
    };
    wait::wait_until("all servers answer", PATIENCE, || {
        (silent() == 0 && !page(http).contains(">unreachable<")).then_some(())
    });
    let killed = Instant::now();
    send_signal(u32::try_from(servers[2].pid).unwrap(), "KILL");
    wait::wait_until("the page says so", PATIENCE, || {
        page(http).contains(">unreachable<").then_some(())
    });
    let took = killed.elapsed();
    assert_eq!(silent(), 1, "the status says the same");
    assert!(page(http).contains("server-3 is unreachable"));
    took
}
