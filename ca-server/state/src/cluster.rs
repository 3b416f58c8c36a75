//! Cluster-level state: settings, servers, sealed keys and epochs.

mod compromise;
pub(crate) mod data_key;
pub(crate) mod epoch;
mod kek_migration;
pub(crate) mod servers;
pub(crate) mod settings;
mod time_reset;
pub(crate) mod trust_domain_key_change;
pub(crate) mod vault;
