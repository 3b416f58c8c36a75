//! Tracks member reachability from the polls that [`super::compare`] sends every second, and logs changes.
//!
//! - A member is marked unreachable immediately if it refuses a connection, since that cannot be caused by high load.
//! - A slow member is considered reachable until [`SILENCE_MAX`] has elapsed, because it may just be busy.
//! - In both cases, nothing is logged until that period has elapsed, so a restart does not produce a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::error_text::describe_with_causes;
use parking_lot::{Mutex, MutexGuard};

use super::member_addresses::RemoteMember;
use super::type_config::NodeId;

/// How long a member may be unresponsive before it is considered unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The last contact with each member. Clones share state.
#[derive(Clone)]
pub struct MemberReachability(Arc<Shared>);

struct Shared {
    own_node_id: NodeId,
    wall_clock: Arc<dyn Clock>,
    seen: Mutex<BTreeMap<NodeId, LastContact>>,
}

#[derive(Debug)]
struct LastContact {
    /// Time of the last response, or of the first poll.
    since: BootInstant,
    /// Whether the member has responded and shown no sign of stopping since then.
    is_there: bool,
    /// Whether it has been logged as unreachable.
    is_missed: bool,
}

impl MemberReachability {
    #[must_use]
    pub fn new(own_node_id: NodeId, wall_clock: Arc<dyn Clock>) -> Self {
        let seen = Mutex::default();
        Self(Arc::new(Shared {
            own_node_id,
            wall_clock,
            seen,
        }))
    }

    /// Returns the reachable members, including this one.
    #[must_use]
    pub fn reachable_members(&self) -> BTreeSet<NodeId> {
        let (seen, now) = (self.lock(), self.now());
        let there = seen.iter().filter(|(_, member)| {
            let age = now.since(member.since);
            member.is_there && age <= SILENCE_MAX
        });
        let there = there.map(|(node, _)| *node);
        there.chain([self.0.own_node_id]).collect()
    }

    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().retain(|node, _| is_member(*node));
    }

    pub fn record_answer(&self, member: &RemoteMember) {
        let seen = LastContact {
            since: self.now(),
            is_there: true,
            is_missed: false,
        };
        let before = self.lock().insert(member.node, seen);
        if before.is_some_and(|before| before.is_missed) {
            let RemoteMember { node, address } = member;
            tracing::info!(node, address, "the other server is reachable again");
        }
    }

    pub fn record_failure(&self, member: &RemoteMember, error: &(dyn Error + 'static)) {
        let now = self.now();
        let mut seen = self.lock();
        let known = seen.entry(member.node).or_insert(LastContact {
            since: now,
            is_there: false,
            is_missed: false,
        });
        known.is_there &= !is_nobody_there(error);
        if known.is_missed || now.since(known.since) < SILENCE_MAX {
            return;
        }
        known.is_missed = true;
        drop(seen);
        let RemoteMember { node, address } = member;
        tracing::warn!(
            node,
            address,
            error = describe_with_causes(error),
            "another server is unreachable: start it if it has stopped (`mintmark server run`), or check the \
             network; `mintmark cluster status` shows which servers are reachable"
        );
    }

    fn now(&self) -> BootInstant {
        BootInstant::now(&*self.0.wall_clock)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, LastContact>> {
        self.0.seen.lock()
    }
}

/// Returns true if the connection was refused or the host is unreachable. An overloaded server never causes this,
/// because the kernel accepts connections on its behalf.
fn is_nobody_there(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.any(|cause| {
        let kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
        matches!(
            kind,
            Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable)
        )
    })
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn two() -> (MemberReachability, RemoteMember, Arc<ManualClock>) {
        let wall_clock = Arc::new(ManualClock::default());
        let member = RemoteMember {
            node: 2,
            address: "two:8082".to_owned(),
        };
        (
            MemberReachability::new(1, wall_clock.clone()),
            member,
            wall_clock,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_member_answers_for_five_seconds_and_one_that_refuses_is_gone_at_once() {
        let (presence, member, _) = two();
        let slow = io::Error::from(io::ErrorKind::TimedOut);
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(
            presence.reachable_members(),
            [1].into(),
            "it was never heard"
        );
        presence.record_answer(&member);
        for _ in 0..5 {
            presence.record_failure(&member, &slow);
            assert_eq!(presence.reachable_members(), [1, 2].into());
            tokio::time::advance(SECOND).await;
        }
        tokio::time::advance(SECOND).await;
        assert_eq!(presence.reachable_members(), [1].into());
        presence.record_answer(&member);
        assert_eq!(presence.reachable_members(), [1, 2].into());
        presence.record_failure(&member, &refused);
        assert_eq!(presence.reachable_members(), [1].into());
        presence.record_failure(&member, &slow);
        assert_eq!(
            presence.reachable_members(),
            [1].into(),
            "that is no sign of life"
        );
        presence.record_answer(&member);
        assert_eq!(presence.reachable_members(), [1, 2].into());
    }

    #[tokio::test(start_paused = true)]
    async fn members_may_be_gone_after_this_machine_slept() {
        let (presence, member, wall_clock) = two();
        presence.record_answer(&member);
        wall_clock.sleep(SECOND * 60);
        assert_eq!(presence.reachable_members(), [1].into());
    }
}
