//! The size and schedule of the fleet, and the rates that follow from them.

use std::path::Path;
use std::time::Duration;

use mintmark_identity::validity::{DEFAULT_JWT_SVID_TTL, DEFAULT_X509_SVID_TTL};

use crate::fleet::scenario::renewal::RENEWAL_FRACTION;
use crate::fleet::settings::Settings;
use crate::fleet::spire_schedule;
use crate::spire;

pub const PODS_PER_NODE: usize = 20;
pub const JWT_PODS_PER_NODE: usize = 2;
/// Mintmark's agent serves a JWT-SVID from its cache for this long.
pub const JWT_PERIOD: Duration = Duration::from_secs(DEFAULT_JWT_SVID_TTL.as_secs() / 2);
/// SPIRE's server closes connections at this age, so a shorter ramp would make agents reconnect in waves.
const SPIRE_RAMP: Duration = Duration::from_secs(180);
/// Its emulated agents start in their steady state, apart from their first SVIDs.
const SPIRE_WARM_UP: Duration = Duration::from_secs(60);
/// Two slow cores can start 1,000 nodes in this time. A node that falls behind gets a later TTL and renews too late.
const RAMP: Duration = Duration::from_secs(300);
/// By then, the last agent has checked its first SVID in the audit log, late pods renew at their full rate, and each token
/// has been fetched twice, after which its agent renews it ahead of time.
const WARM_UP: Duration = Duration::from_secs(305);
/// Each step updates all connected agents. With fewer, the renewals' jitter would not fill the gaps between the steps.
const TTL_STEPS: u32 = 33;
/// Mintmark's agent divides a renewal period into this many slots, and sends one request for the SVIDs in a slot.
const RENEWAL_SLOTS: u32 = 22;
/// A Mintmark node's renewal requests per period if its pods live for a day. A replacement pod renews separately about
/// three times before it joins the node's batch.
pub const BATCHES_PER_PERIOD: f64 = 2.1;
/// The multiples of this number are evenly spread modulo 1, in any range of factors.
const GOLDEN_RATIO: f64 = 0.618_033_988_749_895;

#[derive(Debug, Clone, Copy)]
pub struct Mix {
    pub is_spire: bool,
    pub nodes: usize,
    /// Nodes whose agent is measured, and whose pods are processes.
    pub measured_nodes: usize,
    pub ramp: Duration,
    pub warm_up: Duration,
    pub pod_lifetime: Duration,
    /// Mean times between renewals.
    pub x509_period: Duration,
    pub jwt_period: Duration,
}

impl Mix {
    pub fn new(binary: &Path, settings: &Settings) -> Self {
        let is_spire = spire::is_spire(binary);
        let (x509_period, jwt_period, ramp, warm_up) = if is_spire {
            let (x509, jwt) = (spire_schedule::X509, spire_schedule::JWT);
            (x509.mean_period, jwt.mean_period, SPIRE_RAMP, SPIRE_WARM_UP)
        } else {
            let period = DEFAULT_X509_SVID_TTL.mul_f64(RENEWAL_FRACTION);
            (period, JWT_PERIOD, RAMP, WARM_UP)
        };
        let ramp = settings.ramp_seconds.map_or(ramp, Duration::from_secs);
        let chosen_warm_up = settings.warm_up_seconds.map(Duration::from_secs);
        Self {
            is_spire,
            nodes: settings.agents[0],
            measured_nodes: settings.measured_agents.min(settings.agents[0]),
            ramp,
            warm_up: chosen_warm_up.unwrap_or(warm_up),
            pod_lifetime: Duration::from_secs(settings.pod_lifetime_seconds),
            x509_period,
            jwt_period,
        }
    }

    /// Measured nodes are spread over the ramp, so that they have their share of renewals in the windows.
    pub fn is_measured(&self, node: usize) -> bool {
        (node * self.measured_nodes) % self.nodes < self.measured_nodes
    }

    pub fn node_start(&self, node: usize) -> Duration {
        self.ramp.mul_f64(node as f64 / self.nodes as f64)
    }

    /// The default X.509-SVID TTL from each point in the ramp. The last one is the product's default.
    ///
    /// Earlier nodes get shorter first SVIDs, so that first renewals are spread evenly over the period that follows the
    /// ramp. Otherwise, the ramp itself would have to last a whole period.
    pub fn ttl_steps(&self) -> impl Iterator<Item = (Duration, Duration)> {
        let steps = (0..=TTL_STEPS).filter(|_| !self.is_spire);
        steps.map(|step| {
            let start = self.ramp * step / TTL_STEPS;
            let rest_of_ramp = self.ramp * (TTL_STEPS - step) / TTL_STEPS;
            let ttl = DEFAULT_X509_SVID_TTL * step / TTL_STEPS;
            (start, ttl + rest_of_ramp.div_f64(RENEWAL_FRACTION))
        })
    }

    /// When a pod starts, if that is later than its node.
    ///
    /// The run is too short to accumulate recently replaced pods. Four late pods on every three nodes take their place,
    /// which gives [`BATCHES_PER_PERIOD`]. SPIRE's emulated agents already renew their SVIDs at independent times.
    pub fn late_start(&self, pod: usize) -> Option<Duration> {
        let node = pod / PODS_PER_NODE;
        let late_pods = if node.is_multiple_of(3) { 2 } else { 1 };
        let slots = (PODS_PER_NODE - pod % PODS_PER_NODE) as u32;
        (!self.is_spire && slots <= late_pods)
            .then(|| self.node_start(node) + self.ramp * slots / RENEWAL_SLOTS)
    }

    /// When a pod is first replaced, counted from the start of the ramp.
    pub fn first_replacement(&self, pod: usize) -> Duration {
        let phase = (pod as f64 * GOLDEN_RATIO).fract();
        let mut due = self.pod_lifetime.mul_f64(phase);
        let node_start = self.node_start(pod / PODS_PER_NODE);
        while due <= self.late_start(pod).unwrap_or(node_start) {
            due += self.pod_lifetime;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_nodes_renewals_and_pod_replacements_are_evenly_spread() {
        let period = Duration::from_secs(1_584);
        let mix = Mix {
            is_spire: false,
            nodes: 1_000,
            measured_nodes: 3,
            ramp: Duration::from_secs(110),
            warm_up: WARM_UP,
            pod_lifetime: Duration::from_secs(86_400),
            x509_period: period,
            jwt_period: JWT_PERIOD,
        };
        let measured = Vec::from_iter((0..1_000).filter(|node| mix.is_measured(*node)));
        assert_eq!(measured, [0, 334, 667]);
        let late = Vec::from_iter((0..20_000).filter_map(|pod| mix.late_start(pod)));
        assert_eq!(late.len(), 1_334);
        assert_eq!(late[..2], [10, 5].map(Duration::from_secs));
        assert!(late.iter().all(|start| start.as_secs() < 120));
        let last_step = mix.ttl_steps().last();
        assert_eq!(last_step, Some((mix.ramp, DEFAULT_X509_SVID_TTL)));
        for (step, (start, ttl)) in mix.ttl_steps().enumerate() {
            let renewal = start + ttl.mul_f64(RENEWAL_FRACTION);
            assert_eq!(renewal.as_secs_f64().round() as usize, 110 + 48 * step);
        }
        for window in 15..20 {
            let pods =
                (0..20_000).filter(|pod| mix.first_replacement(*pod).as_secs() / 120 == window);
            assert!((25..=31).contains(&pods.count()), "window {window}");
        }
    }
}
