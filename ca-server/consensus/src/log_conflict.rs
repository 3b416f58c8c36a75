//! Tracks whether a member holds committed entries that its leader lacks, which [`super::leader_check`] detects.
//!
//! The member that finds the conflict leaves its log untouched until it restarts. The others learn of it from their
//! polls, and suspend changes and reads for as long as that member reports it. No server stops, because only an
//! operator knows which history to keep.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::type_config::NodeId;

/// How long another member's report is valid. It outlasts a poll that times out, and a restart of that member.
const REPORT_LIFETIME: Duration = Duration::from_secs(15);

/// Two members have committed different histories, because a disk was reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogConflict {
    /// The member that holds the committed entries.
    pub member: NodeId,
    /// The leader that lacks them.
    pub leader: NodeId,
}

/// The conflicts that this member knows of. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct LogConflicts(Arc<Mutex<KnownConflicts>>);

#[derive(Debug, Default)]
struct KnownConflicts {
    own: Option<LogConflict>,
    reported: Option<(LogConflict, Instant)>,
}

impl LogConflicts {
    /// Returns the conflict that this member found in its own log.
    pub fn own(&self) -> Option<LogConflict> {
        self.0.lock().own
    }

    /// Returns the conflict that suspends this member.
    pub fn current(&self) -> Option<LogConflict> {
        let known = self.0.lock();
        let reported = known
            .reported
            .filter(|(_, at)| at.elapsed() < REPORT_LIFETIME);
        known.own.or(reported.map(|(conflict, _)| conflict))
    }

    pub fn record_own(&self, conflict: LogConflict) {
        self.log_if_new(conflict);
        self.0.lock().own.get_or_insert(conflict);
    }

    pub fn record_report(&self, conflict: LogConflict) {
        self.log_if_new(conflict);
        self.0.lock().reported = Some((conflict, Instant::now()));
    }

    fn log_if_new(&self, conflict: LogConflict) {
        if self.current().is_none() {
            tracing::error!(
                member = conflict.member,
                leader = conflict.leader,
                "a member holds committed changes that its leader lacks, as after a server's disk was reverted. \
                 Issuance and changes are suspended. Do not delete any server's data; run `mintmark doctor`"
            );
        }
    }
}
