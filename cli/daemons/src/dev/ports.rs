//! Allocates distinct free ports on loopback.

use std::collections::BTreeMap;

use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::entropy::draw_u64;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::{Address, Listener};

use super::relocation::replace_addresses;
use crate::dev_cluster::layout::{DevClusterSpec, DevDirectory};

/// Start of the port range, which is below the ephemeral range. Outgoing connections therefore cannot take a port
/// before its server binds it, or while the cluster is down.
const FIRST_PORT: u16 = 10_000;
const PORT_RANGE_LEN: u16 = 22_768;
/// Number of ports to try before falling back to any free port.
const TRIES: usize = 100;

/// Picks `count` free addresses on 127.0.0.1. Each address stays bound until all have been picked, which guarantees
/// that they are distinct.
pub async fn pick_free_ports(host: &Host, count: usize) -> Result<Vec<String>, Failure> {
    let mut held: Vec<Box<dyn Listener>> = Vec::with_capacity(count);
    for _ in 0..count {
        held.push(listen(host).await.map_err(|e| {
            let what = "cannot find free ports on 127.0.0.1";
            Failure::new(code::NO_FREE_PORT, what).with_cause(&e)
        })?);
    }
    Ok(held
        .iter()
        .map(|listener| listener.local_address())
        .collect())
}

/// Assigns new ports to servers whose ports are in use, and prints the changes.
pub async fn replace_busy_ports(
    layout: &DevDirectory,
    plan: &mut DevClusterSpec,
    host: &Host,
) -> Result<(), Failure> {
    let mut changes = BTreeMap::new();
    for server in &mut plan.servers {
        let http = [&mut server.http, &mut server.bundle_endpoint];
        for address in [&mut server.api, &mut server.peer].into_iter().chain(http) {
            if is_free(address, host).await {
                continue;
            }
            let new = pick_free_ports(host, 1).await?.pop().unwrap_or_default();
            print_note(&format!(
                "{address} is already in use, so {} moves to {new}",
                server.name
            ));
            changes.insert(std::mem::replace(address, new.clone()), new);
        }
    }
    if !changes.is_empty() {
        replace_addresses(layout, &*host.disk, &changes)?;
        layout.write_spec(&*host.disk, plan)?;
    }
    Ok(())
}

async fn is_free(address: &str, host: &Host) -> bool {
    let Ok(address) = Address::parse(address) else {
        return true;
    };
    let taken = host.network.listen(&address).await;
    !taken.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

async fn listen(host: &Host) -> std::io::Result<Box<dyn Listener>> {
    let at = |port| Address::new("127.0.0.1", port).map_err(std::io::Error::other);
    for _ in 0..TRIES {
        let drawn = draw_u64(&*host.entropy) % u64::from(PORT_RANGE_LEN);
        let port = FIRST_PORT.saturating_add(u16::try_from(drawn).unwrap_or(0));
        if let Ok(listener) = host.network.listen(&at(port)?).await {
            return Ok(listener);
        }
    }
    host.network.listen(&at(0)?).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[tokio::test]
    async fn no_outgoing_connection_can_take_a_port() {
        let picked = pick_free_ports(&Host::os(), 20).await.unwrap();
        let ports = picked
            .iter()
            .map(|text| Address::parse(text).unwrap().port());
        let ports: std::collections::BTreeSet<u16> = ports.collect();
        assert_eq!(ports.len(), 20);
        assert!(
            ports
                .iter()
                .all(|port| (FIRST_PORT..FIRST_PORT + PORT_RANGE_LEN).contains(port))
        );
    }
}
