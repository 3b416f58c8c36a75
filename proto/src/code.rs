//! The stable error code type, and the server's codes (MM-1001 to MM-1999).
//!
//! Codes are never reused. A test checks that each is documented in `docs/errors.md`.

use std::fmt;

/// A stable error code, displayed as `MM-1203`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Code(u16);

impl Code {
    /// Creates the code with this number. Used by [`codes`](crate::codes).
    #[must_use]
    pub const fn new(number: u16) -> Self {
        Self(number)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MM-{:04}", self.0)
    }
}

/// Defines error codes as constants, plus an `ALL` slice that lists them in order.
#[macro_export]
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal;)*) => {
        $($(#[$doc])* pub const $name: $crate::code::Code = $crate::code::Code::new($number);)*
        /// All codes, in order.
        pub const ALL: &[$crate::code::Code] = &[$($name),*];
    };
}

codes! {
    /// The configuration is invalid.
    CONFIG_INVALID = 1001;
    /// A directory cannot be created or written.
    DIRECTORY = 1002;
    /// Another server uses the data directory.
    DATA_DIR_LOCKED = 1003;
    /// The data directory belongs to another cluster or trust domain.
    DATA_DIR_FOREIGN = 1004;
    /// The server cannot listen on an address or socket.
    CANNOT_LISTEN = 1005;
    /// This server's vault was sealed with a different key-encryption key.
    WRONG_KEK = 1006;
    /// The vault or a key file is damaged, exposed or missing its KEK.
    VAULT_UNUSABLE = 1007;
    /// The replicated store cannot be opened.
    STORE = 1008;
    /// The cluster could not be created.
    INIT_FAILED = 1009;
    /// The cluster could not be joined.
    JOIN_FAILED = 1010;
    /// A critical task failed.
    TASK_FAILED = 1011;
    /// The replicated state differs from another member's.
    DIVERGED = 1012;
    /// The replicated store can no longer be read or written.
    STORE_FAILED = 1013;
    /// An operator removed this server from the cluster.
    REMOVED = 1014;
    /// The server has no data, but its cluster already exists.
    ALREADY_FOUNDED = 1015;
    /// The method requires authentication, but the caller has no identity.
    UNAUTHENTICATED = 1101;
    /// The caller is not authorized.
    DENIED = 1102;
    /// The agent is banned.
    AGENT_BANNED = 1103;
    /// The agent's SVID expired.
    AGENT_EXPIRED = 1104;
    /// The agent is not attested.
    AGENT_NOT_ATTESTED = 1105;
    /// A newer SVID of this agent is in use.
    AGENT_NOT_ACTIVE = 1106;
    /// The caller exceeded a rate limit.
    RATE_LIMITED = 1107;
    /// The agent renews by attesting again.
    AGENT_MUST_REATTEST = 1108;
    /// The caller must authenticate with ML-DSA.
    CLASSICAL_CALLER = 1109;
    /// A field of the request is missing or malformed.
    INVALID_ARGUMENT = 1201;
    /// The request is too large.
    TOO_LARGE = 1202;
    /// The resource does not exist.
    NOT_FOUND = 1203;
    /// The resource already exists.
    ALREADY_EXISTS = 1204;
    /// The method is not supported.
    NOT_OFFERED = 1205;
    /// The resource was modified concurrently.
    CONFLICT = 1206;
    /// The certificate signing request is not acceptable.
    CSR_REFUSED = 1207;
    /// Another key consumed the join token.
    TOKEN_USED = 1208;
    /// The join token does not exist or expired.
    TOKEN_UNKNOWN = 1209;
    /// The nonce is unknown, used or expired.
    NONCE_REFUSED = 1210;
    /// The agent cannot resume: its proof or key is invalid, or it was offline too long.
    RESUME_REFUSED = 1211;
    /// The agent is not authorized for this entry.
    NOT_AUTHORIZED = 1212;
    /// A cluster limit has been reached.
    LIMIT = 1213;
    /// The authority is already retired, revoked or tainted.
    AUTHORITY_STATE = 1214;
    /// An authority has to be tainted before it is revoked.
    AUTHORITY_NOT_TAINTED = 1215;
    /// An authority cannot be revoked while it is the active one.
    AUTHORITY_IN_USE = 1216;
    /// Another authority replacement is in progress.
    REPLACEMENT_RUNS = 1217;
    /// No authority replacement is in progress.
    NO_REPLACEMENT = 1218;
    /// The request needs a newer format, but the cluster's upgrade is not finished.
    FORMAT = 1219;
    /// The node's attestation evidence was rejected.
    EVIDENCE_REFUSED = 1220;
    /// There is no leader.
    NO_LEADER = 1301;
    /// The request timed out, and its outcome is unknown.
    OUTCOME_UNKNOWN = 1302;
    /// The server is sealed.
    SEALED = 1303;
    /// The server has lost contact with the quorum, so it does not sign.
    STALE = 1304;
    /// No authority is active.
    NO_AUTHORITY = 1305;
    /// The subject was denied, or the authority tainted, while the request was in progress.
    DENIED_MEANWHILE = 1306;
    /// The request took too long between acceptance and signature.
    TOO_LATE = 1307;
    /// The signed SVID did not pass the server's own verification.
    SELF_CHECK = 1308;
    /// The server is behind the position that the caller has seen.
    BEHIND = 1309;
    /// The server is shutting down.
    SHUTTING_DOWN = 1310;
    /// The server is overloaded.
    OVERLOADED = 1311;
    /// The server is not ready yet.
    NOT_READY = 1312;
    /// The request violates a rule of the replicated state.
    REFUSED = 1313;
    /// The clock skew between this server and the voters is too large.
    CLOCK_SKEW = 1314;
    /// Cluster time is ahead of the servers' clocks.
    CLUSTER_TIME_AHEAD = 1315;
    /// Quorum is unavailable, and the change must not be deferred.
    NO_QUORUM = 1320;
    /// Too few of the remaining servers are reachable.
    QUORUM_AT_RISK = 1321;
    /// The caller's role cannot be confirmed without a quorum.
    ROLE_UNCONFIRMED = 1322;
    /// Nothing is issued until an operator confirms a restore.
    HELD = 1325;
    /// The backup failed.
    BACKUP = 1326;
    /// The verifier of the node's attestation evidence is unavailable.
    EVIDENCE_UNCONFIRMED = 1327;
    /// The audit log has lacked a witness quorum for too long.
    UNWITNESSED = 1330;
    /// None of the caller's roles permits the action.
    OUT_OF_ROLE = 1340;
    /// The operator is suspended.
    SUSPENDED = 1341;
    /// The operator has to sign in again.
    SIGNED_OUT = 1342;
    /// No role can be granted yet.
    NOT_GOVERNED = 1343;
    /// The change would leave no admin who can grant roles.
    LAST_ADMIN = 1344;
    /// The method is available only on a server's admin socket.
    LOCAL_ONLY = 1350;
    /// The identity provider's assertion about an operator was rejected.
    SIGN_IN_REFUSED = 1351;
    /// The identity provider is unavailable.
    PROVIDER_SILENT = 1352;
    /// The cluster has no identity provider.
    NO_PROVIDER = 1353;
    /// The API key is invalid.
    KEY_REFUSED = 1354;
    /// The caller's SVID is not from an authority that this cluster trusts.
    FOREIGN_AUTHORITY = 1355;
    /// The entry was modified after the revision that the caller based its change on.
    ENTRY_CHANGED = 1360;
    /// A node joined with another node's name.
    NAMESAKE = 1361;
    /// The action requires another person's approval.
    APPROVAL_NEEDED = 1370;
    /// Approving requires a sign-in within the last few minutes.
    SIGN_IN_TOO_OLD = 1371;
    /// A request for a critical action ended without being executed.
    REQUEST_ENDED = 1372;
    /// Approvals require an authenticator.
    AUTHENTICATOR_NEEDED = 1373;
    /// The site's policy denies the action.
    POLICY_DENIED = 1374;
    /// The site's policy has an error.
    POLICY_FAILED = 1375;
    /// A third-party token was rejected.
    TOKEN_REFUSED = 1380;
    /// A third-party token has already been exchanged.
    TOKEN_SPENT = 1381;
    /// An entry for an issuer's tokens is not bound to an owner.
    UNBOUND_ENTRY = 1382;
    /// A token issuer's keys cannot be fetched.
    ISSUER_SILENT = 1383;
    /// The bundle of another trust domain could not be fetched or was rejected.
    BUNDLE_NOT_REFRESHED = 1390;
    /// The server has no bundle endpoint.
    NO_BUNDLE_ENDPOINT = 1391;
    /// A bug in the server.
    INTERNAL = 1399;
    /// The position is outside the audit log.
    AUDIT_RANGE = 1401;
    /// No checkpoint has been signed yet.
    NO_CHECKPOINT = 1402;
    /// Leaves are not on this server yet.
    LEAVES_MISSING = 1403;
    /// The audit events were dropped.
    AUDIT_DROPPED = 1404;
    /// The audit events cannot be read from the archive.
    AUDIT_ARCHIVE = 1405;
    /// Replayable evidence was presented for an instance that has already joined.
    EVIDENCE_USED = 1410;
    /// The TPM is not enrolled.
    TPM_NOT_ENROLLED = 1411;
    /// The upstream CA did not sign.
    UPSTREAM_FAILED = 1490;
    /// An offline CA has to sign the next authority.
    IMPORT_NEEDED = 1491;
    /// The imported certificate chain cannot be used.
    IMPORT_REJECTED = 1492;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::indexing_slicing, reason = "tests")]

    use super::*;

    const DOCUMENT: &str = include_str!("../../docs/errors.md");

    #[test]
    fn every_code_is_documented_and_nothing_else_is() {
        let documented: Vec<&str> = DOCUMENT
            .lines()
            .filter_map(|line| line.strip_prefix("| MM-1").map(|_| &line[2..9]))
            // The key services define their own codes.
            .filter(|code| !code.starts_with("MM-146"))
            .collect();
        let defined: Vec<String> = ALL.iter().map(Code::to_string).collect();
        assert_eq!(documented, defined);
    }

    #[test]
    fn codes_ascend_so_none_is_reused() {
        assert!(ALL.windows(2).all(|pair| pair[0] < pair[1]));
    }
}
