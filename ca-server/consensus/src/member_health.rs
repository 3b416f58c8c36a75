//! Members' self-reported health (`ca_server::health`), exchanged through [`super::compare`] and shown to operators.
//!
//! The reports are purely informational. They are limited in size, so that one member cannot exhaust another's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_proto::issuance::{IssuanceBlockers, is_disk_full};
use mintmark_proto::mintmark::cluster::v1::{CredentialHealth, Health, UnsealCheck};
use mintmark_state::{DAMAGED_OBJECTS_MAX, SERVERS_MAX};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::type_config::NodeId;

/// Maximum number of problems per report.
const PROBLEMS_MAX: usize = 16;
/// Maximum length of a text field, in characters.
const TEXT_MAX: usize = 400;
/// Number of our polls that a member may answer without sending one of its own. All members poll once a second.
const UNRETURNED_POLLS_MAX: u32 = 10;

/// The latest health report of each member. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct MemberHealth(Arc<Mutex<KnownHealth>>);

#[derive(Debug, Default)]
struct KnownHealth {
    own: Health,
    /// This server's blockers and clock offset in milliseconds, which change faster than the rest of its report.
    own_blockers: Option<(IssuanceBlockers, i64)>,
    unreturned_polls: BTreeMap<NodeId, u32>,
    others: BTreeMap<NodeId, Health>,
    credentials: Vec<CredentialHealth>,
    unseal_check: Option<UnsealCheck>,
    /// Whether a check was requested after the latest one started.
    is_unseal_check_due: bool,
    unseal_check_waker: Arc<Notify>,
}

impl MemberHealth {
    pub fn set_own_health(&self, health: Health) {
        self.lock().own = bounded(health);
    }

    pub fn set_own_blockers(&self, blockers: IssuanceBlockers, clock_offset_ms: i64) {
        self.lock().own_blockers = Some((blockers, clock_offset_ms));
    }

    #[must_use]
    pub fn own_health(&self) -> Health {
        let known = self.lock();
        let mut health = known.own.clone();
        health.credentials.clone_from(&known.credentials);
        health.unseal_check = known.unseal_check.clone();
        if let Some((blockers, clock_offset_ms)) = &known.own_blockers {
            health.report_blockers(blockers);
            health.clock_offset_ms = *clock_offset_ms;
        }
        let unheard = known
            .unreturned_polls
            .iter()
            .filter(|(_, count)| **count > UNRETURNED_POLLS_MAX);
        health.unheard_members = unheard.map(|(node, _)| *node).collect();
        health
    }

    pub fn set_credentials(&self, credentials: Vec<CredentialHealth>) {
        self.lock().credentials = credentials;
    }

    pub(super) fn request_unseal_check(&self) {
        let mut known = self.lock();
        known.unseal_check.get_or_insert_default().running = true;
        known.is_unseal_check_due = true;
        known.unseal_check_waker.notify_one();
    }

    /// Waits until an operator requests an unseal check. Concurrent requests share one check.
    pub async fn unseal_check_requested(&self) {
        let waker = Arc::clone(&self.lock().unseal_check_waker);
        waker.notified().await;
        self.lock().is_unseal_check_due = false;
    }

    pub fn set_unseal_check(&self, mut check: UnsealCheck) {
        let mut known = self.lock();
        check.running = known.is_unseal_check_due;
        known.unseal_check = Some(check);
    }

    /// Returns true if this server or one of `members` has not finished its unseal check.
    pub(super) fn is_checking_unseal(&self, members: &BTreeSet<NodeId>) -> bool {
        let known = self.lock();
        let check_of = |node| known.others.get(node)?.unseal_check.as_ref();
        let mut checks = members
            .iter()
            .filter_map(check_of)
            .chain(&known.unseal_check);
        checks.any(|check| check.running)
    }

    /// Returns true if this server's latest report shows a full disk.
    #[must_use]
    pub fn is_own_disk_full(&self) -> bool {
        let own = &self.lock().own;
        is_disk_full(own.disk_free_bytes, own.disk_size_bytes)
    }

    /// Records that a member has answered this server's periodic poll.
    pub(super) fn record_poll_of(&self, member: NodeId) {
        let mut known = self.lock();
        let count = known.unreturned_polls.entry(member).or_default();
        *count = count.saturating_add(1);
    }

