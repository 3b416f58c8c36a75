//! Reports whether the agent can serve its workloads.
//!
//! Responsible for: looking for each cause why they are not, and holding readiness back while it lasts. Always holds: a
//! cause is told within [`CHECK_INTERVAL`], under a name of its own. Not here: sockets that are gone and the first update, which
//! hold readiness back themselves; telling probes (`listeners`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mintmark_identity::{clock::Clock, tls::SvidSource as _};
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
        rotation_plan::{RotationPlanInputs, is_svid_outage},
        state::AgentDenial,
    },
    server_tls::OwnSvid,
    trust::has_valid_anchor,
};

/// How often it looks. Time alone makes an SVID expire, and a clock that is set wakes nobody.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Watches one agent.
#[derive(Debug)]
pub struct HealthMonitor {
    clock: Arc<dyn Clock>,
    cache: AgentCache,
    own: OwnSvid,
    server_refusal: CurrentServerRefusal,
    cache_limit: usize,
    readiness: Readiness,
    lacks_svids: bool,
    /// What keeps the agent from being ready now.
    causes: BTreeMap<&'static str, PendingCondition>,
}

impl HealthMonitor {
    /// Looks for the first time, so that an agent that cannot serve is at no moment ready.
    #[must_use]
    pub fn new(context: &AgentContext, cache_limit: usize, readiness: &Readiness) -> Self {
        let mut health = Self {
            clock: Arc::clone(&context.local_api.host.clock),
            cache: context.cache.clone(),
            own: context.own_svid.clone(),
            server_refusal: context.server_refusal.clone(),
            cache_limit,
            readiness: readiness.clone(),
            // The SVIDs of entries that were on disk expired there.
            lacks_svids: true,
            causes: BTreeMap::new(),
        };
        health.look();
        health
    }

    /// Goes on looking, and does so at once when the agent's `svid_version` changes.
    pub fn start(self, svid_version: watch::Receiver<u64>, tasks: &Tasks) {
        tasks.spawn(
            "health",
            self.watch(svid_version, tasks.cancellation_token()),
        );
    }

    async fn watch(mut self, mut identity: watch::Receiver<u64>, stop: CancellationToken) {
        let mut changes = true;
        loop {
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                // An agent that is denied has no identity any more, and goes on being denied.
                changed = identity.changed(), if changes => changes = changed.is_ok(),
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
        tracing::info!(
            ?causes,
            "what keeps this agent from being ready has changed"
        );
        self.causes.retain(|cause, _| causes.contains(cause));
        for cause in causes {
            let closed = self.causes.entry(cause);
            closed.or_insert_with(|| self.readiness.add_condition(cause));
        }
    }

    fn present(&mut self) -> BTreeSet<&'static str> {
        let (state, requested_entries) = (self.cache.current(), self.cache.requested_entries());
        let now = self.clock.now();
        self.lacks_svids = self.cache.with_progress(|progress| {
            let inputs = RotationPlanInputs {
                state: &state,
                requested_entries: &requested_entries,
                progress,
                cache_limit: self.cache_limit,
                now,
            };
            is_svid_outage(&inputs, self.lacks_svids)
        });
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
