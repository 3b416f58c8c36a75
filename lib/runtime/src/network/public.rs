//! Prevents server-side request forgery with a [`Network`] that connects only to public addresses.
//!
//! An IPv6 address that embeds an IPv4 address is classified by the embedded address. Names are resolved by
//! [`Network::connect_public`].

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;

use super::{Address, BoxStream, Listener, Network, SocketPermissions};

/// An error for a loopback, private or special-purpose address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address} is a local or private network address")]
pub struct NotPublicError {
    address: Address,
}

impl NotPublicError {
    /// Creates the error for this address.
    #[must_use]
    pub fn new(address: &Address) -> Self {
        Self {
            address: address.clone(),
        }
    }
}

impl From<NotPublicError> for io::Error {
    fn from(error: NotPublicError) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, error)
    }
}

/// Returns true if the address is publicly routable.
#[must_use]
pub fn is_public_address(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => is_public_v6(address),
    }
}

/// Follows the registry of special-purpose addresses (RFC 6890).
fn is_public_v4(address: Ipv4Addr) -> bool {
    let special = match address.octets() {
        [0, ..] => true,
        // Carrier-grade NAT.
        [100, second, ..] => second & 0xc0 == 64,
        [192, 0, 0, _] => true,
        // Benchmarking.
        [198, second, ..] => second & 0xfe == 18,
        // Multicast and reserved.
        [first, ..] => first >= 224,
    };
    !special
        && !address.is_private()
        && !address.is_loopback()
        && !address.is_link_local()
        && !address.is_documentation()
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    let embedded = |high: u16, low: u16| {
        let ([a, b], [c, d]) = (high.to_be_bytes(), low.to_be_bytes());
        is_public_v4(Ipv4Addr::new(a, b, c, d))
    };
    match address.segments() {
        // NAT64 and 6to4.
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => embedded(high, low),
        [0x2001, 0xdb8, ..] => false,
        // Tunnels and other protocol assignments.
        [0x2001, second, ..] if second < 0x200 => false,
        // Global unicast is 2000::/3.
        [first, ..] => first & 0xe000 == 0x2000,
    }
}

/// A network that can only connect to public addresses.
#[derive(Debug, Clone)]
pub(crate) struct PublicNetwork(pub(crate) Arc<dyn Network>);

#[async_trait]
impl Network for PublicNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        self.0.connect_public(address).await
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect_unix(&self, _path: &Path) -> io::Result<BoxStream> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.0.listen_unix(path, mode).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_ones_own_network_are_told_from_public_ones() {
        for public in [
            "1.1.1.1",
            "100.128.0.1",
            "172.32.0.1",
            "198.20.0.1",
            "2606:4700::1111",
            "::ffff:1.1.1.1",
            "64:ff9b::101:101",
        ] {
            assert!(is_public_address(public.parse().unwrap()), "{public}");
        }
        for private in [
            "0.0.0.0",
            "10.1.2.3",
            "100.64.0.1",
            "127.0.0.1",
            "169.254.169.254",
            "172.16.0.1",
            "192.0.0.1",
            "192.0.2.1",
            "192.168.1.1",
            "198.18.0.1",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::ffff:10.1.2.3",
            "::10.1.2.3",
            "64:ff9b::a01:203",
            "2001::1",
            "2001:db8::1",
            "2002:a01:203::1",
            "fd00::1",
            "fe80::1",
            "ff02::1",
        ] {
            assert!(!is_public_address(private.parse().unwrap()), "{private}");
        }
    }
}
