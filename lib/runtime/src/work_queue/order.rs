//! The order in which queued work starts.

use std::time::Duration;

use super::lane::{Lane, Waiter};

/// Units that the larger side of a [`Quarter`] starts for each unit of the smaller side.
const MAJORITY_SHARE: i64 = 3;

/// The kind of queued work. Callers with the same priority are served round-robin.
///
/// Authenticated work, from `Control` to `Deferrable`, starts in order, except for the share of `Normal`. Anyone can
/// create the other foreground kinds, so they get shares instead, and can neither starve nor be starved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The TLS handshake of a client that claims to be an operator. Goes first, with up to a quarter of the capacity.
    OperatorHandshake,
    /// Work that withdrawals depend on, such as opening an agent's stream.
    Control,
    /// Issuance that prevents an expiry.
    Urgent,
    /// Small work that fails a workload's call if it is shed.
    Interactive,
    /// Issuance that is needed soon, and that its caller retries. Gets a quarter while interactive work is waiting.
    Normal,
    /// Routine work whose caller does not wait long.
    Deferrable,
    /// A request without an SVID. Together with handshakes, these get a quarter while authenticated work is waiting.
    Unauthenticated,
    /// Gets a quarter while unauthenticated requests are waiting, because shedding one of those wastes a handshake.
    Handshake,
    /// Background work that completes what its caller began, and so goes before the rest.
    BackgroundFollowUp,
    /// Starts only when nothing else is waiting, and capacity is spare.
    Background,
}

impl Priority {
    /// Returns true if nobody is waiting for such work.
    #[must_use]
    pub const fn is_background(self) -> bool {
        matches!(self, Self::BackgroundFollowUp | Self::Background)
    }

    /// Whether such work waits while too much is unfinished. Connections never do, so that a stalled log does not make
    /// the server unreachable.
    pub(super) const fn needs_log(self) -> bool {
        matches!(
            self,
            Self::Urgent | Self::Interactive | Self::Normal | Self::Deferrable
        ) || self.is_background()
    }
}

/// Divides capacity between two sides that both have waiters. The minority goes first, until it has had its quarter.
#[derive(Debug, Default)]
struct Quarter {
    minority_credit: i64,
}

/// The work that each side of a [`Quarter`] would start next.
#[derive(Clone, Copy)]
struct Sides {
    minority: Option<Priority>,
    majority: Option<Priority>,
}

impl Quarter {
    fn choose(&self, sides: Sides) -> Option<Priority> {
        if self.minority_credit >= 0 {
            sides.minority.or(sides.majority)
        } else {
            sides.majority.or(sides.minority)
        }
    }

    fn charge(&mut self, sides: Sides, started: Priority, cost: i64) {
        if sides.majority == Some(started) {
            self.minority_credit += cost;
        } else if sides.minority == Some(started) && sides.majority.is_some() {
            self.minority_credit -= MAJORITY_SHARE * cost;
        }
        // Otherwise, a side that was idle could save up for a long burst.
        if sides.minority.is_none() {
            self.minority_credit = self.minority_credit.min(0);
        }
    }
}

/// All waiters.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: [Lane; Priority::Background as usize + 1],
    workloads: Quarter,
    handshakes: Quarter,
    newcomers: Quarter,
    operators: Quarter,
}

impl Lanes {
    pub(super) const fn of(&mut self, priority: Priority) -> &mut Lane {
        &mut self.lanes[priority as usize]
    }

    pub(super) fn is_congested_for(&self, time: Duration) -> bool {
        self.lanes.iter().any(|lane| lane.congested_for() > time)
    }

    /// Returns the lane of the next background work.
    pub(super) fn background(&mut self) -> &mut Lane {
        if self.of(Priority::BackgroundFollowUp).is_empty() {
            self.of(Priority::Background)
        } else {
            self.of(Priority::BackgroundFollowUp)
        }
    }

    /// Takes the next waiter that is not background work.
    pub(super) fn pop_foreground(&mut self, has_log_room: bool) -> Option<Waiter> {
        use Priority::{
            Control, Deferrable, Handshake, Interactive, Normal, OperatorHandshake,
            Unauthenticated, Urgent,
        };
        let ready = |priority: Priority| {
            let may_start = has_log_room || !priority.needs_log();
            (may_start && !self.lanes[priority as usize].is_empty()).then_some(priority)
        };
        let workloads = Sides {
            minority: ready(Normal),
            majority: ready(Interactive),
        };
        let handshakes = Sides {
            minority: ready(Handshake),
            majority: ready(Unauthenticated),
        };
        let newcomers = Sides {
            minority: self.handshakes.choose(handshakes),
            majority: ready(Control)
                .or_else(|| ready(Urgent))
                .or_else(|| self.workloads.choose(workloads))
                .or_else(|| ready(Deferrable)),
        };
        let operators = Sides {
            minority: ready(OperatorHandshake),
            majority: self.newcomers.choose(newcomers),
        };
        let next = self.operators.choose(operators)?;
        let waiter = self.of(next).pop()?;
        let cost = i64::from(super::units(waiter.cost));
        self.workloads.charge(workloads, next, cost);
        self.handshakes.charge(handshakes, next, cost);
        self.newcomers.charge(newcomers, next, cost);
        self.operators.charge(operators, next, cost);
        Some(waiter)
    }
}
