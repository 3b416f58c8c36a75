//! Marks the agent as not ready while it cannot serve its workloads.
//!
//! Each cause is reported under its own name within [`CHECK_INTERVAL`]. Missing sockets and the first update register
//! their own readiness conditions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{
    clock::{Clock, Timestamp},
    tls::SvidSource as _,
};
use mintmark_runtime::{
    readiness::{PendingCondition, Readiness},
    task::Tasks,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    agent_context::AgentContext,
    agent_svid::refusal::CurrentServerRefusal,
    cache::{
        AgentCache,
        state::{AgentDenial, AgentState},
    },
    server_tls::OwnSvid,
    trust::has_valid_anchor,
};

/// Maximum interval between checks. Polling is needed because a wall clock jump can expire SVIDs without any
/// notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct HealthMonitor {
    clock: Arc<dyn Clock>,
    cache: AgentCache,
    own: OwnSvid,
    server_refusal: CurrentServerRefusal,
    /// Whether any entry needs an SVID.
    needs_svids: watch::Receiver<bool>,
    readiness: Readiness,
    lacks_svids: bool,
    /// The latest expiry of any workload SVID at the previous check.
    last_expiry: Option<Timestamp>,
    /// The current reasons why the agent is not ready.
    causes: BTreeMap<&'static str, PendingCondition>,
}

impl HealthMonitor {
    /// Runs the first check immediately, so that an agent that cannot serve is never reported ready.
    #[must_use]
    pub fn new(
        context: &AgentContext,
        needs_svids: watch::Receiver<bool>,
        readiness: &Readiness,
    ) -> Self {
        let mut health = Self {
            clock: Arc::clone(&context.local_api.host.clock),
            cache: context.cache.clone(),
            own: context.own_svid.clone(),
            server_refusal: context.server_refusal.clone(),
            needs_svids,
            readiness: readiness.clone(),
            // If cached entries have no SVIDs, the SVIDs must have expired while the agent was stopped.
            lacks_svids: true,
            last_expiry: None,
            causes: BTreeMap::new(),
        };
        health.look();
        health
    }

    /// Checks periodically, and whenever `svid_version` changes.
    pub fn start(self, svid_version: watch::Receiver<u64>, tasks: &Tasks) {
        tasks.spawn(
            "health",
            self.watch(svid_version, tasks.cancellation_token()),
        );
    }

    async fn watch(mut self, mut identity: watch::Receiver<u64>, stop: CancellationToken) {
        let mut changes = true;
        let mut states = self.cache.watch();
        loop {
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                // The sender is dropped when a denied agent loses its identity. Keep checking.
                changed = identity.changed(), if changes => changes = changed.is_ok(),
                Ok(()) = states.changed() => {}
                Ok(()) = self.needs_svids.changed() => {}
                () = stop.cancelled() => return,
            }
            self.look();
        }
    }

    fn look(&mut self) {
        let causes = self.present();
        if causes.iter().eq(self.causes.keys()) {
            return;
        }
        tracing::info!(?causes, "the agent's readiness problems changed");
        self.causes.retain(|cause, _| causes.contains(cause));
        for cause in causes {
            let closed = self.causes.entry(cause);
            closed.or_insert_with(|| self.readiness.add_condition(cause));
        }
    }

    /// Whether all workload SVIDs have expired, as opposed to not having been issued yet. Expired SVIDs are dropped
    /// immediately, so this relies on the result of the previous check.
    fn is_svid_outage(&mut self, state: &AgentState, now: Timestamp) -> bool {
        let previous = std::mem::replace(&mut self.last_expiry, state.svids.last_expiry());
        let have_expired = match self.last_expiry {
            Some(last) => last < now,
            None => self.lacks_svids || previous.is_some_and(|last| last < now),
        };
        have_expired && *self.needs_svids.borrow()
    }

    fn present(&mut self) -> BTreeSet<&'static str> {
        let (state, now) = (self.cache.current(), self.clock.now());
        self.lacks_svids = self.is_svid_outage(&state, now);
        let own = self.own.svid();
        let bundle = state.trust_bundle();
        let causes = [
            ("banned", state.denial == Some(AgentDenial::Banned)),
            ("evicted", state.denial == Some(AgentDenial::Evicted)),
            ("refused", self.server_refusal.get().is_some()),
            (
                "own svid",
                own.is_none_or(|svid| svid.validity().not_after < now),
            ),
            (
                "trust bundle",
                bundle.is_some_and(|bundle| !has_valid_anchor(bundle, now)),
            ),
            ("workload svids", self.lacks_svids),
        ];
        let present = causes.into_iter().filter(|(_, is_present)| *is_present);
        present.map(|(cause, _)| cause).collect()
    }
}
