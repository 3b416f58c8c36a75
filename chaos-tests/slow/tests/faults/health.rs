//! Every report of a server's health matches what the server does, on an in-memory network whose links fail one way.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use ca_server::config::{RawConfig, RawJoin};
use ca_server::{RunningServer, Server};
use mintmark_identity::bundle::BundleSet;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, tls_client_config};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::issuance::{IssuanceBlocker, blockers_of};
use mintmark_proto::istio::auth::IstioCertificateRequest;
use mintmark_proto::istio::auth::istio_certificate_service_client::IstioCertificateServiceClient;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{
    CreateServerTokenRequest, GetStatusRequest, TaintAuthorityRequest,
};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_proto::spire::svid::MintJwtsvidRequest;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_proto::spire::types::Spiffeid;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::{Address, ConnectionPeer, Network as _};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use tokio::io::copy_bidirectional;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

const TRUST_DOMAIN: &str = "example.org";
const PATIENCE: Duration = Duration::from_secs(60);
/// Long enough for every server to notice a change.
const SETTLING_TIME: Duration = Duration::from_secs(13);

/// Servers are numbered from 1, and the first is the leader.
struct Site {
    host: MemoryHost,
    servers: Vec<RunningServer>,
    /// The source and destination of each link that is down.
    cuts: watch::Sender<BTreeSet<(IpAddr, IpAddr)>>,
    tasks: Tasks,
}

fn ip(server: u8) -> IpAddr {
    IpAddr::from([127, 0, 1, server])
}

fn address(server: u8, port: u16) -> Address {
    Address::parse(&format!("{}:{port}", ip(server))).unwrap()
}

fn admin(server: &RunningServer) -> Channel {
    let target = DialTarget::Unix(server.admin_socket().clone());
    create_channel(
        server.host().network.clone(),
        target,
        ChannelOptions::default(),
    )
}

fn cluster(server: &RunningServer) -> ClusterClient<Channel> {
    ClusterClient::new(admin(server))
}

fn trust(server: &RunningServer) -> BundleTrustPolicy {
    let mut bundles = BundleSet::new();
    bundles.insert(
        server
            .consensus()
            .read(|state| state.trust_bundle())
            .unwrap(),
    );
    let domain = TrustDomain::parse(TRUST_DOMAIN).unwrap();
    BundleTrustPolicy {
        bundles: Arc::new(Arc::new(bundles)),
        policy: VerificationPolicy::default(),
        authorizer: Authorizer::exactly(SpiffeId::server_id(&domain)),
    }
}

impl Site {
    async fn start(voters: u8) -> Self {
        let mut site = Self {
            host: MemoryHost::new(Timestamp::from_unix_secs(1_800_000_000), 0),
            servers: Vec::new(),
            cuts: watch::Sender::default(),
            tasks: Tasks::new(),
        };
        for number in 1..=voters {
            site.add_server(number, false).await;
            let added = site.servers.last().unwrap();
            timeout(PATIENCE, added.wait_until_ready()).await.unwrap();
        }
        let mut raft = site.servers[0].consensus().watch_status();
        let promoted = raft.wait_for(|now| now.voters.len() == usize::from(voters));
        timeout(PATIENCE, promoted).await.unwrap().unwrap();
        site
    }

    async fn add_server(&mut self, number: u8, non_voter: bool) {
        let mut raw = RawConfig {
            trust_domain: TRUST_DOMAIN.to_owned(),
            data_dir: "/mintmark/data".into(),
            name: Some(format!("ca{number}")),
            istio: Some(toml::from_str("dns_names = ['ca.example.org']\n[clusters.mesh]").unwrap()),
            ..RawConfig::default()
        };
        raw.listen.api = Some(address(number, 8081).to_string());
        raw.listen.peer = Some(address(number, 8082).to_string());
        raw.listen.advertise_peer = Some(address(number, 9082).to_string());
        raw.listen.admin_socket = Some(format!("/run/ca{number}.sock").into());
        if let Some(first) = self.servers.first() {
            let request = CreateServerTokenRequest {
                ttl_seconds: 600,
                non_voter,
            };
            let made = cluster(first).create_server_token(request).await;
            let made = made.unwrap().into_inner();
            raw.join = Some(RawJoin {
                address: first.api_address().to_owned(),
                token: Some(made.token),
                token_file: None,
                pin: hex::encode(made.pin),
            });
        }
        self.relay(number, 9082, move || address(number, 8082))
            .await;
        let host = MemoryHost {
            clock: self.host.clock,
            network: self.host.network.from_address(ip(number)),
            ..MemoryHost::new(Timestamp::UNIX_EPOCH, number.into())
        };
        let server = Server::start(host.host(), raw.check(&|_| None).unwrap());
        self.servers.push(server.await.unwrap());
    }

