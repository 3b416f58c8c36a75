//! Envoy shows a service the secret that the servers keep for it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::envoy::{Envoy, secret};
use chaos_tests::real_processes::wait;

use super::PATIENCE;

/// A listener that passes requests on with a secret in a header.
fn injecting_listener(service: SocketAddr, name: &str) -> String {
    format!(
        r#"  - name: service
    type: STATIC
    connect_timeout: 1s
    load_assignment:
      cluster_name: service
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {ip}, port_value: {port}}}}}}}}}]}}]
  listeners:
  - name: plain
    address: {{socket_address: {{address: 127.0.0.1, port_value: 0}}}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: plain
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes: [{{match: {{prefix: "/"}}, route: {{cluster: service}}}}]
          http_filters:
          - name: envoy.filters.http.credential_injector
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.credential_injector.v3.CredentialInjector
              credential:
                name: envoy.http.injected_credentials.generic
                typed_config:
                  "@type": type.googleapis.com/envoy.extensions.http.injected_credentials.generic.v3.Generic
                  credential: {credential}
          - name: envoy.filters.http.router
            typed_config: {{"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
"#,
        ip = service.ip(),
        port = service.port(),
        credential = secret(name),
    )
}

/// A service that answers with the credentials it was shown.
fn start_service() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let shown = head
                .iter()
                .find_map(|line| line.strip_prefix("authorization: "));
            let body = shown.unwrap_or("nothing");
            let length = body.len();
            let answer = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            // Whoever hung up needs no answer.
            let _ = stream.write_all(answer.as_bytes());
        }
    });
    address
}

/// The status and the body of an answer.
fn get(address: &str) -> Option<(String, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let request = b"GET / HTTP/1.1\r\nHost: service\r\nConnection: close\r\n\r\n";
    stream.write_all(request).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?;
    Some((status.to_owned(), body.to_owned()))
}

#[test]
fn envoy_shows_a_service_the_secret_of_the_moment() {
    let dev = DevCluster::start(&[]);
    let files = tempfile::tempdir().unwrap();
    let store = |verb: &str, value: &str| {
        let file = files.path().join("value");
        std::fs::write(&file, value).unwrap();
        dev.json(&["secret", verb, "api-key", "--file", file.to_str().unwrap()]);
    };
    store("put", "Bearer first");
    let listener = injecting_listener(start_service(), "secret:api-key");
    let mut envoy = Envoy::start(&dev.endpoints().workload_socket, &listener);
    let address = wait::wait_until("envoy listens", PATIENCE, || envoy.listener());
    let wait_for = |status: &str, body: &str| {
        let wanted = Some((status.to_owned(), body.to_owned()));
        wait::wait_until(body, PATIENCE, || (get(&address) == wanted).then_some(()));
    };
    wait_for("401", "Failed to inject credential.");
    let id = dev.endpoints().workload_spiffe_id;
    dev.json(&["secret", "allow", "api-key", &id]);
    wait_for("200", "Bearer first");
    store("rotate", "Bearer second");
    wait_for("200", "Bearer second");
    dev.json(&["agent", "ban", "node/dev"]);
    wait::wait_until("the secret is withdrawn", PATIENCE, || {
        get(&address).filter(|(_, shown)| shown.starts_with("withdrawn-"))
    });
}
