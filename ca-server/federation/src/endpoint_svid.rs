//! Selects the SVID that the bundle endpoint presents under the `https_spiffe` profile.
//!
//! A federated partner authenticates the endpoint with the last bundle that it fetched. An authority appears in every
//! bundle from its publication onwards, so the oldest authority still in the bundle can be verified by the most
//! partners. After a restore, the newest authority that partners had fetched is used instead, because they may have
//! seen the earlier authorities retired.

use std::sync::Arc;
use std::time::Duration;

use mintmark_access::own_svid::OwnSvid;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Clock;
use mintmark_identity::svid::x509::X509Svid;
use mintmark_identity::tls::SvidSource;
use mintmark_proto::mintmark::state::v1::AuthorityState;

/// How long before expiry an older SVID stops being presented, in case a partner's clock is ahead.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct EndpointSvid {
    pub(super) own_svid: OwnSvid,
    pub(super) consensus: Consensus,
    pub(super) clock: Arc<dyn Clock>,
}

impl SvidSource for EndpointSvid {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        let all = self.own_svid.by_authority();
        let now = self.clock.now();
        let needed_until = now.saturating_add(EXPIRY_MARGIN);
        let chosen = self.consensus.read(|state| {
            let usable = all.iter().filter_map(|issued| {
                let issuer = state.authority(&issued.authority_id)?;
                let is_usable =
                    matches!(issuer.state(), AuthorityState::Active | AuthorityState::Old)
                        && needed_until < issued.svid.validity().not_after;
                is_usable.then(|| (issued, state.was_fetched_before_restore(issuer, now)))
            });
            let usable: Vec<_> = usable.collect();
            let restored = usable.iter().rfind(|(_, was_fetched)| *was_fetched);
            restored.or(usable.first()).map(|(issued, _)| *issued)
        });
        let chosen = chosen.or(all.last());
        chosen.map(|issued| Arc::clone(&issued.svid))
    }
}
