//! Renews this server's API identity.
//!
//! Always: it is issued through the log like any other SVID, verified by the bundle before it is shown,
//! and renewed at a time that is drawn once, or as soon as another authority signs; while renewal fails, the old one stays
//! as long as it is valid.
//!
//! Not here: issuing (`issuance`).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::bundle::BundleSet;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::rotation::renewal_time;
use mintmark_identity::svid::x509::X509Svid;
use mintmark_identity::tls::BundleSource;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::readiness::PendingCondition;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use rustls_pki_types::CertificateDer;

use super::identity_files::PeerKey;
use crate::own_svid::OwnSvid;
use crate::server_context::ServerContext;

/// How often the job looks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// First and longest pause after a failure. While the next authority is on its way nothing can be issued;
/// once it signs, agents may soon not believe the last one.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), CHECK_INTERVAL);

/// The bundle of our own trust domain, as it stands in the state now. Handshakes go by it, which lets nobody in: who
/// comes with an SVID of a revoked authority has to hear why that does not count. `request::caller` decides.
#[derive(Debug)]
pub struct CurrentBundle {
    consensus: Consensus,
    last: Mutex<(u64, Arc<BundleSet>)>,
}

impl CurrentBundle {
    /// Follows this consensus.
    #[must_use]
    pub fn new(consensus: Consensus) -> Self {
        Self {
            consensus,
            last: Mutex::default(),
        }
    }
}

impl BundleSource for CurrentBundle {
    fn bundles(&self) -> Arc<BundleSet> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = self.consensus.read(|state| {
            let sequence = state.bundle_sequence();
            (sequence != last.0).then(|| (sequence, state.trust_bundle()))
        });
        if let Some((sequence, bundle)) = changed {
            let mut set = BundleSet::new();
            if let Some(bundle) = bundle {
                set.insert(bundle);
            }
            *last = (sequence, Arc::new(set));
        }
        Arc::clone(&last.1)
    }
}

/// Keeps the identity fresh until the server ends. `gate` opens with the first one.
pub async fn keep_own_svid_fresh(
    context: ServerContext,
    own_svid: OwnSvid,
    pending_condition: PendingCondition,
) {
    let mut gate = Some(pending_condition);
    let mut due: Option<Timestamp> = None;
    let mut issued_by = String::new();
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut schedule = PeriodicSchedule::new(
        CHECK_INTERVAL,
        LoopWaker::new(),
        context.tasks.cancellation_token(),
    );
    while schedule.next().await {
        let now = context.host.clock.now();
        // Clients that know only the active authority, or the root above it, have to reach this server too. And
        // nobody trusts a tainted one for long.
        let is_current = context.consensus.read(|state| {
            let signing = state.active_authority(AuthorityKind::X509);
            let issuer = state.authority(&issued_by);
            issuer.is_some_and(|issuer| !issuer.tainted)
                && signing.is_none_or(|signing| signing.id == issued_by)
        });
        if is_current && due.is_some_and(|due| now < due) {
            continue;
        }
        match renew(&context).await {
            Ok((svid, authority)) => {
                let draw = draw_u64(context.host.entropy.as_ref());
                due = Some(renewal_time(svid.validity(), draw));
                issued_by = authority;
                context
                    .metrics
                    .set_own_svid_expiry(svid.validity().not_after.unix_secs());
                own_svid.set(svid);
                backoff.reset();
                if let Some(gate) = gate.take() {
                    gate.complete();
                }
            }
            Err(error) => {
                tracing::debug!(%error, "the server's own SVID is not renewed yet");
                let draw = draw_u64(context.host.entropy.as_ref());
                schedule.delay_next_run(backoff.next_delay(draw));
            }
        }
    }
}

async fn renew(context: &ServerContext) -> Result<(X509Svid, String), String> {
    let key = PeerKey::generate().ok_or("a key cannot be made")?;
    let (private, csr) = key.into_parts();
    let issued = context
        .issuer
        .issue_server_svid(csr)
        .await
        .map_err(|error| describe_with_causes(&error))?;
    let certificates = issued.chain.into_iter().map(CertificateDer::from).collect();
    let svid = X509Svid::new(certificates, private).map_err(|error| error.to_string())?;
    Ok((svid, issued.authority_id))
}
