//! Vault and OpenBao: a client for their common API, and keys in the transit engine.

mod client;
mod connection;
mod response;
mod transit;

pub use self::client::VaultClient;
pub use self::connection::{
    AppRoleConfig, CertLoginConfig, ConnectionConfig, KubernetesLoginConfig, checked_path,
};
pub use self::response::parse_response;
pub use self::transit::{KeyDescription, TransitConfig, TransitKey};

#[cfg(test)]
mod tests;
