//! Three real servers with default settings and a round trip of 300 ms between them.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::{binary, wait};

const ONE_WAY: Duration = Duration::from_millis(150);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// Starts a proxy that delays both directions, and returns its address.
fn start_proxy(target: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            if let Ok(far) = TcpStream::connect(&target) {
                relay(near.try_clone().unwrap(), far.try_clone().unwrap());
                relay(far, near);
            }
        }
    });
    address
}

fn relay(mut from: TcpStream, mut to: TcpStream) {
    let _ = to.set_nodelay(true);
    let (sender, in_transit) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now() + ONE_WAY, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (arrival, bytes) in in_transit {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn mint(cluster: &DaemonCluster, server: &str) -> Option<serde_json::Value> {
    let id = format!("spiffe://{}/web", cluster.endpoints().trust_domain);
    let arguments = ["jwt", "mint", "--spiffe-id", &id, "--audience", "test"];
    cluster.run_json_on(Some(server), &arguments)
}

#[test]
fn distant_servers_issue_rotate_and_replace_their_leader() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "3"]);
    let mut proxies = Vec::new();
    for server in cluster.endpoints().servers.clone() {
        let proxy = start_proxy(server.peer.clone());
        let setting = format!("[listen]\nadvertise_peer = \"{proxy}\"\n");
        cluster.edit_config(&server.name, |text| text.replace("[listen]\n", &setting));
        cluster.start(&server.name);
        proxies.push(proxy.to_string());
    }
    wait::wait_until("the servers use the proxies", WAIT_MAX, || {
        let status = cluster.run_json(&["cluster", "status"])?.to_string();
        proxies
            .iter()
            .all(|proxy| status.contains(proxy))
            .then_some(())
    });
    // Only connections that are opened from now on are certain to go through the proxies.
    for server in SERVERS {
        cluster.stop(server);
    }
    for server in SERVERS {
        cluster.start(server);
    }
    for server in SERVERS {
        wait::wait_until("each server issues", WAIT_MAX, || mint(&cluster, server));
    }
    let leader = cluster.wait_for_leader(&SERVERS);
    let rotated = cluster.run_json(&["authority", "rotate", "--kind", "jwt"]);
    assert!(rotated.is_some(), "{}", cluster.log_of(&leader));
    for server in SERVERS {
        wait::wait_until("the new key signs", WAIT_MAX, || mint(&cluster, server));
    }
    assert_eq!(cluster.wait_for_leader(&SERVERS), leader);

    cluster.kill(&leader);
    for server in SERVERS.into_iter().filter(|server| *server != leader) {
        wait::wait_until("the others issue", WAIT_MAX, || mint(&cluster, server));
    }
}
