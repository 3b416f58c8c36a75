//! Decides whether this server can issue, and publishes that one result to readiness, peers, agents and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ca_server_api::health::clock_offset_ms;
use ca_server_api::metrics::Metrics;
use ca_server_api::{Admission, StatusReader};
use mintmark_access::own_svid::OwnSvid;
use mintmark_consensus::Consensus;
use mintmark_fanout::PushStreams;
use mintmark_identity::tls::SvidSource as _;
use mintmark_proto::issuance::{IssuanceBlocker, IssuanceBlockers};
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::readiness::{PendingCondition, Readiness};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::issuance::SvidIssuer;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The interval on a healthy server without other members, whose agents have nowhere to fail over to.
const SOLE_MEMBER_INTERVAL: Duration = Duration::from_millis(500);
/// How often the other members are evaluated. Their reports arrive no faster.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a loss of contact goes unreported. Requests wait out an election, which must not remove every server from
/// its load balancer.
const CONTACT_GRACE: Duration = Duration::from_secs(4);

pub struct IssuanceMonitor {
    pub issuer: Arc<SvidIssuer>,
    pub admission: Admission,
    pub own_svid: OwnSvid,
    pub status: StatusReader,
    pub push_streams: PushStreams,
    pub metrics: Metrics,
    pub readiness: Readiness,
}

impl IssuanceMonitor {
    /// Runs until `stop` is cancelled. `starting` keeps the server unready until the first evaluation.
    pub async fn run(self, starting: PendingCondition, stop: CancellationToken) {
        let consensus = &self.status.consensus;
        let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
        let mut conditions = BTreeMap::from([("start", starting)]);
        let mut contact = ContactGrace::default();
        let (mut previous, mut published_at) = (None::<IssuanceBlockers>, Instant::now());
        let mut has_issued = false;
        while schedule.next().await {
            let blockers = contact.filter(consensus.now(), self.current_blockers());
            if blockers.is_empty() && consensus.watch_status().borrow().members.len() == 1 {
                schedule.delay_next_run(SOLE_MEMBER_INTERVAL);
            }
            let offset_ms = clock_offset_ms(consensus.check_clock());
            consensus
                .member_health()
                .set_own_blockers(blockers.clone(), offset_ms);
            let has_changed = previous.as_ref() != Some(&blockers);
            if has_changed || published_at.elapsed() >= MEMBERS_INTERVAL {
                published_at = Instant::now();
                self.publish(&blockers);
            }
            if has_changed {
                log_changes(
                    consensus,
                    &previous.unwrap_or_default(),
                    &blockers,
                    has_issued,
                );
                has_issued |= blockers.is_empty();
                self.update_readiness(&mut conditions, &blockers, has_issued);
                previous = Some(blockers);
            }
        }
    }

    fn current_blockers(&self) -> IssuanceBlockers {
        let mut blockers = self.issuer.current_blockers();
        // The issuer notices the seal only if there is a key to decrypt.
        blockers.extend(
            self.status
                .seal
                .is_sealed()
                .then_some(IssuanceBlocker::Sealed),
        );
        // Any other blocker already explains why the SVID has expired.
        let now = self.status.clock.now();
        let lacks_svid = self
            .own_svid
            .svid()
            .is_none_or(|svid| blockers.is_empty() && svid.validity().not_after < now);
        blockers.extend(lacks_svid.then_some(IssuanceBlocker::NoServerSvid));
        let is_full = self.status.consensus.member_health().is_own_disk_full();
        blockers.extend(is_full.then_some(IssuanceBlocker::DiskFull));
        blockers
    }

    fn publish(&self, blockers: &IssuanceBlockers) {
        self.admission
            .set_disk_full(blockers.contains(&IssuanceBlocker::DiskFull));
        let members = self.status.blockers_by_member();
        self.metrics.set_issuance(blockers, &members);
        let can_another_issue = members.values().any(IssuanceBlockers::is_empty);
        let should_leave = blockers.iter().any(|blocker| match blocker {
            // Streams report a lost quorum sooner, and a connected agent does not need this server's SVID.
            IssuanceBlocker::NoQuorum | IssuanceBlocker::NoServerSvid => false,
            IssuanceBlocker::ClusterTimeAhead | IssuanceBlocker::DiskFull => can_another_issue,
            // An agent may reach a healthy server that this one cannot.
            other => !other.is_cluster_wide(),
        });
        self.push_streams.set_agents_should_leave(should_leave);
    }

