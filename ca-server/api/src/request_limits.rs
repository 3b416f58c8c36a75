//! Request rate limits and their defaults. They are checked before any cryptography.

use std::time::Duration;

use mintmark_runtime::rate::Rate;

/// Maximum number of SVIDs per request. SPIRE agents do not exceed this.
pub const SVID_BATCH_MAX: usize = 500;
/// Per-agent rate limit for each kind of SVID. It is well above a node's peak demand and well below a server's
/// capacity. The sustained rate depends on the agent's entries ([`sustained_rate`]).
const PER_AGENT_RATE: Rate = Rate {
    burst: 10_000,
    per_second: 2_000,
};
/// The shortest-lived certificates are valid for one second, and are renewed before the halfway point.
const SUSTAINED_RATE_PER_ENTRY: u32 = 3;

/// A request limit that can be configured in `[limits]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestLimit {
    Attempts,
    Statements,
    X509Svids,
    JwtSvids,
    Queries,
    /// The request was shed because the server is overloaded.
    QueueWait,
}

impl RequestLimit {
    pub const ALL: [Self; 6] = [
        Self::Attempts,
        Self::Statements,
        Self::X509Svids,
        Self::JwtSvids,
        Self::Queries,
        Self::QueueWait,
    ];

    /// The configuration key, which also labels the metric.
    #[must_use]
    pub const fn setting(self) -> &'static str {
        match self {
            Self::Attempts => "limits.attempts_per_second",
            Self::Statements => "limits.statements_per_second",
            Self::X509Svids => "limits.x509_svids_per_second",
            Self::JwtSvids => "limits.jwt_svids_per_second",
            Self::Queries => "limits.queries_per_second",
            Self::QueueWait => "limits.queue_wait",
        }
    }
}

/// The values of the [`RequestLimit`]s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    pub attempts_per_second: u32,
    pub statements_per_second: u32,
    /// The base rate per agent. The effective rate increases with the number of the agent's entries.
    pub x509_svids_per_second: u32,
    /// The rate per entry on each agent. This is also the base rate per agent, which increases with the number of the
    /// agent's entries.
    pub jwt_svids_per_second: u32,
    pub queries_per_second: u32,
    pub queue_wait: Duration,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            attempts_per_second: 10,
            statements_per_second: 100,
            x509_svids_per_second: 10,
            // Higher than the agent's per-user limit, so that users who share an entry do not
            // starve each other.
            jwt_svids_per_second: 50,
            queries_per_second: 10,
            // An agent tries a second server after one second.
            queue_wait: Duration::from_millis(800),
        }
    }
}

const fn with_burst(per_second: u32, seconds: u32) -> Rate {
    Rate {
        burst: per_second.saturating_mul(seconds),
        per_second,
    }
}

impl RequestLimits {
    /// Returns the per-address rate limit for failed attestations and for all joins, sign-ins and token exchanges.
    #[must_use]
    pub const fn attempts(&self) -> Rate {
        with_burst(self.attempts_per_second, 10)
    }

    /// Returns the per-address rate limit for signed statements. The burst is large enough for a whole fleet to enrol
    /// from behind one NAT.
    #[must_use]
    pub const fn statements(&self) -> Rate {
        with_burst(self.statements_per_second, 100)
    }

    /// JWT-SVIDs for one entry on one agent.
    #[must_use]
    pub const fn jwt_svids_per_entry(&self) -> Rate {
        with_burst(self.jwt_svids_per_second, 40)
    }

    /// Reports and expensive queries of one caller.
    #[must_use]
    pub const fn queries(&self) -> Rate {
        with_burst(self.queries_per_second, 5)
    }
}

/// Returns the peak rate for an agent whose configured rate is `base_rate`.
#[must_use]
pub fn per_agent_rate(base_rate: u32) -> Rate {
    Rate {
        burst: PER_AGENT_RATE.burst.max(base_rate),
        per_second: PER_AGENT_RATE.per_second.max(base_rate),
    }
}

/// Returns the sustained number of audit events per second that an agent with this many entries may generate, or
/// `base_rate` if it has no entries.
#[must_use]
pub fn sustained_rate(entry_count: usize, base_rate: u32) -> u32 {
    let entry_count = u32::try_from(entry_count).unwrap_or(u32::MAX);
    let lasting = entry_count
        .saturating_mul(SUSTAINED_RATE_PER_ENTRY)
        .saturating_add(base_rate);
    lasting.min(per_agent_rate(base_rate).per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sustained_rate_of_an_agent_follows_from_its_entries_and_the_setting() {
        let base = RequestLimits::default().x509_svids_per_second;
        let rates = [0, 1, 100, 100_000].map(|entries| sustained_rate(entries, base));
        assert_eq!(rates, [10, 13, 310, 2_000]);
        assert_eq!(sustained_rate(1, 50_000), 50_000);
    }
}
