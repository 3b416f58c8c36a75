//! Counts the situations that faults and operator actions are meant to coincide with.
//!
//! A situation counts when it is observed, not when it is planned. Only periods with faults count, so
//! that setup and healing are not mistaken for load.
//!
//! Faults are counted separately, in `faults`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::approvers::{SECURITY_OFFICER, approver_id, is_approved_action};
use super::operator::{OperatorOrder, keyed_entry_number};
use super::world::WorldState;
use crate::oracle::{OperatorAnswer, OrderRecord};
use crate::server_views::{ServerView, ServerViews, is_leader};

/// Agents raced for one token.
const RACE: &str = "agents race for one token";
/// An operator banned an agent.
const BAN: &str = "an agent is banned";
/// An agent was cut off, or down, for longer than an SVID lives.
pub const LONG_ABSENCE: &str = "an agent is away for longer than its SVID lives";
/// An operator had an authority made.
const ROTATION: &str = "an authority is made on demand";
/// An operator tainted an authority.
const TAINT: &str = "an authority is tainted";
/// An operator revoked an authority.
const REVOCATION: &str = "an authority is revoked";
/// An operator made an entry.
const CREATION: &str = "an entry is made";
/// An operator changed an entry.
const CHANGE: &str = "an entry is changed";
/// An operator deleted an entry.
const DELETION: &str = "an entry is deleted";
/// An operator ended the federation.
const DEFEDERATION: &str = "a federation is deleted";
/// The cluster had a non-voter.
const NON_VOTER: &str = "a server does not vote";
/// `doctor` ran while an outage was due to be reported.
pub const LONG_OUTAGE: &str = "doctor reports a long outage";
/// A request came twice under one idempotency key, and was answered twice.
const REPETITION: &str = "a request is repeated under its key";
/// An operator changed or read something through a role.
const ROLE: &str = "somebody acts by a role";
/// An operator was denied access.
const NO_ROLE: &str = "somebody is refused without a role";
/// Others approved a request, and its action was done.
const APPROVAL: &str = "a request is carried out";
/// An operator who cannot grant roles requested one, and admins approved it.
const ELEVATION: &str = "somebody elevates to another role";
/// Another server leads.
const ELECTION: &str = "another server leads";
/// One more server votes.
const GROWTH: &str = "one more server votes";
/// An operator took a server out.
const DEPARTURE: &str = "a server is removed";
/// A server made a snapshot, and purged its log.
const SNAPSHOT: &str = "a snapshot is made";
/// A server received a snapshot, because its peer had purged the log entries that it lacked.
const CATCHING_UP: &str = "a server catches up by a snapshot";
/// A workload ended, and another process took its place.
const CHURN: &str = "a workload ends";

/// Servers released archived events.
pub const RELEASE: &str = "audit events are released";
/// An empty server replaced a wiped one, after events were released.
pub const REPLACEMENT: &str = "a wiped server is replaced";

/// All of them, except those that need an archive.
pub const SITUATIONS: [&str; 23] = [
    RACE,
    BAN,
    LONG_ABSENCE,
    ROTATION,
    TAINT,
    REVOCATION,
    CREATION,
    CHANGE,
    DELETION,
    DEFEDERATION,
    NON_VOTER,
    LONG_OUTAGE,
    REPETITION,
    ROLE,
    NO_ROLE,
    APPROVAL,
    ELEVATION,
    ELECTION,
    GROWTH,
    DEPARTURE,
    SNAPSHOT,
    CATCHING_UP,
    CHURN,
];

/// A server as it was when it last changed.
#[derive(Debug)]
struct Last {
    life: u64,
    snapshot: Option<u64>,
    installed: u64,
}

impl Last {
    fn of(view: &ServerView) -> Self {
        Self {
            life: view.life,
            snapshot: view.status.snapshot_log_index,
            installed: view.snapshots_installed,
        }
    }
}

/// The situations of one run.
#[derive(Debug, Default)]
pub struct SituationCounts {
    counts: BTreeMap<&'static str, u64>,
    servers: BTreeMap<String, Last>,
    /// Terms in which a leader was observed.
    led: BTreeSet<u64>,
    voters: usize,
    released: u64,
    /// The indexes of the leaves that were written during the chaos.
    chaos_leaves: Range<u64>,
}