    fn update_readiness(
        &self,
        conditions: &mut BTreeMap<&'static str, PendingCondition>,
        blockers: &IssuanceBlockers,
        has_issued: bool,
    ) {
        // All servers lack an authority at the same time. The next one may need the agents' acknowledgements or an
        // operator's import, and both arrive through a load balancer that routes only to ready servers.
        // Disks also fill together, and only an operator can shrink the audit log.
        let is_tolerated = |blocker: &IssuanceBlocker| match blocker {
            IssuanceBlocker::NoAuthority => has_issued,
            IssuanceBlocker::DiskFull => true,
            _ => false,
        };
        let pending = blockers.iter().filter(|blocker| !is_tolerated(blocker));
        let names = pending.map(|blocker| condition_name(*blocker));
        self.readiness
            .set_problems(blockers.iter().map(|blocker| blocker.id()).collect());
        // The new conditions are added before the old ones are dropped, so the server is never ready in between.
        *conditions = names
            .map(|name| (name, self.readiness.add_condition(name)))
            .collect();
    }
}

/// Returns the name under `pending` in the response of `/ready`. Released names take precedence over the blocker's ID.
const fn condition_name(blocker: IssuanceBlocker) -> &'static str {
    match blocker {
        IssuanceBlocker::NoQuorum => "quorum",
        IssuanceBlocker::NoAuthority => "authority",
        IssuanceBlocker::ClockSkewed | IssuanceBlocker::ClockUnknown => "clock",
        IssuanceBlocker::ClusterTimeAhead => "cluster time",
        IssuanceBlocker::Suspended => "restore to be confirmed",
        IssuanceBlocker::NoServerSvid => "own svid",
        other => other.id(),
    }
}

fn log_changes(
    consensus: &Consensus,
    before: &IssuanceBlockers,
    now: &IssuanceBlockers,
    has_issued: bool,
) {
    if now.is_empty() {
        tracing::info!("this server can issue SVIDs");
    }
    for blocker in now.difference(before) {
        match blocker {
            IssuanceBlocker::Suspended => log_hold(consensus),
            IssuanceBlocker::ClusterTimeAhead => tracing::error!(
                "the cluster's time is ahead of the system clocks: issuance is paused until they catch up; \
                 to reset it, see `mintmark help runbooks/wrong-clock`"
            ),
            IssuanceBlocker::DiskFull => tracing::error!(
                "the data disk is full, so issuance is paused; see `mintmark help runbooks/full-disk`"
            ),
            // The remaining blockers are normal during startup.
            _ if !has_issued => {}
            IssuanceBlocker::NoQuorum => tracing::warn!(
                "no quorum, so this server is not ready: most servers are stopped, unreachable or too slow, or \
                 this one is catching up; `mintmark cluster status` shows which of them respond"
            ),
            other => tracing::warn!(
                cause = other.description(),
                "this server cannot issue SVIDs; `mintmark doctor` shows the next step"
            ),
        }
    }
}

fn log_hold(consensus: &Consensus) {
    if let Some(held) = consensus.read(|state| state.issuance_hold().cloned()) {
        tracing::error!(
            agent = held.agent_id,
            "an agent has an SVID that the servers have no record of, so issuance is paused; if an older \
             copy of their data was restored intentionally, run `mintmark cluster confirm-restore --audit \
             FILE`"
        );
    }
}

/// When this server was last able to commit.
#[derive(Debug, Default)]
struct ContactGrace(Option<BootInstant>);

impl ContactGrace {
    /// Removes a loss of contact from `blockers` until it has lasted for [`CONTACT_GRACE`].
    fn filter(&mut self, now: BootInstant, mut blockers: IssuanceBlockers) -> IssuanceBlockers {
        if !blockers.iter().any(|one| one.is_loss_of_contact()) {
            self.0 = Some(now);
        } else if self.0.is_some_and(|last| now.since(last) < CONTACT_GRACE) {
            blockers.retain(|one| !one.is_loss_of_contact());
        } else if !blockers.contains(&IssuanceBlocker::LeaderUnreachable) {
            // The state is out of date, and the cluster may have a newer authority.
            blockers.remove(&IssuanceBlocker::NoAuthority);
        }
        blockers
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_brief_loss_of_contact_goes_unreported() {
        use IssuanceBlocker::{LeaderUnreachable, NoQuorum, Sealed};
        let (mut grace, clock) = (ContactGrace::default(), ManualClock::default());
        let mut reported = |found: &[IssuanceBlocker]| {
            Vec::from_iter(grace.filter(BootInstant::now(&clock), found.iter().copied().collect()))
        };
        assert_eq!(reported(&[NoQuorum]), [NoQuorum], "it never had contact");
        assert!(reported(&[]).is_empty());
        tokio::time::advance(CONTACT_GRACE / 2).await;
        assert_eq!(reported(&[Sealed, LeaderUnreachable]), [Sealed]);
        tokio::time::advance(CONTACT_GRACE / 2).await;
        assert_eq!(
            reported(&[NoQuorum]),
            [NoQuorum],
            "a new cause gets no new grace"
        );
        assert!(reported(&[]).is_empty());
        clock.sleep(CONTACT_GRACE);
        assert_eq!(reported(&[NoQuorum]), [NoQuorum], "the machine slept");
    }
}
