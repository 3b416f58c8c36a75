//! Distance between servers and slow disks: ordinary operating conditions, not faults.
//!
//! They hold from the start of a run until healing begins, so servers join and faults strike under them.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

/// Separates these draws from the plan's, which therefore stay the same for every seed.
const STREAM: u64 = 0x6469_7374_616e_6365;

/// The servers' environment in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowConditions {
    /// Least one-way delay between two servers. Jitter adds up to as much again, in place of retransmissions: the
    /// simulated TCP does not recover from a lost segment.
    pub one_way: Duration,
    /// Longest wait for a piece of disk work on a server.
    pub disk_stall_max: Duration,
}

impl SlowConditions {
    /// One seed in four has them.
    pub fn from_seed(seed: u64) -> Option<Self> {
        let mut draws = SmallRng::seed_from_u64(seed ^ STREAM);
        draws.gen_ratio(1, 4).then(|| Self {
            one_way: Duration::from_millis(draws.gen_range(20..=150)),
            disk_stall_max: Duration::from_millis(draws.gen_range(0..=500)),
        })
    }
}