impl SituationCounts {
    /// How often each was seen.
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// One was seen so often.
    pub fn add(&mut self, situation: &'static str, times: u64) {
        if times > 0 {
            *self.counts.entry(situation).or_default() += times;
        }
    }

    /// Records the baseline at the start of the chaos phase.
    pub fn begin(&mut self, views: &ServerViews) {
        for (name, view) in views.servers() {
            self.servers.insert(name.clone(), Last::of(view));
            self.voters = self.voters.max(view.status.voters.len());
            self.led.insert(view.status.term);
            self.released = self.released.max(view.released);
            self.chaos_leaves.start = self.chaos_leaves.start.max(view.audit_size);
        }
    }

    /// After each step of the chaos.
    pub fn update(&mut self, views: &ServerViews) {
        for (name, view) in views.changed() {
            self.chaos_leaves.end = self.chaos_leaves.end.max(view.audit_size);
            if is_leader(view) && self.led.insert(view.status.term) {
                self.add(ELECTION, 1);
            }
            if view.status.voters.len() > self.voters && !view.status.is_joint_consensus {
                self.voters = view.status.voters.len();
                self.add(GROWTH, 1);
            }
            if view.released > self.released {
                self.released = view.released;
                self.add(RELEASE, 1);
            }
            let now = Last::of(view);
            let Some(before) = self.servers.insert(name.clone(), now) else {
                continue;
            };
            if before.life != view.life {
                continue;
            }
            let installed = view.snapshots_installed - before.installed;
            self.add(CATCHING_UP, installed);
            if installed == 0 && view.status.snapshot_log_index > before.snapshot {
                self.add(SNAPSHOT, 1);
            }
        }
    }

    /// The chaos, which began then, is over.
    pub fn end(&mut self, began: Duration, world: &WorldState) {
        let done = |asked: &&OrderRecord| {
            let answer = asked.answered.as_ref().map(|(_, answer)| answer);
            asked.invoked >= began
                && matches!(
                    answer,
                    Some(
                        OperatorAnswer::Done
                            | OperatorAnswer::Entry(_)
                            | OperatorAnswer::Prepared(_)
                            | OperatorAnswer::Listed(_)
                    )
                )
        };
        let mut keys = BTreeSet::new();
        for asked in world.oracle.record_order.iter().filter(done) {
            let situation = match &asked.order {
                OperatorOrder::RacersToken(_) => RACE,
                OperatorOrder::Ban { .. } => BAN,
                OperatorOrder::RemoveServer(_) => DEPARTURE,
                OperatorOrder::Rotate => ROTATION,
                OperatorOrder::Taint(_) => TAINT,
                OperatorOrder::Revoke(_) => REVOCATION,
                OperatorOrder::CreateEntry { key, .. } => match keyed_entry_number(key) {
                    Some(request) if !keys.insert(request) => REPETITION,
                    _ => CREATION,
                },
                OperatorOrder::UpdateEntry { .. } => CHANGE,
                OperatorOrder::DeleteEntry { .. } => DELETION,
                OperatorOrder::DeleteFederation => DEFEDERATION,
                OperatorOrder::Try { .. } => ROLE,
                _ => continue,
            };
            self.add(situation, 1);
        }
        let refused = world.oracle.record_order.iter().filter(|asked| {
            matches!(asked.order, OperatorOrder::Try { .. })
                && matches!(asked.answered, Some((_, OperatorAnswer::Refused(_))))
        });
        self.add(NON_VOTER, world.non_voters.len() as u64);
        self.add(NO_ROLE, refused.count() as u64);
        let ended = world.oracle.processes_ended.iter();
        let ended = ended.filter(|at| **at >= began).count();
        self.add(CHURN, ended as u64);
    }

    /// These appear only in the audit log, so they are counted after it has been read.
    pub fn count_approved_actions(&mut self, world: &WorldState) {
        let officer = approver_id(SECURITY_OFFICER);
        let mut is_admin = false;
        let log = world.oracle.longest_log();
        for leaf in log.filter(is_approved_action) {
            let is_hers = leaf.actor == officer;
            if self.chaos_leaves.contains(&leaf.index) {
                self.add(APPROVAL, 1);
                // Once she is an admin, her requests are no longer elevations.
                self.add(ELEVATION, u64::from(is_hers && !is_admin));
            }
            is_admin |= is_hers && leaf.grant.is_some_and(|grant| grant.role == "admin");
        }
    }
}
