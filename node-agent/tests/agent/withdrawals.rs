//! Every kind of withdrawal against every consumer, while the agent's server is healthy, stale or silent.
//!
//! Each consumer keeps its last message until it is told otherwise, as real clients do.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use mintmark_proto::spiffe::workload::{JwtBundlesRequest, JwtsvidRequest, X509BundlesRequest};
use prost::Message;
use tokio::time::sleep;
use tonic::{Code, Streaming};

use crate::{
    broker,
    fake_server::{Authority, FakeServer},
    harness::{Bed, entry, next, within},
    sds::{Envoy, is_placeholder, request},
    workload_api::foreign,
    workload_secrets::watch,
};

const ID: &str = "spiffe://example.org/apps/a";
const PARTNER: &str = "spiffe://partner.test";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Withdrawal {
    Ban,
    OneEntry,
    AllEntries,
    Federation,
    Authority,
}

impl Withdrawal {
    const ALL: [Self; 5] = [
        Self::Ban,
        Self::OneEntry,
        Self::AllEntries,
        Self::Federation,
        Self::Authority,
    ];

    /// The consumers that hold the withdrawn data, in sorted order.
    const fn consumers(self) -> &'static [&'static str] {
        match self {
            Self::Ban | Self::OneEntry | Self::AllEntries => &[
                "broker",
                "default",
                "jwt",
                "secret",
                "secret:db",
                ID,
                "x509",
            ],
            Self::Federation => &[
                "ALL",
                "broker",
                "jwt bundles",
                PARTNER,
                "x509",
                "x509 bundles",
            ],
            Self::Authority => &[
                "ALL",
                "ROOTCA",
                "broker",
                "jwt",
                "jwt bundles",
                "x509",
                "x509 bundles",
            ],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum OwnServer {
    Healthy,
    Stale,
    Silent,
}

/// The bytes that each consumer holds. Envoy's streams are named after their resource.
#[derive(Clone, Default)]
struct Consumers(Arc<Mutex<BTreeMap<&'static str, Vec<u8>>>>);

impl Consumers {
    async fn connect(bed: &Bed) -> Self {
        let all = Self::default();
        all.follow("x509", bed.x509().await.unwrap()).await;
        let stream = bed.client().fetch_x509_bundles(X509BundlesRequest {}).await;
        all.follow("x509 bundles", stream.unwrap().into_inner())
            .await;
        let stream = bed.client().fetch_jwt_bundles(JwtBundlesRequest {}).await;
        all.follow("jwt bundles", stream.unwrap().into_inner())
            .await;
        all.follow("secret", watch(bed, "db").await.unwrap()).await;
        let mut client = broker::client(bed).await;
        let stream = broker::x509(&mut client, broker::process(std::process::id())).await;
        all.follow("broker", stream.unwrap()).await;
        for name in ["default", ID, "ROOTCA", "ALL", PARTNER, "secret:db"] {
            let mut envoy = Envoy::open(bed, request(&[name])).await;
            all.hold(name, envoy.next().await.unwrap().encode_to_vec());
            let all = all.clone();
            tokio::spawn(async move {
                // Errors take nothing from Envoy.
                while let Ok(response) = envoy.next().await {
                    assert_eq!(response.resources.len(), 1);
                    all.hold(name, response.encode_to_vec());
                }
            });
        }
        all
    }

    async fn follow<M: Message + 'static>(&self, name: &'static str, mut stream: Streaming<M>) {
        self.hold(name, next(&mut stream).await.unwrap().encode_to_vec());
        let all = self.clone();
        tokio::spawn(async move {
            loop {
                match stream.message().await {
                    Ok(Some(message)) => all.hold(name, message.encode_to_vec()),
                    Err(end) if end.code() == Code::PermissionDenied => all.hold(name, Vec::new()),
                    _ => return,
                }
            }
        });
    }

    /// Stores a message, followed by the decoded contents of its PEM blocks.
    fn hold(&self, name: &'static str, mut bytes: Vec<u8>) {
        let text = String::from_utf8_lossy(&bytes).replace('\n', "");
        if name == ID {
            // The resource's name is no credential.
            bytes.clear();
        }
        bytes.extend(
            text.split("-----")
                .filter_map(|part| STANDARD.decode(part).ok())
                .flatten(),
        );
        self.0.lock().unwrap().insert(name, bytes);
    }

    async fn holding(&self, bed: &Bed, data: &[Vec<u8>]) -> Vec<&'static str> {
        let request = JwtsvidRequest {
            audience: vec!["there".to_owned()],
            spiffe_id: String::new(),
        };
        let response = bed.client().fetch_jwtsvid(request).await;
        let svids = response
            .map(|one| one.into_inner().svids)
            .unwrap_or_default();
        let parts = svids.iter().flat_map(|one| one.svid.split('.'));
        self.hold(
            "jwt",
            parts
                .flat_map(|part| URL_SAFE_NO_PAD.decode(part).unwrap())
                .collect(),
        );
        let mut held = self.0.lock().unwrap().clone();
        held.retain(|_, bytes| {
            data.iter()
                .any(|one| bytes.windows(one.len()).any(|part| part == one.as_slice()))
        });
        held.into_keys().collect()
    }
}

async fn check(withdrawal: Withdrawal, own_server: OwnServer) {
    let mut bed = broker::bed().await;
    bed.config.push_splay = Duration::from_secs(3_600);
    let ((bundle, partner), own) = (foreign(&bed), bed.world.authority());
    let mut federated = entry("a", "/apps/a");
    federated.federates_with = [bundle.trust_domain.clone()].into();
    bed.world.put_federated(bundle.clone());
    bed.world.put_entry(federated);
    bed.world.secrets.put("a", "db", "hunter2");
    let mut agent = bed.start().await;
    let healthy = bed.world.by_another_server();
    let second = FakeServer::start(&healthy).await;
    bed.config.server_addresses.push(second.address.clone());
    agent.reload(&bed.config, &bed.config);
    let consumers = Consumers::connect(&bed).await;
    let data = match withdrawal {
        Withdrawal::Federation => [partner.x509.certificate_der(), partner.kid.as_bytes()],
        Withdrawal::Authority => [own.x509.certificate_der(), own.kid.as_bytes()],
        _ => [ID, "hunter2"].map(str::as_bytes),
    };
    let data = data.map(<[u8]>::to_vec);
    assert_eq!(consumers.holding(&bed, &data).await, withdrawal.consumers());

    bed.world.set_stale(own_server == OwnServer::Stale);
    bed.world.set_silent(own_server == OwnServer::Silent);
    match withdrawal {
        Withdrawal::Ban => {
            healthy.set_denies(Some("MM-1103"));
            healthy.with(|inner| inner.banned = own_server == OwnServer::Healthy);
            healthy.republish_bundle()
        }
        Withdrawal::OneEntry => healthy.remove_entry("a"),
        Withdrawal::AllEntries => {
            healthy.remove_entry("broker");
            healthy.remove_entry("a")
        }
        Withdrawal::Federation => healthy.remove_federated(&bundle.trust_domain),
        Withdrawal::Authority => healthy.rotate_authority(false),
    };
    let limit = Duration::from_millis(match own_server {
        OwnServer::Healthy => 1_000,
        // A real server needs the other half of five seconds to find that it is stale.
        OwnServer::Stale => 2_500,
        OwnServer::Silent => 5_000,
    });
    let checked = async {
        sleep(limit).await;
        let left = consumers.holding(&bed, &data).await;
        assert!(left.is_empty(), "{withdrawal:?} did not reach {left:?}");
    };
    if withdrawal == Withdrawal::Ban {
        // The daemon exits as soon as it is banned.
        let exit = async {
            agent.wait_for_failure().await;
            agent.stop().await;
        };
        tokio::join!(checked, exit);
    } else {
        checked.await;
        agent.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_withdrawal_reaches_every_consumer_through_a_healthy_server() {
    for withdrawal in Withdrawal::ALL {
        check(withdrawal, OwnServer::Healthy).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_withdrawal_reaches_every_consumer_despite_a_stale_server() {
    for withdrawal in Withdrawal::ALL {
        check(withdrawal, OwnServer::Stale).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_withdrawal_reaches_every_consumer_despite_a_silent_server() {
    for withdrawal in Withdrawal::ALL {
        check(withdrawal, OwnServer::Silent).await;
    }
}

fn revoke_previous_authority(bed: &Bed) {
    bed.world.with(|inner| {
        inner.old_anchors.clear();
        inner.bundle_sequence += 1;
    });
    bed.world.republish_bundle();
}

async fn is_trusted(bed: &Bed, authority: &Authority) -> bool {
    let stream = bed.client().fetch_x509_bundles(X509BundlesRequest {}).await;
    let bundles = next(&mut stream.unwrap().into_inner()).await.unwrap();
    let (bytes, der) = (bundles.encode_to_vec(), authority.x509.certificate_der());
    bytes.windows(der.len()).any(|part| part == der)
}

#[tokio::test(start_paused = true)]
async fn a_long_search_does_not_delay_a_revocation() {
    let mut bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/apps/a"));
    let (agent, old) = (bed.start().await, bed.world.authority());
    let other = bed.world.by_another_server();
    let second = FakeServer::start(&other).await;
    bed.config.server_addresses.push(second.address.clone());
    agent.reload(&bed.config, &bed.config);
    bed.world.rotate_authority(true);
    sleep(Duration::from_secs(1)).await;

    other.set_denies(Some("MM-1104"));
    bed.world.set_stale(true);
    sleep(Duration::from_secs(100)).await;
    assert!(is_trusted(&bed, &old).await);
    revoke_previous_authority(&bed);
    other.set_denies(None);
    sleep(Duration::from_secs(5)).await;
    assert!(!is_trusted(&bed, &old).await);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_handshake_after_an_outage_reveals_a_revocation() {
    // The outages end at different points of the agent's retry schedule.
    for outage in [20, 23, 26, 29].map(Duration::from_secs) {
        let mut bed = Bed::new().await;
        bed.world.put_entry(entry("a", "/apps/a"));
        let (agent, old) = (bed.start().await, bed.world.authority());
        // A second server stays down. Its failures must not hide the rejection.
        let down = FakeServer::start(&bed.world).await;
        bed.config.server_addresses.push(down.address.clone());
        down.stop().await;
        agent.reload(&bed.config, &bed.config);
        bed.world.rotate_authority(true);
        sleep(Duration::from_secs(15)).await;

        bed.stop_server().await;
        revoke_previous_authority(&bed);
        sleep(outage).await;
        assert!(is_trusted(&bed, &old).await);
        bed.restart_server().await;
        sleep(Duration::from_secs(5)).await;
        assert!(!is_trusted(&bed, &old).await, "{outage:?}");
        agent.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_ban_of_a_stopped_agent_reaches_the_consumers_that_reconnect() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/apps/a"));
    bed.start().await.stop().await;
    bed.world.set_denies(Some("MM-1103"));
    let (_trigger, drain) = mintmark_runtime::drain::drain();
    let daemon = node_agent::run(
        bed.host(),
        bed.config.clone(),
        &drain,
        |_| {},
        std::future::pending,
    );
    let consumers = async {
        // The longest backoff of `mintmark export`.
        sleep(Duration::from_secs(5)).await;
        let mut envoy = Envoy::reconnect(&bed, "default").await;
        assert!(is_placeholder(&envoy.next().await.unwrap()));
        let refused = bed.first_x509().await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
    };
    let (ended, ()) = tokio::join!(within(Box::pin(daemon)), consumers);
    assert_eq!(ended.unwrap_err().exit_code(), 77);
}
