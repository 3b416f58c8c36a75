//! Whether a server can issue SVIDs, and why not. Readiness, status, `doctor`, metrics and the console share this rule.
//!
//! Each server evaluates itself, and reports its blockers as troubles in its [`Health`]. Release 0.4 relays and
//! displays unknown troubles, whereas it would drop a new field. The blockers of a 0.4 server are inferred.

use std::collections::BTreeSet;

use crate::mintmark::cluster::v1::{Health, Member, Status, Trouble};

/// Precedes [`IssuanceBlocker::id`] in the ID of a trouble.
const TROUBLE_PREFIX: &str = "issuance/";
/// How far the cluster's time may be ahead of a server's clock.
pub const CLUSTER_TIME_AHEAD_MAX_MS: u64 = 5_000;
/// A disk is full when its free space is below both 1/N of its size and `FULL_BYTES`, since a server writes many blocks
/// at once.
const FULL_DIVISOR: u64 = 100;
const FULL_BYTES: u64 = 100_000_000;

/// A server can issue if this set is empty. The first element is the most likely root cause.
pub type IssuanceBlockers = BTreeSet<IssuanceBlocker>;

macro_rules! blockers {
    ($($(#[$doc:meta])* $variant:ident => $id:literal, $description:literal;)*) => {
        /// A reason why a server cannot issue SVIDs. Causes sort before their consequences.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum IssuanceBlocker {
            $($(#[$doc])* $variant,)*
        }

        impl IssuanceBlocker {
            /// Every blocker, in order.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The stable name in health reports, metrics and JSON.
            #[must_use]
            pub const fn id(self) -> &'static str {
                match self { $(Self::$variant => $id,)* }
            }

            /// A phrase about the server, for operators.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* }
            }
        }
    };
}

blockers! {
    /// The server last reported a full disk. It admits no issuance, and stops when a write fails.
    DiskFull => "disk_full", "its disk is full";
    /// The responding server cannot reach it. It may still issue on the other side of a partition.
    Unreachable => "unreachable", "does not answer";
    /// Its key-encryption key is missing.
    Sealed => "sealed", "sealed";
    /// Its clock disagrees with the voters' median.
    ClockSkewed => "clock_skewed", "its clock is wrong";
    /// The cluster has lost committed data, and waits for an operator.
    Suspended => "suspended", "suspended after a loss of data";
    /// It knows of committed entries that the leader lacks.
    LostCommits => "lost_commits", "suspended because the leader lacks committed changes";
    /// A write to its Raft log has not completed.
    DiskStalled => "disk_stalled", "its disk is stalled";
    /// No quorum has confirmed its state recently.
    NoQuorum => "no_quorum", "out of contact with the quorum";
    /// It receives the log, but cannot forward its own commands.
    LeaderUnreachable => "leader_unreachable", "cannot connect to the leader";
    /// It has no clock readings from a majority of the voters.
    ClockUnknown => "clock_unknown", "cannot compare its clock with most voters";
    /// The last command has a later time than its clock.
    ClusterTimeAhead => "cluster_time_ahead", "the cluster's time is ahead of its clock";
    /// The X.509 or JWT authority is missing, tainted or expired.
    NoAuthority => "no_authority", "no active authority";
    /// It is unsealed, but cannot decrypt an active authority's key.
    KeyUnusable => "key_unusable", "cannot decrypt an authority's key";
    /// It has no valid SVID of its own, so clients cannot connect.
    NoServerSvid => "no_server_svid", "waiting for its own SVID";
    /// The commit probe failed, and no known blocker explains it.
    CommitFailed => "commit_failed", "a test commit failed";
    /// A blocker that only a newer release knows.
    Other => "other", "reports a problem that needs a newer client to display";
}

impl IssuanceBlocker {
    /// Returns true if the blocker is in the replicated state, and therefore affects every server.
    #[must_use]
    pub const fn is_cluster_wide(self) -> bool {
        matches!(self, Self::Suspended | Self::NoAuthority)
    }

    /// Returns true if the blocker separates the server from consensus. An election or a slow write can do so briefly.
    #[must_use]
    pub const fn is_loss_of_contact(self) -> bool {
        matches!(
            self,
            Self::NoQuorum | Self::LeaderUnreachable | Self::DiskStalled
        )
    }

    /// Returns the blocker that a trouble reports, if any.
    #[must_use]
    pub fn from_trouble(trouble: &Trouble) -> Option<Self> {
        let id = trouble.id.strip_prefix(TROUBLE_PREFIX)?;
        let known = Self::ALL.iter().copied().find(|one| one.id() == id);
        Some(known.unwrap_or(Self::Other))
    }
}

impl Health {
    /// Adds a server's own blockers to its report, and sets the fields that release 0.4 evaluates to match.
    pub fn report_blockers(&mut self, blockers: &IssuanceBlockers) {
        let troubles = blockers.iter().map(|blocker| Trouble {
            id: format!("{TROUBLE_PREFIX}{}", blocker.id()),
            what: format!("cannot issue SVIDs: {}", blocker.description()),
        });
        // They come first, because receivers truncate the list.
        self.troubles = troubles.chain(std::mem::take(&mut self.troubles)).collect();
        let is_clock_unknown = blockers.contains(&IssuanceBlocker::ClockUnknown);
        self.sealed = blockers.contains(&IssuanceBlocker::Sealed);
        self.stale = is_clock_unknown || blockers.iter().any(|one| one.is_loss_of_contact());
        self.clock = String::from(match blockers.contains(&IssuanceBlocker::ClockSkewed) {
            true => "skewed",
            false if is_clock_unknown => "unknown",
            false => "good",
        });
    }

    fn blockers(&self) -> IssuanceBlockers {
        let troubles = self.troubles.iter();
        let reported: IssuanceBlockers =
            troubles.filter_map(IssuanceBlocker::from_trouble).collect();
        if !reported.is_empty() {
            return reported;
        }
        present(&[
            (self.sealed, IssuanceBlocker::Sealed),
            (self.clock == "skewed", IssuanceBlocker::ClockSkewed),
            (self.stale, IssuanceBlocker::NoQuorum),
            (self.clock == "unknown", IssuanceBlocker::ClockUnknown),
            // The report is empty until the server has started its services.
            (self.clock.is_empty(), IssuanceBlocker::NoServerSvid),
        ])
    }
}

/// Returns true if a disk has no room for further writes.
#[must_use]
pub fn is_disk_full(free_bytes: u64, size_bytes: u64) -> bool {
    free_bytes < FULL_BYTES.min(size_bytes / FULL_DIVISOR)
}

/// Returns the reasons why a member of `status` cannot issue.
#[must_use]
pub fn blockers_of(member: &Member, status: &Status) -> IssuanceBlockers {
    let health = member.health.as_ref();
    // Apart from the likely cause, the last report of an unreachable server is out of date.
    if member.silent {
        let was_full =
            health.is_some_and(|last| is_disk_full(last.disk_free_bytes, last.disk_size_bytes));
        return present(&[
            (was_full, IssuanceBlocker::DiskFull),
            (true, IssuanceBlocker::Unreachable),
        ]);
    }
    let reported = health.map(Health::blockers).unwrap_or_default();
    match reported.is_empty() {
        true => inferred_blockers(member, status),
        false => reported,
    }
}

/// Returns the blockers that other servers observe, and that a 0.4 member does not report.
fn inferred_blockers(member: &Member, status: &Status) -> IssuanceBlockers {
    let health_of = |node_id: u64| {
        let mut reachable = status.members.iter().filter(|one| !one.silent);
        reachable
            .find(|one| one.node_id == node_id)
            .and_then(|one| one.health.as_ref())
    };
    let responder = health_of(status.node_id)
        .map(Health::blockers)
        .unwrap_or_default();
    // A server that is cut off knows neither the current state nor the current leader.
    if responder.contains(&IssuanceBlocker::NoQuorum) {
        return IssuanceBlockers::new();
    }
    let is_unheard = health_of(status.leader)
        .is_some_and(|leader| leader.unheard_members.contains(&member.node_id));
    let offset_ms = member.health.as_ref().map_or(0, |own| own.clock_offset_ms);
    let behind_ms = status.clock_offset_ms.saturating_sub(offset_ms);
    let ahead_ms = status.cluster_time_ahead_ms;
    let is_ahead = status.clock == "good"
        && ahead_ms > 0
        && ahead_ms.saturating_add_signed(behind_ms) > CLUSTER_TIME_AHEAD_MAX_MS;
    let mut found = present(&[
        (status.hold.is_some(), IssuanceBlocker::Suspended),
        (is_unheard, IssuanceBlocker::LeaderUnreachable),
        (is_ahead, IssuanceBlocker::ClusterTimeAhead),
    ]);
    found.extend(responder.iter().filter(|one| one.is_cluster_wide()));
    let has_failed = status
        .commit_probe
        .as_ref()
        .is_some_and(|probe| !probe.committed);
    if has_failed && responder.is_empty() && found.is_empty() {
        found.insert(IssuanceBlocker::CommitFailed);
    }
    found
}

fn present(conditions: &[(bool, IssuanceBlocker)]) -> IssuanceBlockers {
    let holding = conditions.iter().filter(|(holds, _)| *holds);
    holding.map(|(_, blocker)| *blocker).collect()
}
