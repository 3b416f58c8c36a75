//! Local processes that connect to Unix sockets.

pub mod peer;

pub use self::peer::{ProcessLiveness, UnixPeer};
