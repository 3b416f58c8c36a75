//! Addresses for daemons that are started later, or again.
//!
//! No other process is assigned one of them meanwhile, regardless of how many tests run.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};

/// Returns a free port on a loopback address that is unique to the caller.
///
/// # Panics
/// When there is none.
pub fn free_address() -> SocketAddr {
    let [address] = free_ports();
    address
}

fn free_ports<const N: usize>() -> [SocketAddr; N] {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let address = Ipv4Addr::new(127, 0, 1, NEXT.fetch_add(1, Ordering::Relaxed));
    let held = [(); N]
        .map(|()| TcpListener::bind((address, 0)).expect("a loopback address has free ports"));
    held.map(|listener| listener.local_addr().expect("a listener has an address"))
}

/// Two free ports of such an address, as a server needs them.
///
/// # Panics
/// When there are none.
pub fn free_address_pair() -> [SocketAddr; 2] {
    free_ports()
}

/// Takes the addresses that the daemons of a directory are configured for, while none of them runs.
///
/// # Panics
/// If an address is already in use.
pub fn occupy_configured_addresses(directory: &Path) -> Vec<TcpListener> {
    let configs = std::fs::read_dir(directory.join("config")).expect("there is a configuration");
    let mut addresses: Vec<SocketAddr> = configs
        .map(|config| config.and_then(|config| std::fs::read_to_string(config.path())))
        .flat_map(|text| {
            let text = text.expect("a configuration can be read");
            let words = text.split(['"', '\'']);
            words
                .filter_map(|word| word.parse().ok())
                .collect::<Vec<_>>()
        })
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    let held = addresses.into_iter().map(TcpListener::bind);
    held.collect::<Result<_, _>>()
        .expect("nobody has these addresses")
}
