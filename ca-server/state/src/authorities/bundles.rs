//! Derives the trust bundle, and the set of authorities that the cluster itself trusts, from the authorities.
//!
//! The sequence number is epoch · 2^40 + n, where n increases by one whenever the rest of the bundle changes. Since
//! format 5, it also increases when the cluster's own authorities change, because the bundle does not reflect those
//! changes under an upstream root. Since format 9, it increases when the trust-domain key is replaced. It does not
//! change otherwise. Bundle encodings are in `mintmark_identity`.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate, DEFAULT_REFRESH_PERIOD, JwtAuthority};
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::bundle::post_quantum_root;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, PqMode, Settings};

use crate::State;
use crate::authorities::{Authorities, is_in_bundle};
use crate::core::apply_context::ApplyContext;
use crate::core::event::Event;
use crate::core::format::FORMAT_RELEASE_0_3;

/// Number of low-order bits of a sequence number that hold the counter. The remaining bits hold the epoch.
const COUNTER_BITS: u32 = 40;

/// Minimum refresh hint. A shorter one would flood the servers.
const REFRESH_MIN: Duration = Duration::from_secs(1);

/// The current bundle, the cluster's own authorities, and how often they have changed in this epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TrustDomainBundle {
    trust: Arc<ClusterAuthorities>,
    change_count: u64,
}

impl TrustDomainBundle {
    /// Builds the bundle of these authorities after `bundle_change_count` changes.
    pub(crate) fn from_authorities(
        trust_domain: &TrustDomain,
        authorities: &Authorities,
        settings: &Settings,
        epoch: u64,
        bundle_change_count: u64,
    ) -> Self {
        let mut members: Vec<&Authority> = authorities
            .iter()
            .filter(|authority| is_in_bundle(authority))
            .collect();
        members.sort_by_key(|authority| (authority.prepared_at_ms, &authority.id));
        let mut bundle = Bundle::empty(trust_domain.clone());
        let foreign = authorities.foreign().filter(|one| is_in_bundle(one));
        for authority in members.iter().copied().chain(foreign) {
            // These conversions were validated when the authority was accepted.
            match authority.kind() {
                AuthorityKind::X509 => {
                    let anchor = BundleCertificate::try_from(authority).ok();
                    // Several authorities may share one root.
                    let is_new = |new: &BundleCertificate| {
                        bundle
                            .x509
                            .iter()
                            .all(|one| one.certificate != new.certificate)
                    };
                    let anchor = anchor.filter(is_new);
                    bundle.x509.extend(anchor);
                    bundle.post_quantum.extend(post_quantum_root(authority));
                }
                AuthorityKind::Jwt => bundle.jwt.extend(JwtAuthority::try_from(authority).ok()),
                AuthorityKind::Wit => bundle.wit.extend(JwtAuthority::try_from(authority).ok()),
                AuthorityKind::Unspecified => {}
            }
        }
        bundle.sequence = Some(sequence(epoch, bundle_change_count));
        bundle.refresh_hint = Some(refresh_hint(settings));
        let trust = ClusterAuthorities::new(Arc::new(bundle), certificates(members));
        Self {
            trust: Arc::new(
                trust.with_post_quantum(has_post_quantum_channels(authorities, settings)),
            ),
            change_count: bundle_change_count,
        }
    }

    pub(crate) fn change_count(&self) -> u64 {
        self.change_count
    }
}

/// Returns the certificates of the X.509 authorities in the given set.
fn certificates<'a>(
    authorities: impl IntoIterator<Item = &'a Authority>,
) -> impl Iterator<Item = &'a [u8]> {
    let signers = authorities.into_iter();
    let signers = signers.filter(|authority| authority.kind() == AuthorityKind::X509);
    let all = signers.flat_map(|one| [&one.certificate[..], &one.post_quantum_certificate]);
    all.filter(|certificate| !certificate.is_empty())
}

/// Whether clients must require ML-DSA from servers. A gap between two active authorities does not lift the requirement.
fn has_post_quantum_channels(authorities: &Authorities, settings: &Settings) -> bool {
    let has_root = |one: &Authority| is_in_bundle(one) && !one.post_quantum_certificate.is_empty();
    let active = authorities.active(AuthorityKind::X509);
    settings.pq() == PqMode::Full
        && active.map_or_else(|| authorities.iter().any(has_root), has_root)
}

