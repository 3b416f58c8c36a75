//! How much one caller may ask for.
//!
//! Always: limits are checked before any cryptography.
//!
//! Not here: counting (`mintmark_runtime::rate`), limits of connections and messages (the listeners').

use mintmark_runtime::rate::Rate;

/// Most SVIDs in one request; SPIRE's agents send no more.
pub const SVID_BATCH_MAX: usize = 500;
/// Attestations, joins and resumes from one address. SPIRE allows one a second; a rack that boots
/// behind one address needs more at once.
pub const ATTEST_RATE: Rate = Rate {
    burst: 100,
    per_second: 10,
};
/// Certificates for one agent: far above what a node's workloads need at once, far below what a server can do. What it
/// may have for ever follows from its entries ([`sustained_rate`]).
pub const X509_PER_AGENT_RATE: Rate = Rate {
    burst: 10_000,
    per_second: 2_000,
};
/// Tokens for one agent, of whichever entries.
pub const JWT_PER_AGENT_RATE: Rate = X509_PER_AGENT_RATE;
/// What an agent may have signed in each second for ever, besides what its entries add.
pub const SUSTAINED_CERTIFICATE_RATE: u32 = 10;
/// The same of tokens: as many as one entry may have.
pub const SUSTAINED_TOKEN_RATE: u32 = JWT_PER_ENTRY_RATE.per_second;
/// The shortest certificates live for a second, and are renewed before half of it is over.
const SUSTAINED_RATE_PER_ENTRY: u32 = 3;
/// Reports of one agent.
pub const REPORTS_PER_AGENT_RATE: Rate = Rate {
    burst: 50,
    per_second: 10,
};
/// Tokens for one entry on one agent. Each is a leaf in a log that is never cut, and an agent asks for a new one
/// only when it holds none for these verifiers. Above what an agent allows one user, so that users who share an
/// entry do not keep each other out.
pub const JWT_PER_ENTRY_RATE: Rate = Rate {
    burst: 2_000,
    per_second: 50,
};

/// How many leaves an agent with this many entries may cause per second in the long run; `base_rate` if it has none.
/// Each stays in a log that is never cut.
#[must_use]
pub fn sustained_rate(entry_count: usize, base_rate: u32) -> u32 {
    let entry_count = u32::try_from(entry_count).unwrap_or(u32::MAX);
    let lasting = entry_count
        .saturating_mul(SUSTAINED_RATE_PER_ENTRY)
        .saturating_add(base_rate);
    lasting.min(X509_PER_AGENT_RATE.per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_agent_may_have_for_ever_follows_from_its_entries() {
        let rates =
            [0, 1, 100, 100_000].map(|entries| sustained_rate(entries, SUSTAINED_CERTIFICATE_RATE));
        assert_eq!(rates, [10, 13, 310, 2_000]);
    }
}