    /// Forwards each connection to `target()`, until its link is cut.
    async fn relay(&self, number: u8, port: u16, target: impl Fn() -> Address + Send + 'static) {
        let network = self.host.network.clone();
        let mut listener = network.listen(&address(number, port)).await.unwrap();
        let (tasks, cuts) = (self.tasks.clone(), self.cuts.clone());
        self.tasks.spawn("relay", async move {
            while let Ok((mut near, ConnectionPeer::Tcp(source))) = listener.accept().await {
                let target = target();
                let Ok(mut far) = network.connect(&target).await else {
                    continue;
                };
                let (mut cuts, link) = (cuts.subscribe(), (source.ip(), ip(number)));
                tasks.spawn("link", async move {
                    let is_cut = async { cuts.wait_for(|cuts| cuts.contains(&link)).await.is_ok() };
                    tokio::select! {
                        biased;
                        _ = is_cut => {}
                        _ = copy_bidirectional(&mut near, &mut far) => {}
                    }
                });
            }
        });
    }

    /// Cuts exactly these links.
    fn cut(&self, links: &[(u8, u8)]) {
        let links = links.iter().map(|(from, to)| (ip(*from), ip(*to)));
        self.cuts.send_replace(links.collect());
    }

    /// Checks the last server's behaviour and own reports, and what the `observers` report about it.
    async fn expect(&self, blocker: Option<IssuanceBlocker>, observers: &[usize]) {
        sleep(SETTLING_TIME).await;
        let (server, can_issue) = (self.servers.last().unwrap(), blocker.is_none());
        let request = MintJwtsvidRequest {
            id: Some(Spiffeid {
                trust_domain: TRUST_DOMAIN.to_owned(),
                path: "/web".to_owned(),
            }),
            audience: vec!["test".to_owned()],
            ..MintJwtsvidRequest::default()
        };
        let minted = SvidClient::new(admin(server)).mint_jwtsvid(request).await;
        assert_eq!(minted.is_ok(), can_issue, "{blocker:?}: {minted:?}");
        assert_eq!(
            server.unmet_conditions().is_empty(),
            can_issue,
            "{blocker:?}"
        );
        assert_eq!(server.push_streams().was_stale(), !can_issue, "{blocker:?}");
        let series = format!(
            "mintmark_member_can_issue{{member=\"{}\",reason=\"{}\"}} {}",
            server.consensus().node_id(),
            blocker.map_or("none", IssuanceBlocker::id),
            u8::from(can_issue)
        );
        for number in observers {
            let observer = &self.servers[number - 1];
            let status = cluster(observer).get_status(GetStatusRequest {}).await;
            let status = status.unwrap().into_inner();
            let (member, others) = status.members.split_last().unwrap();
            assert_eq!(
                blockers_of(member, &status).pop_first(),
                blocker,
                "on ca{number}"
            );
            assert_eq!(member.issuing, can_issue, "on ca{number}");
            assert!(
                others.iter().all(|one| one.issuing != one.silent),
                "{others:?}"
            );
            let metrics = observer.metrics().registry().prometheus_text().unwrap();
            assert!(metrics.contains(&series), "{series} on ca{number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_server_names_a_member_that_cannot_issue_until_its_link_returns() {
    let mut site = Box::pin(Site::start(3)).await;
    let unheard = |site: &Site| {
        site.servers[0]
            .consensus()
            .member_health()
            .own_health()
            .unheard_members
    };
    site.cut(&[(3, 1)]);
    site.expect(Some(IssuanceBlocker::LeaderUnreachable), &[1, 2, 3])
        .await;
    assert_eq!(unheard(&site), [3]);
    site.cut(&[(1, 3)]);
    site.expect(Some(IssuanceBlocker::NoQuorum), &[2, 3]).await;
    assert!(unheard(&site).is_empty());

    site.cut(&[(4, 2), (4, 3)]);
    site.add_server(4, true).await;
    site.expect(Some(IssuanceBlocker::ClockUnknown), &[1, 2, 3, 4])
        .await;
    site.cut(&[]);
    site.expect(None, &[1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn servers_without_an_authority_report_it_but_stay_ready_and_keep_their_agents() {
    let site = Box::pin(Site::start(3)).await;
    // The next authority waits for this server.
    site.cut(&[(1, 3), (3, 1)]);
    let leader = &site.servers[0];
    let authority_id = leader.consensus().read(|state| {
        state
            .active_authority(AuthorityKind::Jwt)
            .unwrap()
            .id
            .clone()
    });
    let request = TaintAuthorityRequest { authority_id };
    cluster(leader).taint_authority(request).await.unwrap();
    sleep(Duration::from_millis(700)).await;
    for server in &site.servers[..2] {
        let status = cluster(server).get_status(GetStatusRequest {}).await;
        let status = status.unwrap().into_inner();
        assert!(status.members.iter().all(|one| !one.issuing));
        let blocker = blockers_of(&status.members[0], &status).pop_first();
        assert_eq!(blocker, Some(IssuanceBlocker::NoAuthority));
        assert!(server.unmet_conditions().is_empty());
        assert!(!server.push_streams().was_stale());
    }
}

/// Like ztunnel, the client is a tonic channel that reconnects only when its connection ends.
#[tokio::test(start_paused = true)]
async fn a_proxy_that_retries_on_one_connection_leaves_a_server_without_a_quorum() {
    let site = Box::pin(Site::start(3)).await;
    let connections = Arc::new(AtomicU8::new(0));
    let counted = Arc::clone(&connections);
    let balance = move || match counted.fetch_add(1, Ordering::SeqCst) {
        0 => address(3, 8081),
        _ => address(2, 8081),
    };
    site.relay(9, 8081, balance).await;
    let (host, roots) = (site.host.host(), trust(&site.servers[0]));
    let tls = Arc::new(tls_client_config(host.clock, roots).unwrap());
    let target = DialTarget::Tcp {
        address: address(9, 8081),
        tls: Some(Arc::new(move || Arc::clone(&tls))),
    };
    let channel = create_channel(host.network, target, ChannelOptions::default());
    let mut client = IstioCertificateServiceClient::new(channel);
    // No Kubernetes cluster is configured, so a healthy server also refuses, but with a different error.
    let mut request_certificate = async || {
        let mut request = tonic::Request::new(IstioCertificateRequest {
            csr: "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n"
                .to_owned(),
            ..IstioCertificateRequest::default()
        });
        let headers = request.metadata_mut();
        headers.insert("authorization", "Bearer token".parse().unwrap());
        headers.insert("clusterid", "mesh".parse().unwrap());
        let refusal = client.create_certificate(request).await.unwrap_err();
        sleep(Duration::from_secs(1)).await;
        let code = refusal.message().split(':').next().unwrap().to_owned();
        (code, connections.load(Ordering::SeqCst))
    };
    let (healthy, _) = request_certificate().await;
    assert_eq!(request_certificate().await, (healthy.clone(), 1));

    site.cut(&[(1, 3), (3, 1), (2, 3), (3, 2)]);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(request_certificate().await, ("MM-1304".to_owned(), 1));
    assert_eq!(request_certificate().await, (healthy.clone(), 2));
    assert_eq!(request_certificate().await, (healthy, 2));
}
