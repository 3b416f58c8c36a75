//! What members say of themselves, for operators.
//!
//! Responsible for: the health of this member, and what each of the others said last. Always holds: nothing is decided by
//! it, and no member can fill another's memory with it. Not here: carrying it between members ([`super::compare`]), and
//! what it consists of (`ca_server::health`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_proto::mintmark::cluster::v1::Health;
use mintmark_state::SERVERS_MAX;

use super::type_config::NodeId;

/// Most troubles that a member may tell.
const TROUBLES_MAX: usize = 16;
/// Longest text of one, in characters.
const TEXT_MAX: usize = 400;

/// By member. A clone shares it.
#[derive(Debug, Clone, Default)]
pub struct MemberHealth(Arc<Mutex<KnownHealth>>);

#[derive(Debug, Default)]
struct KnownHealth {
    own: Health,
    others: BTreeMap<NodeId, Health>,
}

impl MemberHealth {
    /// Sets the health of this member.
    pub fn set_own_health(&self, health: Health) {
        self.lock().own = bounded(health);
    }

    /// This member's own.
    #[must_use]
    pub fn own_health(&self) -> Health {
        self.lock().own.clone()
    }

    /// What the others said last, also those that have fallen silent since.
    #[must_use]
    pub fn other_members_health(&self) -> BTreeMap<NodeId, Health> {
        self.lock().others.clone()
    }

    /// Notes what a member says of itself. Earlier releases say nothing.
    pub fn record_health(&self, member: NodeId, reported: Option<Health>) {
        let mut known = self.lock();
        match reported {
            Some(health) => known.others.insert(member, bounded(health)),
            None => known.others.remove(&member),
        };
    }

    /// Forgets former members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().others.retain(|node, _| is_member(*node));
    }

    fn lock(&self) -> MutexGuard<'_, KnownHealth> {
        // Every critical section leaves the values whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Short, and without characters that would change a terminal.
fn bounded(mut health: Health) -> Health {
    let short = |text: &str| -> String {
        let shown = text.chars().filter(|shown| !shown.is_control());
        shown.take(TEXT_MAX).collect()
    };
    health.clock = short(&health.clock);
    health.troubles.truncate(TROUBLES_MAX);
    health.replication.truncate(SERVERS_MAX);
    for trouble in &mut health.troubles {
        trouble.id = short(&trouble.id);
        trouble.what = short(&trouble.what);
    }
    health
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Trouble;

    use super::*;

    #[test]
    fn the_last_word_of_a_member_counts_and_is_short() {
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
        assert_eq!(known.troubles.len(), TROUBLES_MAX);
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
