//! The generator of histories: each seed draws a cluster's features independently, and then the steps of its life.
//!
//! Histories use the default lifetimes. `run::life` performs the steps, and checks every property after each.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::archive::ArchiveKind;
use super::plan::{RunParameters, SimulationPlan};
use super::power_cuts::power_cut_script;

pub const DAY: Duration = Duration::from_hours(24);
const STEPS_PER_SEED: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Feature {
    OneServer,
    SeveralServers,
    NonVoter,
    Archive,
    /// The archive keeps 400 days.
    Retention,
    Hybrid,
    PostQuantum,
    Upstream,
    KeyService,
    /// Another Mintmark cluster federates with this one.
    Partner,
    /// In strict mode.
    Witness,
    Approvals,
    /// Scheduled ones. Without them, the operator creates backups when `doctor` asks.
    Backups,
    /// A service verifies tokens with a cached OpenID key set.
    Verifier,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Step {
    /// Random crashes, partitions and disk faults, during random changes.
    Faults,
    /// All machines lose power, and start again.
    Reboot,
    HoursOff,
    DaysOff,
    YearsOff,
    /// A node is switched off for good, and another joins.
    NodeTurnover,
    /// A node is banned, and another joins.
    Ban,
    /// Agents also renew their own SVIDs, or attest again.
    Rotation,
    /// Each server restarts gracefully, as in an upgrade. One node reaches them only through a load balancer.
    RollingRestart,
    /// A running server is removed, and a new one joins.
    RetiredServer,
    /// Entries in use are updated, and a backup is created.
    Administration,
    ReplacedServer,
    Compromise,
    /// All servers but one are lost.
    Recovery,
    /// All servers are lost, after a ban that the backup lacks.
    Restore,
    /// The disks of all servers revert to a snapshot from before a ban.
    RevertedDisks,
    /// All servers boot once with their clocks hours to years ahead.
    FutureClock,
    PastClock,
    WrongNodeClock,
    /// The archive loses events that no server has.
    LostObject,
    /// Months with a constant load and a new node each day. Too slow to be drawn.
    #[value(skip)]
    SteadyMonths,
}

/// Pairs that need clusters of different sizes.
const EXCLUSIVE: [(Feature, Feature); 2] = [
    (Feature::OneServer, Feature::SeveralServers),
    (Feature::OneServer, Feature::NonVoter),
];

fn all<T: clap::ValueEnum>() -> impl Iterator<Item = T> {
    T::value_variants().to_vec().into_iter()
}

impl Feature {
    fn excludes(self, other: Self) -> bool {
        EXCLUSIVE.contains(&(self, other)) || EXCLUSIVE.contains(&(other, self))
    }
}

impl Step {
    /// Whether the step may replace or lose JWT keys without notice.
    pub fn is_emergency(self) -> bool {
        matches!(
            self,
            Self::Compromise
                | Self::Recovery
                | Self::Restore
                | Self::RevertedDisks
                | Self::FutureClock
                | Self::PastClock
        )
    }

    /// Whether every Workload API call must succeed during the step, as it must for a new step unless it is listed here.
    pub fn is_routine(self) -> bool {
        !self.is_emergency()
            && !matches!(
                self,
                Self::Faults
                    | Self::Reboot
                    | Self::HoursOff
                    | Self::DaysOff
                    | Self::YearsOff
                    | Self::ReplacedServer
                    | Self::WrongNodeClock
                    | Self::LostObject
                    | Self::SteadyMonths
            )
    }

    fn required_feature(self) -> Option<Feature> {
        match self {
            Self::ReplacedServer | Self::RollingRestart | Self::RetiredServer => {
                Some(Feature::SeveralServers)
            }
            Self::LostObject => Some(Feature::Archive),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    pub features: BTreeSet<Feature>,
    pub steps: Vec<Step>,
}

impl History {
    pub fn from_seed(seed: u64) -> Self {
        let mut draws = SmallRng::seed_from_u64(seed);
        let size = if draws.r#gen() {
            Feature::OneServer
        } else {
            Feature::SeveralServers
        };
        let mut features = BTreeSet::from([size]);
        // The order decides between two features that exclude each other.
        let mut candidates: Vec<Feature> = all().collect();
        candidates.shuffle(&mut draws);
        for feature in candidates {
            if draws.gen_ratio(1, 3) && !features.iter().any(|other| feature.excludes(*other)) {
                features.insert(feature);
            }
        }
        if features.contains(&Feature::Retention) {
            features.insert(Feature::Archive);
        }
        let possible: Vec<Step> = all::<Step>()
            .filter(|step| {
                step.required_feature()
                    .is_none_or(|one| features.contains(&one))
            })
            .collect();
        let steps = (0..STEPS_PER_SEED).map(|_| *possible.choose(&mut draws).unwrap());
        Self {
            steps: steps.collect(),
            features,
        }
    }

    /// Ten gaps of at least a year, among two of every other step. Only odd seeds have an upstream CA.
    pub fn ten_years(seed: u64) -> Self {
        let omitted = seed.is_multiple_of(2).then_some(Feature::Upstream);
        let mut steps: Vec<Step> = all().chain(all()).chain([Step::YearsOff; 8]).collect();
        steps.shuffle(&mut SmallRng::seed_from_u64(seed));
        let features = all().filter(|one| *one != Feature::OneServer && Some(*one) != omitted);
        Self {
            features: features.collect(),
            steps,
        }
    }

    pub fn steady_months() -> Self {
        Self {
            features: [Feature::OneServer, Feature::Archive, Feature::Backups].into(),
            steps: vec![Step::SteadyMonths],
        }
    }

    pub fn plan(self, seed: u64) -> SimulationPlan {
        let has = |feature| self.features.contains(&feature);
        let non_voters = u32::from(has(Feature::NonVoter));
        let shape = RunParameters {
            seed,
            servers: non_voters + if has(Feature::SeveralServers) { 3 } else { 1 },
            non_voters,
            spares: 0,
            agents: 3,
            workloads: 1 + u32::from(has(Feature::PostQuantum)),
            people: 2 * u32::from(has(Feature::Approvals)),
            partner: has(Feature::Partner),
            key_services: has(Feature::KeyService),
            upstream: has(Feature::Upstream),
            archive: has(Feature::Archive).then_some(ArchiveKind::Bucket),
            hybrid: has(Feature::Hybrid),
            post_quantum: has(Feature::PostQuantum),
            ca_ttl_seconds: DAY.as_secs(),
            svid_ttl_seconds: 3_600,
            snapshot_entries: 60,
            chaos: Duration::from_secs(15),
            history: Some(self),
            ..power_cut_script().shape
        };
        SimulationPlan {
            shape,
            faults: Vec::new(),
            operator_actions: Vec::new(),
            power_cut: None,
        }
    }

    /// Returns its pairs of two features, of a feature and a step, and of a step and a later one.
    pub fn pairs(&self) -> BTreeSet<String> {
        let mut pairs = BTreeSet::new();
        for one in &self.features {
            let others = self.features.range(one..).skip(1);
            pairs.extend(others.map(|other| format!("{one:?} with {other:?}")));
            pairs.extend(
                self.steps
                    .iter()
                    .map(|step| format!("{step:?} with {one:?}")),
            );
        }
        for (number, step) in self.steps.iter().enumerate() {
            let later = self.steps.iter().skip(number + 1);
            pairs.extend(later.map(|later| format!("{step:?}, then {later:?}")));
        }
        pairs
    }

    /// Returns every pair that a history can have.
    pub fn allowed_pairs() -> BTreeSet<String> {
        let mut pairs = BTreeSet::new();
        for one in all::<Feature>() {
            for other in all().filter(|other| !one.excludes(*other)) {
                let is_allowed = |needed| !one.excludes(needed) && !other.excludes(needed);
                let steps = all::<Step>().chain(all());
                let steps = steps.filter(|step| step.required_feature().is_none_or(is_allowed));
                pairs.extend(
                    Self {
                        features: [one, other].into(),
                        steps: steps.collect(),
                    }
                    .pairs(),
                );
            }
        }
        pairs
    }

    /// Selects a few of the thousand seeds from `first` that together have every allowed pair.
    pub fn covering_seeds(first: u64) -> Vec<u64> {
        let seeds = first..first + 1_000;
        let mut candidates: Vec<_> = seeds
            .map(|seed| (seed, Self::from_seed(seed).pairs()))
            .collect();
        let mut chosen = Vec::new();
        while let Some((seed, covered)) =
            candidates.iter().max_by_key(|(_, new)| new.len()).cloned()
        {
            chosen.push(seed);
            candidates.retain_mut(|(_, new)| {
                new.retain(|pair| !covered.contains(pair));
                !new.is_empty()
            });
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_covering_seeds_have_exactly_the_allowed_pairs() {
        let seeds = History::covering_seeds(1).into_iter();
        let pairs: BTreeSet<String> = seeds
            .flat_map(|seed| History::from_seed(seed).pairs())
            .collect();
        assert_eq!(pairs, History::allowed_pairs());
    }
}
