//! Plans the runs that have an audit archive.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::{PlannedFault, PlannedFaultKind, RunParameters};
use crate::sim::archive::ArchiveFault::{self, Altered, Down, DropsWrites, Full, Lost, Slow};
use crate::sim::archive::{ArchiveKind, Victim};

const FAULT_STREAM: u64 = 0x7a4c;
const FAULTS_PER_RUN: u32 = 3;

fn all_faults(delay: Duration, victim: Victim) -> [ArchiveFault; 6] {
    [
        Down,
        Slow(delay),
        Full,
        DropsWrites,
        Lost(victim),
        Altered(victim),
    ]
}

/// Adds a bucket, and omits the features that only cost time here. Twelve consecutive seeds combine each final outage
/// with each kind of bucket.
pub(super) fn extend_shape(shape: &mut RunParameters) {
    let number = shape.seed;
    shape.archive = Some(match number / 6 % 2 {
        0 => ArchiveKind::Bucket,
        _ => ArchiveKind::WriteOnceBucket,
    });
    // Servers can neither wait for nor repair any of these.
    let outages = all_faults(Duration::from_secs(100), Victim::Released);
    shape.archive_outage = Some(outages[number as usize % outages.len()]);
    // With people, the window would need their approval.
    (shape.people, shape.racers) = (0, 0);
    (shape.spares, shape.agents, shape.workloads) = (1, 2, 1);
    (shape.withdraws, shape.evicts) = (false, false);
}

/// Adds faults of the bucket.
pub(super) fn extend_chaos(shape: &RunParameters, faults: &mut Vec<PlannedFault>) {
    if shape.archive.is_none() {
        return;
    }
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ FAULT_STREAM << 48);
    for _ in 0..FAULTS_PER_RUN {
        let delay = Duration::from_millis(draws.gen_range(200..12_000));
        let victim = if draws.gen_ratio(1, 3) {
            Victim::Released
        } else {
            Victim::Recent
        };
        let kinds = all_faults(delay, victim);
        faults.push(PlannedFault {
            at: draws.gen_range(Duration::ZERO..shape.chaos),
            duration: Duration::from_millis(draws.gen_range(2_000..15_000)),
            fault: PlannedFaultKind::Archive(kinds[draws.gen_range(0..kinds.len())]),
        });
    }
    faults.sort_by_key(|planned| planned.at);
}
