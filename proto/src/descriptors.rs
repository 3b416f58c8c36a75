//! File descriptor sets for gRPC reflection.
//!
//! Each set includes its imports, and is generated from the same sources as the code.

/// The SPIFFE Workload API.
pub const WORKLOAD_API: &[u8] = include_bytes!("gen/descriptors/workload_api.bin");
/// The SPIFFE Broker API.
pub const BROKER_API: &[u8] = include_bytes!("gen/descriptors/broker_api.bin");
/// SPIRE's server API.
pub const SPIRE_SERVER_API: &[u8] = include_bytes!("gen/descriptors/spire_server_api.bin");
/// Envoy's Secret Discovery Service, with the error details of `google.rpc`.
pub const ENVOY_SDS: &[u8] = include_bytes!("gen/descriptors/envoy_sds.bin");
/// Mintmark's own protocols.
pub const MINTMARK: &[u8] = include_bytes!("gen/descriptors/mintmark.bin");

/// All descriptor sets.
pub const ALL: [&[u8]; 5] = [
    WORKLOAD_API,
    BROKER_API,
    SPIRE_SERVER_API,
    ENVOY_SDS,
    MINTMARK,
];
