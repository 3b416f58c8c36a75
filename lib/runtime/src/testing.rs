//! Test support: an in-process host that needs no privileges, and conformance suites for the disk and network
//! abstractions.
//!
//! [`MemoryHost`] has a [`MemoryNetwork`] and a [`disk::SimDisk`], which can lose power, fail and corrupt data.
//! [`FakeIdentityProvider`] replaces an external service. Network faults come from the simulator.
//!
//! The fakes behave like the real machine in everything that the suites check. This module is built only with the
//! `testing` feature.

mod captured_log;
pub mod disk;
mod disk_suite;
mod exhaustive;
mod memory_host;
mod memory_network;
mod network_suite;
mod openid;
mod socket_network;

pub use self::captured_log::CapturedLog;
pub use self::disk_suite::disk_conformance;
pub use self::exhaustive::sample_or_exhaustive;
pub use self::memory_host::{ElapsedClock, MemoryHost};
pub use self::memory_network::{MemoryNetwork, MemoryProcess};
pub use self::network_suite::network_conformance;
pub use self::openid::{CLIENT_ID, FakeIdentityProvider, ProviderBehaviour, Rules};
pub use self::socket_network::SocketNetwork;
pub use crate::tls::test_ca::TestCa;
