//! The test kit: a machine that lives in one process and needs no permissions, and the suites that every
//! implementation of a seam must pass.
//!
//! Responsible for [`MemoryHost`] with its [`MemoryNetwork`] and its disk, [`disk::SimDisk`], which can lose power,
//! fail and rot; [`FakeKubernetesApi`] and [`FakeIdentityProvider`] for those that ask one. Always holds: a fake behaves like the machine wherever the
//! suite looks; nothing of this is in a build without the feature `testing`. Not here: faults of the network, which the
//! simulator brings.

mod captured_log;
pub mod disk;
mod disk_suite;
mod kubernetes;
mod memory_host;
mod memory_network;
mod network_suite;
mod openid;
mod socket_network;

pub use self::captured_log::CapturedLog;
pub use self::disk_suite::disk_conformance;
pub use self::kubernetes::{FakeKubernetesApi, FakeKubernetesObjects};
pub use self::memory_host::{ElapsedClock, MemoryHost};
pub use self::memory_network::{MemoryNetwork, MemoryProcess};
pub use self::network_suite::network_conformance;
pub use self::openid::{CLIENT_ID, FakeIdentityProvider, ProviderBehaviour, Rules};
pub use self::socket_network::SocketNetwork;
