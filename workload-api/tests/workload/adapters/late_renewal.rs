//! Rotations in which the peer renews later, and never replaces a connection itself, as with go-spiffe.

use std::sync::Arc;
use std::time::Duration;

use mintmark_workload_api::source::Settings;
use mintmark_workload_api::testing::FakeTrustDomain;
use mintmark_workload_api::types::{Clock as _, ManualClock, SystemClock};
use mintmark_workload_api::{AllowedPeers, X509Source};

use super::{HOUR, Workload, skip};

struct Rotation {
    clock: Arc<ManualClock>,
    old: FakeTrustDomain,
    new: FakeTrustDomain,
}

impl Rotation {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::new(SystemClock.now()));
        let old = FakeTrustDomain::at("example.org", clock.clone());
        clock.advance(HOUR);
        let new = FakeTrustDomain::at("example.org", clock.clone());
        Self { clock, old, new }
    }

    async fn start(&self, issuer: &FakeTrustDomain) -> Workload {
        let path = "/web";
        let agent = issuer.agent(&[path]);
        let mut svid = issuer.x509_svid(path, "", HOUR);
        svid.bundle = [self.old.anchor(), self.new.anchor()].concat();
        agent.api().say_x509(vec![svid], &[]);
        let mut settings = Settings::resolve(Some(&agent.address())).unwrap();
        settings.clock = self.clock.clone();
        let source = X509Source::start(settings).await.unwrap();
        let tls = source.mutual_tls(AllowedPeers::members_of(issuer.name.clone()));
        Workload {
            path,
            agent,
            source,
            tls,
        }
    }

    async fn renew(&self, workload: &Workload, issuer: &FakeTrustDomain) {
        workload.update(issuer, &[&self.old, &self.new], HOUR).await;
    }

    /// Returns whether new connections retire after a second, which must not depend on their direction.
    async fn retires_soon(&self, own: &Workload, peer: &Workload) -> bool {
        let tls = own.tls.clone().supervised();
        let mut ours = tls.listen("127.0.0.1:0").await.unwrap();
        let theirs = peer.tls.listen("127.0.0.1:0").await.unwrap();
        let outgoing = tls.connect(theirs.local_addr()).await.unwrap();
        let _peer = peer.tls.connect(ours.local_addr()).await.unwrap();
        let incoming = ours.accept().await.unwrap();
        tokio::task::yield_now().await;
        self.clock.advance(Duration::from_secs(1));
        skip(Duration::from_secs(1)).await;
        tokio::time::pause();
        let moment = Duration::from_millis(10);
        let notice = tokio::time::timeout(moment, outgoing.retiring()).await;
        assert_eq!(
            tokio::time::timeout(moment, incoming.retiring()).await,
            notice
        );
        tokio::time::resume();
        notice.is_ok()
    }
}

#[tokio::test]
async fn connections_are_replaced_until_the_peer_has_renewed() {
    for peer_changes_root in [true, false] {
        let rotation = Rotation::new();
        let own = rotation.start(&rotation.old).await;
        let peer = rotation.start(&rotation.old).await;
        assert!(!rotation.retires_soon(&own, &peer).await);
        rotation.renew(&own, &rotation.new).await;
        let started_later = rotation.start(&rotation.new).await;
        rotation.clock.advance(Duration::from_mins(5));
        assert!(rotation.retires_soon(&own, &peer).await);
        assert!(rotation.retires_soon(&started_later, &peer).await);
        assert!(!rotation.retires_soon(&peer, &own).await);

        let issuer = if peer_changes_root {
            &rotation.new
        } else {
            &rotation.old
        };
        rotation.renew(&peer, issuer).await;
        assert!(!rotation.retires_soon(&own, &peer).await);
        assert!(!rotation.retires_soon(&started_later, &peer).await);
    }
}

#[tokio::test]
async fn connections_settle_if_the_old_root_stays() {
    for (svid_age, period) in [(1, 10), (26, 1)] {
        let rotation = Rotation::new();
        let own = rotation.start(&rotation.old).await;
        let peer = rotation.start(&rotation.old).await;
        rotation.clock.advance(Duration::from_mins(svid_age));
        rotation.renew(&own, &rotation.new).await;
        assert!(rotation.retires_soon(&own, &peer).await);
        rotation.clock.advance(Duration::from_mins(period));
        assert!(!rotation.retires_soon(&own, &peer).await);
        let started_later = rotation.start(&rotation.new).await;
        assert!(!rotation.retires_soon(&started_later, &peer).await);
    }
}
