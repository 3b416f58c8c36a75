//! The formats of the replicated state, and what each one adds.
//!
//! New commands, fields and rules take effect only when the format is upgraded (`format_upgrade`), so servers running
//! different releases make the same decisions during an upgrade.

use mintmark_proto::mintmark::state::v1::{Authority, Server};

/// The format of the first release.
pub const FORMAT_FIRST: u32 = 1;

/// The newest format that this build supports. `docs/upgrading.md` describes what each format adds.
pub const FORMAT_NEWEST: u32 = 10;

/// First format in which an expired parent or alias no longer authorizes anything.
pub const FORMAT_PARENT_EXPIRY: u32 = 2;

/// First format in which entries use the join token's hash to refer to an agent that has not joined yet.
pub const FORMAT_PENDING_AGENTS: u32 = 2;

/// First format in which a cluster can start a new epoch after a restore.
pub const FORMAT_EPOCHS: u32 = 3;
/// First format in which operators can replace authorities in a single job, and in which the data key is rotated when a
/// server leaves.
pub const FORMAT_AUTHORITY_REPLACEMENT: u32 = 3;
/// First format in which the cluster erases the content of old audit leaves.
pub const FORMAT_AUDIT_ERASURE: u32 = 4;
/// First format that supports operator sign-in and role grants, and that reserves `/mintmark` for operators.
pub const FORMAT_GRANTS: u32 = 4;

/// The first format in which witnesses cosign the audit log.
pub const FORMAT_WITNESSES: u32 = 4;

/// The format of release 0.3. It adds approvals, secrets, token exchange, federation, pod SVIDs and more. Revocations
/// remain in effect even if old SVIDs, stale files or restored backups reappear.
pub const FORMAT_RELEASE_0_3: u32 = 5;

/// First format in which a join token can admit a non-voting server.
pub const FORMAT_NON_VOTERS: u32 = 6;
/// First format in which servers store audit leaves in compressed blocks.
pub const FORMAT_COMPACT_AUDIT_LOG: u32 = 6;

/// First format in which `apply()` enforces the privilege model: limited principals, approvals that are counted at the
/// time of use, and revocable join tokens.
pub const FORMAT_GUARDS: u32 = 7;
/// First format in which cloud VMs and machines with an enrolled TPM can join.
pub const FORMAT_TOKENLESS_JOINS: u32 = 7;
/// First format that supports connected Kubernetes clusters, which are confined to their assignments.
pub const FORMAT_KUBERNETES_CLUSTERS: u32 = 7;
/// First format in which mesh proxies can request pod SVIDs, and in which a new root is delayed until the proxies have
/// renewed.
pub const FORMAT_MESH_PROXIES: u32 = 7;
/// First format in which entries can select GitLab's `ref_path` and `job_*` claims, and GitHub's enterprise claims.
pub const FORMAT_CI_CLAIMS: u32 = 7;
/// The first format that supports authenticators with RSA keys.
pub const FORMAT_RSA_AUTHENTICATORS: u32 = 7;
/// First format in which a denial can record its requester and the affected entry.
pub const FORMAT_DETAILED_DENIALS: u32 = 7;
/// The first format in which an offline CA can sign an authority.
pub const FORMAT_OFFLINE_CA: u32 = 7;
/// First format in which key services can seal the vault. Earlier releases cannot open such a vault.
pub const FORMAT_KEK_MIGRATION: u32 = 7;
/// The first format in which an incident's notification duties remain open, and can still be completed, after the
/// incident is closed.
pub const FORMAT_DUTIES_AFTER_CLOSING: u32 = 7;

/// First format in which a rotation stores its deadline, can skip parties without tainting the active authority, and
/// lists all skipped parties in the audit log.
pub const FORMAT_ROTATION_DEADLINES: u32 = 8;
/// First format in which the audit log can be archived, and in which servers can release old events.
pub const FORMAT_AUDIT_ARCHIVE: u32 = 8;
/// First format with ML-DSA roots, key types for entries, and renewable peer keys.
pub const FORMAT_POST_QUANTUM: u32 = 8;
/// Entries record the owner of the files that manage them.
pub const FORMAT_ENTRY_OWNERS: u32 = 8;
/// First format in which a KEK migration can be cancelled.
pub const FORMAT_KEK_CANCELLATION: u32 = 8;
/// First format in which a ban covers all agents of a machine, and a connected cluster has a limited number of nodes.
pub const FORMAT_MACHINE_BANS: u32 = 8;
/// First format in which approvals and the site policy cover nodes that can attest later, and the lifting of bans.
pub const FORMAT_FUTURE_NODES: u32 = 8;

