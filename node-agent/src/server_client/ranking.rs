//! Ranks servers by round-trip time, and distributes agents evenly across servers with similar latency.
//!
//! Ties are broken by rendezvous hashing with a per-agent seed. When a server is added, it therefore takes over its
//! share of the agents, and all other agents stay where they are.

use std::{collections::BTreeMap, time::Duration};

use mintmark_runtime::network::Address;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

/// Round-trip times are considered equal if they differ by at most 25% plus this margin.
pub(super) const NEAR_MARGIN: Duration = Duration::from_millis(5);
/// Measurements older than this are repeated the next time the update stream opens.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct ServerRanking {
    seed: u64,
    /// The last successful measurement of each server, and when it was taken.
    round_trips: BTreeMap<Address, (Duration, Instant)>,
}

impl ServerRanking {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            seed,
            round_trips: BTreeMap::new(),
        }
    }

    pub(super) fn record(&mut self, server: &Address, round_trip: Duration) {
        let measurement = (round_trip, Instant::now());
        self.round_trips.insert(server.clone(), measurement);
    }

    pub(super) fn forget_all_but(&mut self, servers: &[Address]) {
        self.round_trips.retain(|one, _| servers.contains(one));
    }

    pub(super) fn round_trip(&self, server: &Address) -> Option<Duration> {
        self.round_trips.get(server).map(|(took, _)| *took)
    }

    pub(super) fn needs_measurement(&self, server: &Address) -> bool {
        let measurement = self.round_trips.get(server);
        measurement.is_none_or(|(_, at)| at.elapsed() > MEASUREMENT_AGE_MAX)
    }

    /// Returns this agent's preference order for equally close servers. Advertised addresses come first, because any
    /// other address is an alias or load balancer that would give a server a double share.
    pub(super) fn by_affinity(&self, servers: &[Address], advertised: &[Address]) -> Vec<Address> {
        let mut servers = servers.to_vec();
        servers.sort_by_cached_key(|server| {
            let hash: [u8; 32] = Sha256::digest(format!("{} {server}", self.seed)).into();
            (!advertised.contains(server), hash)
        });
        servers
    }

    /// Sorts `by_affinity` into groups of servers with similar latency, with the closest group first and unmeasured
    /// servers last. The `current` server gets twice the tolerance, so that noise does not cause a switch.
    pub(super) fn by_distance(&self, by_affinity: &[Address], current: &Address) -> Vec<Address> {
        let (mut ranked, mut rest) = (Vec::new(), by_affinity.to_vec());
        while let Some(nearest) = rest.iter().filter_map(|one| self.round_trip(one)).min() {
            let is_near = |server: &mut Address| {
                let factor = if *server == *current { 2 } else { 1 };
                let limit = nearest + (nearest / 4 + NEAR_MARGIN) * factor;
                self.round_trip(server).is_some_and(|took| took <= limit)
            };
            ranked.extend(rest.extract_if(.., is_near));
        }
        ranked.append(&mut rest);
        ranked
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn addresses(names: &str) -> Vec<Address> {
        let address = |name: char| Address::new(&name.to_string(), 1).unwrap();
        names.chars().map(address).collect()
    }

    /// The first choice of an agent that is connected to the first of `names`.
    fn choice(seed: u64, names: &str, advertised: &str, millis: &[u64]) -> String {
        let (mut ranking, servers) = (ServerRanking::new(seed), addresses(names));
        for (server, millis) in servers.iter().zip(millis) {
            ranking.record(server, Duration::from_millis(*millis));
        }
        let by_affinity = ranking.by_affinity(&servers, &addresses(advertised));
        let ranked = ranking.by_distance(&by_affinity, &servers[0]);
        ranked[0].host().to_owned()
    }

    #[test]
    fn agents_spread_over_near_servers_and_an_added_one_takes_only_its_share() {
        let mut agents: BTreeMap<String, u32> = BTreeMap::new();
        for seed in 0..3_000 {
            // `x` is the configured alias of a server, and `f` is far away.
            let before = choice(seed, "xfab", "fab", &[1, 80, 1, 3]);
            let after = choice(seed, "xfabc", "fabc", &[1, 80, 1, 3, 2]);
            assert!(after == before || after == "c", "{before} to {after}");
            *agents.entry(after).or_default() += 1;
        }
        assert!(agents.keys().eq(["a", "b", "c"]), "{agents:?}");
        let is_even = agents.values().all(|count| (900..1_100).contains(count));
        assert!(is_even, "{agents:?}");
    }

    #[test]
    fn a_borderline_server_neither_attracts_an_agent_nor_loses_one() {
        let seed = (0..).find(|seed| choice(*seed, "ab", "ab", &[1, 1]) == "a");
        let seed = seed.unwrap();
        assert_eq!(choice(seed, "ba", "ab", &[100, 140]), "b");
        assert_eq!(choice(seed, "ab", "ab", &[140, 100]), "a");
        assert_eq!(choice(seed, "ab", "ab", &[170, 100]), "b");
    }
}
