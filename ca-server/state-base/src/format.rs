//! The formats of the replicated state, and what each one adds.
//!
//! A new command, field or rule takes effect with the command that raises the format (`format_upgrade`), so servers of
//! two releases make the same decisions during an upgrade.

use mintmark_proto::mintmark::state::v1::{Authority, Server};

/// The format of the first release.
pub const FORMAT_FIRST: u32 = 1;

/// The newest format that this build understands. `docs/upgrading.md` says what each one adds.
pub const FORMAT_NEWEST: u32 = 7;

/// From this format on a parent or alias that has expired authorises nothing.
pub const FORMAT_PARENT_EXPIRY: u32 = 2;

/// From this format on entries name an agent that has yet to join by the hash of its token.
pub const FORMAT_PENDING_AGENTS: u32 = 2;

/// From this format on a cluster can go on in a new epoch, after a restore.
pub const FORMAT_EPOCHS: u32 = 3;
/// From this format on operators have authorities replaced as one job, and the data key is replaced when a server
/// has left.
pub const FORMAT_AUTHORITY_REPLACEMENT: u32 = 3;
/// From this format on the cluster erases what old audit leaves say.
pub const FORMAT_AUDIT_ERASURE: u32 = 4;
/// From this format on operators sign in and have roles by grants, and `/mintmark` is set aside for them.
pub const FORMAT_GRANTS: u32 = 4;

/// From this format on witnesses cosign the audit log.
pub const FORMAT_WITNESSES: u32 = 4;

/// The format of release 0.3. It adds approvals, secrets, token exchange, federation and SVIDs for pods, among others, and
/// keeps revocations in force when old SVIDs, stale files or restored backups return.
pub const FORMAT_RELEASE_0_3: u32 = 5;

/// From this format on a join token can admit a server that never votes.
pub const FORMAT_NON_VOTERS: u32 = 6;
/// From this format on servers store audit leaves in compressed blocks.
pub const FORMAT_COMPACT_AUDIT_LOG: u32 = 6;

/// From this format on `apply()` enforces the privilege model: limited principals, approvals that are counted when they are used,
/// and join tokens that can be revoked.
pub const FORMAT_GUARDS: u32 = 7;
/// From this format on cloud VMs and machines with an enrolled TPM can join.
pub const FORMAT_TOKENLESS_JOINS: u32 = 7;
/// From this format on Kubernetes clusters can be connected, and are confined to their assignments.
pub const FORMAT_KUBERNETES_CLUSTERS: u32 = 7;
/// From this format on mesh proxies can request the SVIDs of pods, and a new root waits until they have renewed.
pub const FORMAT_MESH_PROXIES: u32 = 7;
/// From this format on entries can select GitLab's `ref_path` and `job_*` claims, and GitHub's enterprise claims.
pub const FORMAT_CI_CLAIMS: u32 = 7;
/// From this format on authenticators can have RSA keys.
pub const FORMAT_RSA_AUTHENTICATORS: u32 = 7;

/// Returns the first format that has every field set in these authorities.
pub fn authorities_format<'a>(authorities: impl IntoIterator<Item = &'a Authority>) -> u32 {
    let format = |one: &Authority| {
        let taint = (
            one.tainted_sequence,
            one.tainted_at_ms,
            one.taint_spread_seconds,
        );
        if one.proxy_svid_ttl_seconds != 0 {
            FORMAT_MESH_PROXIES
        } else if !one.imported_from.is_empty() || one.offline {
            FORMAT_GUARDS
        } else if one.foreign || one.last_pod_svid_not_after_ms != 0 {
            FORMAT_RELEASE_0_3
        } else if !one.upstream_chain.is_empty() || taint != (0, 0, 0) {
            FORMAT_EPOCHS
        } else {
            FORMAT_FIRST
        }
    };
    authorities
        .into_iter()
        .map(format)
        .max()
        .unwrap_or(FORMAT_FIRST)
}

/// Returns the first format that has every field set in this server's record.
pub fn server_format(server: Option<&Server>) -> u32 {
    match server {
        Some(server) if server.kek_migration.is_some() => FORMAT_GUARDS,
        Some(server) if server.non_voter => FORMAT_NON_VOTERS,
        Some(server) if server.compromised => FORMAT_AUTHORITY_REPLACEMENT,
        _ => FORMAT_FIRST,
    }
}
