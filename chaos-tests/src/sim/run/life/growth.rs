//! Nothing grows with age: with a constant load, a window and a new node each day, all sizes level off, and `doctor` is quiet.
//!
//! The server keeps running while the clocks skip each day, so that whatever it holds in memory accumulates.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Checked;
use crate::sim::history::DAY;
use crate::sim::operator::OperatorOrder;
use crate::sim::run::Simulation;
use crate::sim::server::FIRST_SERVER;

const LEVELS_OFF: &str = "nothing grows with age";
/// Longer than a node can return.
const DAYS_PER_PERIOD: u32 = 35;
/// Fills the list of recent roots in the state, which this load would take months to do.
const WARM_UP_COMMANDS: usize = mintmark_state::RECENT_ROOTS_MAX;
/// Periods in which the other bounded tables fill.
const WARM_UP_PERIODS: u32 = 2;
/// Longer than the interval at which the leader prunes.
const TIME_PER_DAY: Duration = Duration::from_secs(65);

type Sizes = BTreeMap<&'static str, usize>;

impl Simulation<'_> {
    pub(super) fn check_growth(&mut self) -> Checked {
        self.begin_outage()?;
        for _ in 0..WARM_UP_COMMANDS {
            self.run_order(OperatorOrder::AddEvents(1))?;
            self.world.lock().oracle.forget_calls();
        }
        let mut before = Sizes::new();
        for _ in 0..WARM_UP_PERIODS {
            before = self.run_period()?;
        }
        let after = self.run_period()?;
        // The slack covers the tile that waits for its release, and the monthly peer keys, of which 24 are kept.
        match after
            .iter()
            .find(|(what, size)| **size > before[*what] + before[*what] / 10)
        {
            Some((what, size)) => Err(self.violation(
                LEVELS_OFF,
                format!("{what} grew from {} to {size}", before[what]),
            )),
            None => Ok(()),
        }
    }

    /// Returns the largest sizes of the period.
    fn run_period(&mut self) -> Checked<Sizes> {
        let mut largest = Sizes::new();
        for _ in 0..DAYS_PER_PERIOD {
            self.run_day()?;
            for (what, size) in self.sizes() {
                let known = largest.entry(what).or_default();
                *known = size.max(*known);
            }
        }
        tracing::info!(target: "shell", ?largest);
        Ok(largest)
    }

    fn run_day(&mut self) -> Checked {
        self.replace_node()?;
        self.restore_service()?;
        self.world.lock().oracle.forget_calls();
        self.world.time.skip(DAY);
        self.run_for(TIME_PER_DAY)?;
        match self.open_findings(FIRST_SERVER)?.first() {
            Some(finding) => Err(self.violation(LEVELS_OFF, finding.text())),
            None => Ok(()),
        }
    }

    fn sizes(&self) -> Sizes {
        let (state, agents, entries) = self.read_state(|state| {
            (
                state.encode().len(),
                state.agent_records().len(),
                state.entry_count(),
            )
        });
        let backups = self.scheduled_backups().values().map(Vec::len).sum();
        let world = self.world.lock();
        let files = |machine: &str| world.machines[machine].disk().files().len();
        let metrics = world.server_metrics[FIRST_SERVER]
            .prometheus_text()
            .unwrap();
        Sizes::from([
            ("the state", state),
            ("agent records", agents),
            ("entries", entries),
            ("backups", backups),
            ("the server's files", files(FIRST_SERVER)),
            ("a node's files", files("agent-2")),
            (
                "the server's tasks",
                world.runtimes[FIRST_SERVER].metrics().num_alive_tasks(),
            ),
            ("metric series", metrics.lines().count()),
        ])
    }
}
