//! Renews this server's own SVID.
//!
//! The SVID is issued through the log like any other, and is renewed at a randomized time or as soon as a different
//! authority becomes active. If renewal fails, the server keeps presenting the old SVID.

use std::sync::Arc;
use std::time::Duration;

use ca_server_api::metrics::Metrics;
use mintmark_access::own_svid::OwnSvid;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::rotation::renewal_time;
use mintmark_identity::svid::x509::X509Svid;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::issuance::SvidIssuer;
use rustls_pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use super::identity_files::PeerKey;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff limits, kept short. Nothing can be issued until the next authority is active, and agents may stop trusting
/// the previous one soon after.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), CHECK_INTERVAL);

/// Where the SVID is stored, and the DNS names it must include for clients that perform hostname verification.
pub struct OwnSvidTarget {
    pub own_svid: OwnSvid,
    pub dns_names: Vec<String>,
}

/// Renews the SVID until shutdown.
pub async fn keep_own_svid_fresh(
    host: Host,
    consensus: Consensus,
    issuer: Arc<SvidIssuer>,
    metrics: Metrics,
    target: OwnSvidTarget,
    stop: CancellationToken,
) {
    let mut due: Option<Timestamp> = None;
    let mut issued_by = String::new();
    let mut is_complete = true;
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
    while schedule.next().await {
        let now = host.clock.now();
        // Clients that trust only the active authority or its root must also be able to connect to this server, and a
        // tainted authority will soon be distrusted.
        let is_current = consensus.read(|state| {
            let signing = state.active_authority(AuthorityKind::X509);
            let issuer = state.authority(&issued_by);
            issuer.is_some_and(|issuer| !issuer.tainted)
                && signing.is_none_or(|signing| signing.id == issued_by)
        });
        if is_current && due.is_some_and(|due| now < due) {
            is_complete = is_complete || renew_post_quantum(&consensus, &issuer, &target).await;
            continue;
        }
        match renew(&issuer, KeyAlgorithm::EcP256, &target.dns_names).await {
            Ok((svid, authority)) => {
                // This comes first, because the classical SVID makes the server ready.
                is_complete = renew_post_quantum(&consensus, &issuer, &target).await;
                let draw = draw_u64(host.entropy.as_ref());
                due = Some(renewal_time(svid.validity(), draw));
                issued_by.clone_from(&authority);
                metrics.set_own_svid_expiry(svid.validity().not_after.unix_secs());
                target.own_svid.set(svid, authority, now);
                backoff.reset();
            }
            Err(error) => {
                tracing::debug!(%error, "cannot renew the server's own SVID yet");
                let draw = draw_u64(host.entropy.as_ref());
                schedule.delay_next_run(backoff.next_delay(draw));
            }
        }
    }
}

/// Renews the ML-DSA SVID, or drops it if the active authority cannot issue one. Returns false if it must be retried.
///
/// This follows the authority instead of the setting, so that clients can still connect to learn that it was turned off.
async fn renew_post_quantum(
    consensus: &Consensus,
    issuer: &SvidIssuer,
    target: &OwnSvidTarget,
) -> bool {
    let is_classical = consensus.read(|state| {
        let active = state.active_authority(AuthorityKind::X509);
        active.is_none_or(|active| active.post_quantum_certificate.is_empty())
    });
    if is_classical {
        target.own_svid.set_post_quantum(None);
        return true;
    }
    renew(issuer, KeyAlgorithm::MlDsa65, &target.dns_names)
        .await
        .map(|(svid, _)| target.own_svid.set_post_quantum(Some(svid)))
        .inspect_err(|error| tracing::debug!(%error, "cannot renew the server's ML-DSA SVID yet"))
        .is_ok()
}

async fn renew(
    issuer: &SvidIssuer,
    algorithm: KeyAlgorithm,
    dns_names: &[String],
) -> Result<(X509Svid, String), String> {
    let key = PeerKey::generate(algorithm).ok_or("cannot generate a key")?;
    let (private, csr) = key.into_parts();
    let issued = issuer
        .issue_server_svid(csr, dns_names)
        .await
        .map_err(|error| describe_with_causes(&error))?;
    let certificates = issued.chain.into_iter().map(CertificateDer::from).collect();
    let svid = X509Svid::new(certificates, private).map_err(|error| error.to_string())?;
    Ok((svid, issued.authority_id))
}