    /// Records that a member has polled this server, which shows that it can connect.
    pub(super) fn record_poll_by(&self, member: NodeId) {
        self.lock().unreturned_polls.remove(&member);
    }

    /// Returns the last report of each other member, including unreachable ones.
    #[must_use]
    pub fn other_members_health(&self) -> BTreeMap<NodeId, Health> {
        self.lock().others.clone()
    }

    /// Records a member's report. Older releases report `None`.
    pub fn record_health(&self, member: NodeId, reported: Option<Health>) {
        let mut known = self.lock();
        match reported {
            Some(health) => known.others.insert(member, bounded(health)),
            None => known.others.remove(&member),
        };
    }

    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut known = self.lock();
        known.others.retain(|node, _| is_member(*node));
        known.unreturned_polls.retain(|node, _| is_member(*node));
    }

    fn lock(&self) -> MutexGuard<'_, KnownHealth> {
        // No critical section leaves the values inconsistent.
        self.0.lock()
    }
}

/// Truncates a report and strips control characters, which could affect a terminal.
fn bounded(mut health: Health) -> Health {
    let short = |text: &str| -> String {
        let shown = text.chars().filter(|shown| !shown.is_control());
        shown.take(TEXT_MAX).collect()
    };
    health.clock = short(&health.clock);
    health.troubles.truncate(PROBLEMS_MAX);
    health.replication.truncate(SERVERS_MAX);
    health.unheard_members.truncate(SERVERS_MAX);
    for trouble in &mut health.troubles {
        trouble.id = short(&trouble.id);
        trouble.what = short(&trouble.what);
    }
    if let Some(archive) = &mut health.audit_archive {
        archive.lost.truncate(DAMAGED_OBJECTS_MAX);
        archive.damaged.truncate(DAMAGED_OBJECTS_MAX);
        let texts = [
            &mut archive.url,
            &mut archive.problem,
            &mut archive.release_blocked_by,
            &mut archive.deletion_problem,
            &mut archive.withheld_log,
            &mut archive.foreign_log,
        ];
        for text in texts
            .into_iter()
            .chain(&mut archive.damaged)
            .chain(&mut archive.lost)
        {
            *text = short(text);
        }
    }
    if let Some(check) = &mut health.unseal_check {
        check.problem = short(&check.problem);
        check.key = short(&check.key);
    }
    health.credentials.truncate(PROBLEMS_MAX);
    for one in &mut health.credentials {
        for text in [&mut one.kek_service, &mut one.error, &mut one.expiry] {
            *text = short(text);
        }
    }
    if let Some(kek) = &mut health.kek {
        kek.migration_next_step = short(&kek.migration_next_step);
        kek.migration_error = short(&kek.migration_error);
        kek.copies.truncate(PROBLEMS_MAX);
        for copy in &mut kek.copies {
            for text in [
                &mut copy.service,
                &mut copy.cause,
                &mut copy.error,
                &mut copy.next_step,
            ] {
                *text = short(text);
            }
        }
    }
    health
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Trouble;

    use super::*;

    #[test]
    fn the_latest_member_report_is_kept_and_bounded() {
        let healths = MemberHealth::default();
        let trouble = |what: &str| Trouble {
            id: "audit-sink".to_owned(),
            what: what.to_owned(),
        };
        let long = "x\u{1b}".repeat(10_000);
        let reported = Health {
            troubles: vec![trouble(&long); 1_000],
            ..Health::default()
        };
        healths.record_health(2, Some(reported));
        let known = healths.other_members_health().remove(&2).unwrap();
        assert_eq!(known.troubles.len(), PROBLEMS_MAX);
        assert_eq!(known.troubles[0].what, "x".repeat(TEXT_MAX));

        healths.record_health(2, Some(Health::default()));
        assert_eq!(
            healths.other_members_health().remove(&2),
            Some(Health::default())
        );
        healths.record_health(3, Some(Health::default()));
        healths.retain(|node| node == 3);
        assert_eq!(healths.other_members_health().len(), 1);
        healths.record_health(3, None);
        assert!(
            healths.other_members_health().is_empty(),
            "it runs an older release now"
        );
    }
}
