//! A real Envoy takes its certificate and its validation context from our SDS, serves mTLS with them,
//! and shows a new certificate after a rotation without touching its listener. It takes a secret too, for a header.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::envoy::{Envoy, GREETING, mtls_listener};
use chaos_tests::real_processes::wait;

mod credentials;
mod istio;
mod jwt_filter;
mod pilot_agent;
mod withdrawals;

const PATIENCE: Duration = Duration::from_secs(60);

/// Connects with the workload's own SVID; returns the serial of the proxy's certificate and the body.
fn call(address: &str, files: &Path) -> Option<(String, String)> {
    let names = ["bundle.0.pem", "svid.0.pem", "svid.0.key"];
    call_with(address, names.map(|name| files.join(name)))
}

fn call_with(address: &str, files: [PathBuf; 3]) -> Option<(String, String)> {
    let script = "import socket,ssl,sys\n\
        host,port=sys.argv[1].rsplit(':',1)\n\
        c=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT); c.check_hostname=False\n\
        c.load_verify_locations(sys.argv[2])\n\
        if sys.argv[3]: c.load_cert_chain(sys.argv[3],sys.argv[4])\n\
        s=c.wrap_socket(socket.create_connection((host,int(port)),5))\n\
        s.sendall(b'GET / HTTP/1.1\\r\\nHost: x\\r\\nConnection: close\\r\\n\\r\\n')\n\
        data=b''\n\
        while True:\n\
        \x20 part=s.recv(4096)\n\
        \x20 if not part: break\n\
        \x20 data+=part\n\
        print(s.getpeercert()['serialNumber']); print(data.decode().split('\\r\\n\\r\\n',1)[1])\n";
    let output = Command::new("python3")
        .args(["-c", script, address])
        .args(files)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (serial, body) = text.split_once('\n')?;
    Some((serial.to_owned(), body.trim().to_owned()))
}

fn write_svid(dev: &DevCluster, directory: &Path) -> PathBuf {
    let output = dev.run(&["x509", "fetch", "--write", directory.to_str().unwrap()]);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    directory.to_owned()
}

fn envoy_serves_and_rotates(pq: &str) {
    let dev = DevCluster::start(&["--pq", pq, "--x509-ttl", "30s"]);
    let endpoints = dev.endpoints();
    let own = format!("spiffe://{}", endpoints.trust_domain);
    let listener = mtls_listener(&own, &endpoints.workload_spiffe_id);
    let mut envoy = Envoy::start(&endpoints.workload_socket, &listener);
    let files = tempfile::tempdir().unwrap();

    let address = wait::wait_until("envoy opens its listener", PATIENCE, || envoy.listener());
    let (first, body) = wait::wait_until("envoy serves mTLS", PATIENCE, || {
        call(&address, &write_svid(&dev, files.path()))
    });
    assert_eq!(body, GREETING, "{}", envoy.log());

    let second = wait::wait_until("envoy shows another certificate", PATIENCE, || {
        let (serial, body) = call(&address, &write_svid(&dev, files.path()))?;
        assert_eq!(body, GREETING);
        (serial != first).then_some(serial)
    });
    assert_ne!(first, second);
    assert_eq!(
        envoy.listener().as_deref(),
        Some(address.as_str()),
        "the listener stayed"
    );
    assert_eq!(envoy.stat("listener_manager.listener_added"), 1);
    assert_eq!(envoy.stat("listener_manager.listener_modified"), 0);
    assert_eq!(envoy.stat("listener_manager.total_listeners_draining"), 0);

    refuses_others_of_the_trust_domain(&dev, &address);
    assert_requires_client_certificate(&address);
}

fn refuses_others_of_the_trust_domain(dev: &DevCluster, address: &str) {
    let (other, _) = dev.register("other", &[]);
    let files = tempfile::tempdir().unwrap();
    let export = dev.command(&["export", "--once", "--spiffe-id", &other, "--dir"]);
    let output = { export }.arg(files.path()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let names = ["bundle.pem", "svid.pem", "svid.key"];
    assert_eq!(
        call_with(address, names.map(|name| files.path().join(name))),
        None
    );
}

/// In TLS 1.3 the client has finished before the server looks for its certificate: only an answer to a
/// request, or the alert instead of one, tells.
fn assert_requires_client_certificate(address: &str) {
    let mut client = Command::new("timeout")
        .args(["10", "openssl", "s_client", "-connect", address, "-ign_eof"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: nobody\r\nConnection: close\r\n\r\n";
    // The server may have hung up already.
    let _ = client.stdin.as_mut().unwrap().write_all(request);
    let refused = client.wait_with_output().unwrap();
    let answer = String::from_utf8_lossy(&refused.stdout);
    assert!(
        !answer.contains(GREETING),
        "a client without an SVID was let in"
    );
}

#[test]
fn envoy_serves_mtls_from_sds_and_shows_a_new_serial_after_a_rotation() {
    envoy_serves_and_rotates("off");
}

#[test]
fn envoy_serves_mtls_from_sds_and_rotates_with_hybrid_certificates() {
    envoy_serves_and_rotates("hybrid");
}