/// First format in which federations and approval requests accept a bundle as large as the cluster's own can be.
pub const FORMAT_LARGE_BUNDLES: u32 = 9;
/// First format in which servers can refuse classical agents and operators.
pub const FORMAT_POST_QUANTUM_CALLERS: u32 = 9;
/// First format in which `--pq full` works with any upstream CA.
pub const FORMAT_POST_QUANTUM_UPSTREAMS: u32 = 9;
/// First format in which a new epoch can set cluster time back.
pub const FORMAT_TIME_RESET: u32 = 9;
/// First format in which a server may keep the end of its Raft log in a journal, which older releases do not read.
pub const FORMAT_LOG_JOURNAL: u32 = 9;
/// First format in which a federation stores the pin of the partner's trust-domain key.
pub const FORMAT_PARTNER_PINS: u32 = 9;
/// First format that records the archive's search index, every restore, and an audit event for each accepted loss.
pub const FORMAT_ARCHIVE_INDEX: u32 = 9;
/// Archived audit events can expire, and the settings can name the archive's writer.
pub const FORMAT_ARCHIVE_RETENTION: u32 = 9;
/// First format in which a new epoch can reapply any number of bans and evictions.
pub const FORMAT_LARGE_RESTORES: u32 = 9;
/// First format in which the records of departed nodes expire.
pub const FORMAT_AGENT_EXPIRY: u32 = 9;
/// First format in which an agent that re-attests with its SVID keeps its bundle acknowledgement.
pub const FORMAT_KEPT_ACKNOWLEDGEMENTS: u32 = 9;
/// First format in which entries can have fixed JWT claims and an X.509 subject.
pub const FORMAT_ENTRY_CLAIMS: u32 = 9;
/// Agents and bans follow a Kubernetes node that registers again under its name.
pub const FORMAT_REJOINED_NODES: u32 = 9;
/// First format in which the audit event of every server token differs from that of a node's token.
pub const FORMAT_SERVER_TOKEN_EVENTS: u32 = 9;
/// First format in which a replaced trust-domain key signs its own revocation, and in which a compromise voids join
/// tokens, sessions and requests.
pub const FORMAT_KEY_REVOCATIONS: u32 = 9;

/// First format in which an agent that re-attests keeps its SVID until it uses the next one.
pub const FORMAT_ATTESTATION_HANDOVER: u32 = 10;
/// First format that records the progress of renewals after a taint, so that a rotation can wait for busy servers.
pub const FORMAT_RENEWAL_PROGRESS: u32 = 10;

/// Returns the earliest format that supports all the fields set in these authorities.
pub fn authorities_format<'a>(authorities: impl IntoIterator<Item = &'a Authority>) -> u32 {
    let format = |one: &Authority| {
        let taint = (
            one.tainted_sequence,
            one.tainted_at_ms,
            one.taint_spread_seconds,
        );
        if !one.post_quantum_certificate.is_empty() && !one.hybrid {
            FORMAT_POST_QUANTUM_UPSTREAMS
        } else if !one.post_quantum_certificate.is_empty() {
            FORMAT_POST_QUANTUM
        } else if one.proxy_svid_ttl_seconds != 0 {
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

/// Returns the earliest format that supports all the fields set in this server's record.
pub fn server_format(server: Option<&Server>) -> u32 {
    match server {
        Some(server) if server.peer_key_renewal.is_some() => FORMAT_POST_QUANTUM,
        Some(server) if server.kek_migration.is_some_and(|one| one.cancel) => {
            FORMAT_KEK_CANCELLATION
        }
        Some(server) if server.kek_migration.is_some() => FORMAT_GUARDS,
        Some(server) if server.non_voter => FORMAT_NON_VOTERS,
        Some(server) if server.compromised => FORMAT_AUTHORITY_REPLACEMENT,
        _ => FORMAT_FIRST,
    }
}
