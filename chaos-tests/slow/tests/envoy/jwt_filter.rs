//! Envoy's JWT filter caches the key set as the server allows, and accepts every token throughout a rotation.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::envoy::Envoy;
use chaos_tests::real_processes::{binary, free_address, wait};
use mintmark_identity::clock::{Clock as _, SystemClock};
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;
use serde_json::Value;

use super::PATIENCE;

const ISSUER: &str = "https://id.example.org";

fn verifying_listener(keys: SocketAddr, cache_seconds: &str) -> String {
    format!(
        r#"  - name: keys
    type: STATIC
    connect_timeout: 5s
    load_assignment:
      cluster_name: keys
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
              routes: [{{match: {{prefix: "/"}}, direct_response: {{status: 200}}}}]
          http_filters:
          - name: envoy.filters.http.jwt_authn
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication
              providers:
                mintmark:
                  issuer: {ISSUER}
                  audiences: [reports]
                  remote_jwks:
                    http_uri: {{uri: "http://{keys}/keys", cluster: keys, timeout: 5s}}
                    cache_duration: {cache_seconds}s
              rules: [{{match: {{prefix: "/"}}, requires: {{provider_name: mintmark}}}}]
          - name: envoy.filters.http.router
            typed_config: {{"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
"#,
        ip = keys.ip(),
        port = keys.port(),
    )
}

/// Returns the whole response.
fn get(address: &str, path: &str, token: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    let headers = format!("Host: a\r\nAuthorization: Bearer {token}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}

fn run(cluster: &DaemonCluster, line: &str) -> Value {
    cluster.run_json_until_success(None, &Vec::from_iter(line.split(' ')))
}

/// Its keys are valid for 200 s, which shortens the cache period to 20 s.
fn start_issuer(keys: SocketAddr) -> DaemonCluster {
    let ttls = ["--ca-ttl", "200s", "--x509-svid-ttl", "30s"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &ttls);
    let server = cluster.endpoints().servers.first().unwrap().name.clone();
    cluster.edit_config(&server, |text| {
        format!("{text}\n[openid]\nlisten = \"{keys}\"\n")
    });
    cluster.start(&server);
    cluster.start("agent");
    let settings = format!("cluster settings --jwt-issuer {ISSUER} --jwt-svid-ttl 30s");
    run(&cluster, &settings);
    cluster
}

#[test]
fn envoy_accepts_every_token_during_a_rotation_and_none_of_a_tainted_key() {
    // The download must not use up the first key's lifetime.
    Envoy::install();
    let keys = free_address::free_address();
    let cluster = start_issuer(keys);
    let max_age = wait::wait_until("the key set is served", PATIENCE, || {
        let response = get(&keys.to_string(), "/keys", "none")?;
        Some(
            response
                .split_once("max-age=")?
                .1
                .lines()
                .next()?
                .to_owned(),
        )
    });
    let listener = verifying_listener(keys, &max_age);
    let mut envoy = Envoy::start(&cluster.endpoints().workload_socket, &listener);
    let address = wait::wait_until("Envoy listens", PATIENCE, || envoy.listener());
    let id = cluster.endpoints().workload_spiffe_id.clone();
    let mint = || {
        let minted = run(
            &cluster,
            &format!("jwt mint --spiffe-id {id} --audience reports"),
        );
        minted["token"].as_str().unwrap().to_owned()
    };
    let parse = |token: &str| UnverifiedJwtSvid::parse(token).unwrap();
    let mut tokens = Vec::new();
    let mut present_all = || {
        tokens.push(mint());
        for token in &tokens {
            let response = get(&address, "/", token).unwrap();
            let has_expired = parse(token).expires_at <= SystemClock.now();
            assert!(
                response.starts_with("HTTP/1.1 200") || has_expired,
                "{response}"
            );
        }
        tokens.retain(|token| SystemClock.now() < parse(token).expires_at);
    };
    let first_key = parse(&mint()).kid;
    present_all();
    run(&cluster, "authority rotate");
    wait::wait_until("the rotation ends", Duration::from_secs(120), || {
        present_all();
        (run(&cluster, "authority rotate --status")["state"] == "finished").then_some(())
    });

    let token = mint();
    let second_key = parse(&token).kid;
    assert_ne!(first_key, second_key);
    run(&cluster, &format!("authority taint {second_key}"));
    wait::wait_until("Envoy drops the tainted key", PATIENCE, || {
        get(&address, "/", &token).filter(|response| response.contains("Jwks doesn't have key"))
    });
}
