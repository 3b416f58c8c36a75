//! The directory of a development cluster, which `mintmark dev` writes and other commands inspect.

pub(crate) mod cluster_options;
pub mod existing_cluster;
pub mod layout;