/// Returns a tenth of the CA's TTL, clamped to between one second and five minutes.
fn refresh_hint(settings: &Settings) -> Duration {
    let tenth = Duration::from_secs(settings.ca_ttl_seconds / 10);
    tenth.clamp(REFRESH_MIN, DEFAULT_REFRESH_PERIOD)
}

fn sequence(epoch: u64, counter: u64) -> u64 {
    (epoch << COUNTER_BITS).saturating_add(counter)
}

impl State {
    /// Returns the trust bundle that workloads receive, or `None` before initialisation. Do not authenticate callers
    /// with it; use [`Self::cluster_authorities`].
    #[must_use]
    pub fn trust_bundle(&self) -> Option<Arc<Bundle>> {
        let cluster = self.cluster.as_ref()?;
        Some(Arc::clone(cluster.bundle().trust.bundle()))
    }

    /// Returns the cluster's own unrevoked authorities, which are used to authenticate callers. The value is rebuilt on
    /// every change, and is `None` before initialisation.
    #[must_use]
    pub fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        let cluster = self.cluster.as_ref()?;
        Some(Arc::clone(&cluster.bundle().trust))
    }

    /// Builds a trust set from the authorities that match `is_included`, even if they are no longer in use, and from
    /// `vouched_authorities`, which were lost from this state.
    #[must_use]
    pub fn trust_from_authorities(
        &self,
        is_included: impl Fn(&Authority) -> bool,
        vouched_authorities: &[Authority],
    ) -> Option<ClusterAuthorities> {
        let mut bundle = Bundle::empty(self.trust_domain()?.clone());
        let known = self
            .authorities(AuthorityKind::X509)
            .filter(|one| is_included(one));
        let vouched_authorities = vouched_authorities
            .iter()
            .filter(|one| one.kind() == AuthorityKind::X509);
        let trusted: Vec<_> = known.chain(vouched_authorities).collect();
        let anchors = trusted.iter().map(|one| BundleCertificate::try_from(*one));
        bundle.x509 = anchors.filter_map(Result::ok).collect();
        bundle.post_quantum = trusted
            .iter()
            .copied()
            .filter_map(post_quantum_root)
            .collect();
        Some(ClusterAuthorities::new(
            Arc::new(bundle),
            certificates(trusted),
        ))
    }

    /// Returns the bundle document for agents and operator tools. It lists the cluster's own authorities once all
    /// servers support that.
    #[must_use]
    pub fn bundle_document(&self) -> Option<Vec<u8>> {
        let trust = self.cluster_authorities()?;
        Some(if self.format_version() >= FORMAT_RELEASE_0_3 {
            trust.to_document()
        } else {
            trust.bundle().to_document()
        })
    }

    /// Sequence number of the trust bundle; 0 before initialisation.
    #[must_use]
    pub fn bundle_sequence(&self) -> u64 {
        self.trust_bundle()
            .and_then(|bundle| bundle.sequence)
            .unwrap_or(0)
    }

    /// Updates the bundle to match the authorities and settings.
    pub(crate) fn refresh_bundle(&mut self, context: &mut ApplyContext<'_>) {
        let is_told = self.format_version() >= FORMAT_RELEASE_0_3;
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let next = cluster.next_bundle(&self.authorities);
        let present = &cluster.bundle().trust;
        let is_same = next.trust.has_same_authorities(present);
        if next.trust.bundle().differs_from(present.bundle()) || is_told && !is_same {
            cluster.publish_bundle(next);
            context.emit(Event::BundleChanged);
        } else if !is_same {
            let trust = next.trust.with_bundle(Arc::clone(present.bundle()));
            cluster.publish_bundle(TrustDomainBundle {
                trust: Arc::new(trust),
                change_count: cluster.bundle().change_count,
            });
        }
        // An authority counts as published even if its root was already in the bundle.
        let sequence = self.bundle_sequence();
        self.authorities.record_bundle_sequence(sequence);
        self.record_safe_bundle(context);
    }

    /// Republishes the bundle with the next sequence number, so that agents receive and acknowledge it again.
    pub(crate) fn announce_cluster_trust(&mut self, context: &mut ApplyContext<'_>) {
        let clusters = self.cluster.as_mut();
        if let Some(cluster) = clusters.filter(|one| !one.bundle().trust.bundle().is_empty()) {
            cluster.publish_bundle(cluster.next_bundle(&self.authorities));
            context.emit(Event::BundleChanged);
        }
    }
}
