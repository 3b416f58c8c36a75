//! The agent's stable error codes, MM-2001 to MM-2999, one per condition that an operator or script may handle.
//!
//! Codes are never reused. A test checks that each is documented in `docs/errors.md`.

use mintmark_proto::codes;

pub use mintmark_proto::code::Code;

codes! {
    /// The request lacks the metadata `workload.spiffe.io: true`, or `broker.spiffe.io: true` from a broker.
    HEADER_MISSING = 2001;
    /// A mandatory field of the request is empty or malformed.
    REQUEST_MALFORMED = 2002;
    /// No registration entry matches the caller or the requested identity.
    NO_IDENTITY_ISSUED = 2003;
    /// The caller could not be attested.
    CALLER_NOT_ATTESTED = 2004;
    /// The agent has not received an update from a server yet.
    NOT_SYNCED = 2005;
    /// The caller's user has too many open streams.
    TOO_MANY_STREAMS = 2006;
    /// The profile or method is not supported.
    NOT_SUPPORTED = 2007;
    /// The token is not a valid JWT-SVID for this caller.
    TOKEN_INVALID = 2008;
    /// The caller is entitled to an SVID, but it has not been issued yet.
    SVID_NOT_ISSUED = 2009;
    /// The requested secret name is unknown for this caller.
    SECRET_UNKNOWN = 2010;
    /// The trust domain has banned this agent.
    AGENT_BANNED = 2011;
    /// The trust domain has evicted this agent.
    AGENT_EVICTED = 2012;
    /// The agent's own SVID expired and no server accepts its key any more.
    AGENT_NOT_RESUMED = 2013;
    /// The agent is shutting down.
    SHUTTING_DOWN = 2014;
    /// The caller's user exceeded the rate limit for new tokens.
    TOO_MANY_TOKENS = 2015;
    /// The caller is not a broker, or is not authorized for this request.
    BROKER_NOT_ALLOWED = 2016;
    /// The workload that a broker references is not running on this node.
    WORKLOAD_NOT_FOUND = 2017;
    /// A broker exceeded its rate limit.
    TOO_MANY_BROKER_REQUESTS = 2018;
    /// The configuration is invalid.
    CONFIG_INVALID = 2020;
    /// The server refused the join token.
    JOIN_TOKEN_REFUSED = 2021;
    /// There is no trust anchor for verifying servers.
    NO_TRUST_ANCHOR = 2022;
    /// A statement of the trust-domain key did not verify.
    STATEMENT_REFUSED = 2023;
    /// No server is reachable.
    NO_SERVER = 2024;
    /// The agent cannot listen on a socket or address.
    CANNOT_LISTEN = 2025;
    /// The data directory belongs to another agent or trust domain, or is in use.
    DATA_DIR_FOREIGN = 2026;
    /// One of the agent's own files cannot be read or written.
    DISK = 2027;
    /// The sealed cache is damaged and was discarded.
    CACHE_DISCARDED = 2028;
    /// The agent has neither an identity nor any attestation evidence.
    NOTHING_TO_ATTEST_WITH = 2029;
    /// A server returned an invalid response.
    SERVER_MISBEHAVED = 2030;
    /// A server issued an SVID that is not in the audit log.
    SVID_NOT_LOGGED = 2031;
    /// A workload's entries mix ML-DSA with other key types.
    MIXED_KEY_TYPES = 2032;
    /// A Workload API response exceeds the default limit of gRPC clients.
    RESPONSE_TOO_LARGE = 2098;
    /// The node's clock differs from the servers'.
    WRONG_CLOCK = 2099;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn every_code_is_documented_once_and_no_other() {
        let text = include_str!("../../docs/errors.md");
        let documented: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("| MM-2"))
            .map(|rest| rest.split(' ').next().unwrap())
            .collect();
        let ours: Vec<String> = ALL
            .iter()
            .map(|code| code.to_string().trim_start_matches("MM-2").to_owned())
            .collect();
        assert_eq!(documented, ours);
    }

    #[test]
    fn statement_errors_use_the_codes_of_this_list() {
        use mintmark_proto::statement;
        assert_eq!(statement::NO_TRUST_ANCHOR, NO_TRUST_ANCHOR);
        assert_eq!(statement::STATEMENT_REFUSED, STATEMENT_REFUSED);
    }
}
