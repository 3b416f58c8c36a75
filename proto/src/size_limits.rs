//! The size limits of all messages that carry a bundle, derived from [`BUNDLE_BYTES_MAX`].
//!
//! Limits that are set for other reasons are checked against these at compile time.

use mintmark_identity::svid::x509::structure::CERTIFICATE_BYTES_MAX;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The largest bundle document, and the largest encoded list of a bundle's authorities. An authority with an ML-DSA
/// root adds up to 19 kB to the document. `apply()` enforces this limit, so changing it needs a new format.
pub const BUNDLE_BYTES_MAX: usize = 512 * KIB;
/// The size up to which operators can enlarge the cluster's bundle. The rest is reserved for scheduled rotations and
/// the replacement of compromised authorities, which are never refused.
pub const BUNDLE_GROWTH_BYTES_MAX: usize = BUNDLE_BYTES_MAX - 4 * CERTIFICATE_BYTES_MAX;
/// The total size of all federated bundles, which agents and workloads receive in one message. Enforced by `apply()`.
pub const FEDERATED_BUNDLES_BYTES_MAX: usize = 8 * MIB;

/// The largest signed statement: the bundle, its authorities, and room for a certificate, two signatures and nonces.
pub const STATEMENT_BYTES_MAX: usize = 2 * BUNDLE_BYTES_MAX + 2 * CERTIFICATE_BYTES_MAX;
/// The largest request that presents credentials: a token or a certificate chain, a CSR and a signature.
pub const CREDENTIAL_REQUEST_BYTES_MAX: usize = 8 * CERTIFICATE_BYTES_MAX;
/// The largest request that also presents a statement.
pub const STATEMENT_REQUEST_BYTES_MAX: usize = CREDENTIAL_REQUEST_BYTES_MAX + STATEMENT_BYTES_MAX;
/// The methods that accept such a request from a caller without a certificate.
pub const STATEMENT_METHODS: &[&str] = &[
    "/mintmark.agent.v1.Agent/GetStatement",
    "/mintmark.agent.v1.Agent/Resume",
];

/// The largest message that gRPC clients, including SPIRE's agent and go-spiffe, accept by default.
pub const GRPC_DEFAULT_BYTES_MAX: usize = 4 * MIB;
/// The largest request from an authenticated caller. It fits a full batch of ML-DSA CSRs.
pub const REQUEST_BYTES_MAX: usize = 4 * MIB;
/// The largest response of a server's unary methods and of the Workload API: all federated bundles, and as much again
/// for the cluster's own bundle and SVIDs. Longer lists are paginated.
pub const RESPONSE_BYTES_MAX: usize = 2 * FEDERATED_BUNDLES_BYTES_MAX;
/// The largest message that an agent accepts: an initial update with all bundles, and 100,000 entries of up to 2.5 kB.
pub const AGENT_UPDATE_BYTES_MAX: usize = RESPONSE_BYTES_MAX + 240 * MIB;

const _: () = assert!(STATEMENT_REQUEST_BYTES_MAX <= REQUEST_BYTES_MAX);
const _: () = assert!(STATEMENT_BYTES_MAX <= GRPC_DEFAULT_BYTES_MAX);
const _: () = assert!(BUNDLE_BYTES_MAX <= mintmark_identity::bundle::document::DOCUMENT_BYTES_MAX);
