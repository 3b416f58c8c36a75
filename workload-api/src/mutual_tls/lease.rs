//! The period for which a handshake's result remains valid.
//!
//! A lease first *retires*, which tells the connection's owner to move to a new connection, and later *ends*, which
//! fails all I/O. Its task wakes only for an update from the agent or for a deadline.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::svid::x509::verify::{Usage, VerifiedX509Svid};
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use rustls_pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::error::SourceError;
use crate::source::x509::{X509Context, X509Source};

/// How long running requests may continue after a revocation. An honest peer that uses another library still has
/// connections with its previous SVID.
const REVOCATION_DRAIN: Duration = Duration::from_millis(500);
/// How long a connection takes new requests if its peer has yet to leave an outgoing root. Only a new handshake shows
/// that it has, and the revocation can follow five seconds later.
const OUTGOING_ROOT_USE: Duration = Duration::from_secs(1);

/// The local side of a handshake. It must be captured beforehand, so that a renewal during the handshake is noticed.
#[derive(Debug)]
pub(super) struct LocalIdentity {
    source: X509Source,
    svid: Arc<X509Svid>,
    anchor_id: String,
}

impl LocalIdentity {
    pub(super) fn capture(source: &X509Source) -> Result<Self, SourceError> {
        let (svid, anchor_id) = source.svid_and_anchor_id()?;
        Ok(Self {
            source: source.clone(),
            svid,
            anchor_id,
        })
    }

    /// The Workload API does not announce a revocation, but agents move their SVIDs to another root before it.
    fn is_superseded(&self) -> bool {
        !self
            .source
            .svid_and_anchor_id()
            .is_ok_and(|(svid, anchor_id)| {
                anchor_id == self.anchor_id && svid.spiffe_id() == self.svid.spiffe_id()
            })
    }
}

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) retiring: CancellationToken,
    pub(super) ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl Lease {
    pub(super) fn start(
        local: LocalIdentity,
        chain: Vec<CertificateDer<'static>>,
        usage: Usage,
        retiring: CancellationToken,
    ) -> io::Result<Self> {
        let peer = Peer::verify(&local.source, chain, usage).map_err(io::Error::other)?;
        let ended = CancellationToken::new();
        // The guard also ends the lease if the task's runtime shuts down.
        let (retire, end) = (retiring.clone(), ended.clone().drop_guard());
        let task = Handle::current().spawn(async move {
            let id = peer.svid.spiffe_id.clone();
            let outcome = supervise(&local, peer, &retire).await;
            retire.cancel();
            if let Err(error) = outcome {
                tokio::time::sleep(REVOCATION_DRAIN).await;
                let error: &dyn std::error::Error = &error;
                tracing::warn!(peer = %id, error, "closing a connection whose peer is no longer trusted");
            } else {
                tracing::info!(peer = %id, "closing a connection because the peer's SVID has expired");
            }
            drop(end);
        });
        Ok(Self {
            retiring,
            ended,
            _task: AbortOnDropHandle::new(task),
        })
    }
}

struct Peer {
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    svid: VerifiedX509Svid,
    verified_with: Arc<X509Context>,
}

impl Peer {
    fn verify(
        source: &X509Source,
        chain: Vec<CertificateDer<'static>>,
        usage: Usage,
    ) -> Result<Self, SourceError> {
        let context = source.context()?;
        let svid = context
            .bundles()
            .verify(&chain, source.clock().now(), usage)?;
        Ok(Self {
            chain,
            usage,
            svid,
            verified_with: context,
        })
    }

    /// Checks signatures only if the peer's root has changed, because every connection handles every update.
    fn reverify(mut self, source: &X509Source) -> Result<Self, SourceError> {
        let context = source.context()?;
        if self.roots(&context).next().is_none()
            || !self.roots(&context).eq(self.roots(&self.verified_with))
        {
            return Self::verify(source, self.chain, self.usage);
        }
        self.verified_with = context;
        Ok(self)
    }

    fn roots<'a>(&'a self, context: &'a X509Context) -> impl Iterator<Item = &'a [u8]> {
        let bundle = context
            .bundles()
            .as_set()
            .get(self.svid.spiffe_id.trust_domain());
        bundle
            .into_iter()
            .flat_map(|bundle| bundle.all_x509_authorities())
            .filter(|root| root.id() == self.svid.anchor_id)
            .map(|root| root.certificate.as_slice())
    }
}

/// Returns when the peer's SVID has expired, or with an error as soon as it no longer verifies.
async fn supervise(
    local: &LocalIdentity,
    mut peer: Peer,
    retiring: &CancellationToken,
) -> Result<(), SourceError> {
    let clock = local.source.clock();
    let retire_at = retirement_time(local, &peer);
    let mut updates = local.source.watch();
    loop {
        peer = peer.reverify(&local.source)?;
        let (now, expiry) = (clock.now(), peer.svid.chain_validity.not_after);
        if now >= expiry {
            return Ok(());
        }
        if now >= retire_at || local.is_superseded() {
            retiring.cancel();
        }
        let deadline = if retiring.is_cancelled() {
            expiry
        } else {
            retire_at.min(expiry)
        };
        let due = Instant::now() + deadline.since(now);
        let wake_at = local.source.grace_end().map_or(due, |end| end.min(due));
        tokio::select! {
            Some(_) = updates.next() => {}
            () = tokio::time::sleep_until(wake_at) => {}
        }
    }
}

/// A share of the remaining time instead of a fixed margin, so that a peer that cannot renew does not reconnect for
/// every request. Clients go first, because they can switch without racing a request.
fn retirement_time(local: &LocalIdentity, peer: &Peer) -> Timestamp {
    let settings = local.source.settings();
    let now = settings.clock.now();
    if peer.svid.anchor_id != local.anchor_id
        && local
            .source
            .outgoing_roots()
            .awaits_renewal(&peer.svid, now)
    {
        return now.saturating_add(OUTGOING_ROOT_USE);
    }
    let remaining = peer
        .svid
        .chain_validity
        .intersection(local.svid.validity())
        .remaining(now);
    let earliest = if peer.usage == Usage::Server {
        700
    } else {
        800
    };
    let jitter = u32::try_from(draw_u64(&*settings.entropy) % 100).unwrap_or_default();
    now.saturating_add(remaining / 1000 * (earliest + jitter))
}
