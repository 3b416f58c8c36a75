//! nginx and Envoy as workloads. Each has a second, plaintext listener, which calls the address in the header `x-target`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use chaos_tests::counterparts::Counterpart;
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::envoy::{Envoy, GREETING, mtls_listener, secret};
use chaos_tests::real_processes::free_address::free_address_pair;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::wait::wait_until;

use super::peer::{Peer, Process};
use super::{DNS_NAME, PATIENCE, WORKLOAD};

fn call_through(proxy: SocketAddr, target: SocketAddr) -> String {
    let request =
        format!("GET / HTTP/1.1\r\nHost: peer\r\nx-target: {target}\r\nConnection: close\r\n\r\n");
    let mut response = String::new();
    let end = TcpStream::connect(proxy).and_then(|mut stream| {
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response)
    });
    format!("{response} {end:?}")
}

/// Starts nginx with default TLS settings, and `mintmark export` for its files.
pub fn nginx(socket: &str) -> Peer {
    let (directory, [inbound, outbound]) = (tempfile::tempdir().unwrap(), free_address_pair());
    let file = |name| directory.path().join(name);
    // Debian lacks the default group, `nobody`. Unless it runs as root, nginx ignores `user`.
    let config = format!(
        "user root; daemon off; pid pid; events {{}}
        http {{
            access_log off;
            server {{
                listen {inbound} ssl;
                ssl_certificate tls/svid.pem;
                ssl_certificate_key tls/svid.key;
                ssl_client_certificate tls/bundle.pem;
                ssl_verify_client on;
                location / {{ return 200 '{GREETING}'; }}
            }}
            server {{
                listen {outbound};
                proxy_ssl_certificate tls/svid.pem;
                proxy_ssl_certificate_key tls/svid.key;
                proxy_ssl_trusted_certificate tls/bundle.pem;
                proxy_ssl_verify on;
                proxy_ssl_name {DNS_NAME};
                proxy_ssl_session_reuse off;
                proxy_http_version 1.1;
                location / {{ proxy_pass https://$http_x_target; }}
            }}
        }}"
    );
    std::fs::write(file("nginx.conf"), config).unwrap();
    for compiled_in in ["var/tmp/nginx", "var/log/nginx"] {
        std::fs::create_dir_all(file(compiled_in)).unwrap();
    }
    let mut nginx = Command::new(Counterpart::PostQuantumNginx.program());
    nginx
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(directory.path());
    let mut export = Command::new(mintmark_binary());
    let reload = format!(
        "[ ! -s {0} ] || kill -HUP $(cat {0})",
        file("pid").display()
    );
    export.args(["export", "--socket", socket, "--on-renew", &reload]);
    export.arg("--dir").arg(file("tls"));
    let export = Process(export.stdout(Stdio::null()).spawn().unwrap());
    wait_until("the files are exported", PATIENCE, || {
        let files = ["tls/svid.pem", "tls/svid.key", "tls/bundle.pem"];
        files
            .map(file)
            .iter()
            .all(|path| path.exists())
            .then_some(())
    });
    let running = (export, Process(nginx.spawn().unwrap()), directory);
    Peer::new("nginx", inbound, move |target| {
        let _running = &running;
        call_through(outbound, target)
    })
}

/// Starts Envoy with the guide's `tls_params`. They also allow ECDSA, so only the bundle can exclude it.
pub fn envoy(socket: &str) -> Peer {
    let [inbound, outbound] = free_address_pair();
    let yaml = |at: SocketAddr| format!("address: {}, port_value: {}", at.ip(), at.port());
    let lines = indented_lines("docs/guides/post-quantum.md", "Check your clients");
    let settings: Vec<&str> = lines
        .iter()
        .filter_map(|line| line.strip_prefix("  "))
        .collect();
    let parameters = format!("tls_params: {{{}}}", settings.join(", "));
    let server = mtls_listener("ROOTCA", WORKLOAD)
        .replace("address: 127.0.0.1, port_value: 0", &yaml(inbound))
        .replace(
            "common_tls_context:",
            &format!("common_tls_context:\n            {parameters}"),
        );
    let config = format!(
        r#"  - name: target
    type: ORIGINAL_DST
    lb_policy: CLUSTER_PROVIDED
    original_dst_lb_config: {{use_http_header: true, http_header_name: x-target}}
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        common_http_protocol_options: {{max_requests_per_connection: 1}}
        explicit_http_config: {{http_protocol_options: {{}}}}
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        max_session_keys: 0
        common_tls_context:
          {parameters}
          tls_certificate_sds_secret_configs: [{certificate}]
          validation_context_sds_secret_config: {roots}
{server}  - name: outbound
    address: {{socket_address: {{{address}}}}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: outbound
          route_config:
            virtual_hosts: [{{name: all, domains: ["*"], routes: [{{match: {{prefix: "/"}}, route: {{cluster: target}}}}]}}]
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
"#,
        certificate = secret("default"),
        roots = secret("ROOTCA"),
        address = yaml(outbound),
    );
    let mut envoy = Envoy::start(socket, &config);
    wait_until("Envoy listens", PATIENCE, || envoy.listener());
    Peer::new("Envoy", inbound, move |target| {
        let log = envoy.log();
        assert!(!log.contains("rejected:"), "{log}");
        call_through(outbound, target)
    })
}
