//! Server selection, hedging and connection counts with servers that are far, slow or frozen.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use async_trait::async_trait;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::{
    drain::{DrainTrigger, drain},
    grpc::GrpcServer,
    network::Network,
    task::Tasks,
    testing::MemoryHost,
};
use tokio::time::sleep;
use tonic::{Request, Response, codegen::BoxStream, service::Routes};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_client::HealthClient,
    health_server::{Health, HealthServer},
};

use super::{connections::IDLE_TIMEOUT, placement::SURVEY_DELAY_MAX, *};

const HOUR: Duration = Duration::from_secs(3_600);

/// A health check that names a service simulates a call that commits.
#[derive(Default)]
struct Server {
    round_trip_ms: u64,
    commit_ms: AtomicU64,
    /// Every other health check takes this much longer.
    jitter_ms: AtomicU64,
    is_frozen: AtomicBool,
    commits: AtomicU64,
    health_checks: AtomicU64,
    accepted: AtomicU64,
    open: AtomicU64,
}

#[async_trait]
impl Health for Server {
    type WatchStream = BoxStream<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let is_commit = !request.get_ref().service.is_empty();
        let (counter, work) = match is_commit {
            true => (&self.commits, self.commit_ms.load(SeqCst)),
            false => (
                &self.health_checks,
                self.health_checks.load(SeqCst) % 2 * self.jitter_ms.load(SeqCst),
            ),
        };
        counter.fetch_add(1, SeqCst);
        if self.is_frozen.load(SeqCst) {
            return std::future::pending().await;
        }
        sleep(Duration::from_millis(self.round_trip_ms + work)).await;
        let status = ServingStatus::Serving.into();
        Ok(Response::new(HealthCheckResponse { status }))
    }

    async fn watch(
        &self,
        _request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("not needed"))
    }
}

fn address(name: char) -> Address {
    Address::new(&name.to_string(), 1).unwrap()
}

/// Relays connections to a server and counts them.
async fn relay(machine: &MemoryHost, name: char, server: Arc<Server>, tasks: &Tasks) -> Address {
    let behind = Address::new(&name.to_string(), 2).unwrap();
    let mut listener = machine.network.listen(&address(name)).await.unwrap();
    let (network, target, owner) = (machine.network.clone(), behind.clone(), tasks.clone());
    tasks.spawn("listener", async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut upstream = network.connect(&target).await.unwrap();
            server.accepted.fetch_add(1, SeqCst);
            server.open.fetch_add(1, SeqCst);
            let server = Arc::clone(&server);
            owner.spawn("relay", async move {
                let _ = tokio::io::copy_bidirectional(&mut client, &mut upstream).await;
                server.open.fetch_sub(1, SeqCst);
            });
        }
    });
    behind
}

struct Cluster {
    servers: BTreeMap<char, Arc<Server>>,
    client: ServerClient,
    tasks: Tasks,
    _drain: DrainTrigger,
}

impl Cluster {
    /// Servers with these round trips. The agent is configured with the first, and learns the others.
    async fn new(round_trips: &[(char, u64)]) -> Self {
        let (machine, tasks) = (MemoryHost::new(Timestamp::UNIX_EPOCH, 3), Tasks::new());
        let (trigger, watch) = drain();
        let mut servers = BTreeMap::new();
        for &(name, round_trip_ms) in round_trips {
            let server = Arc::new(Server {
                round_trip_ms,
                ..Server::default()
            });
            let behind = relay(&machine, name, Arc::clone(&server), &tasks).await;
            let listener = machine.network.listen(&behind).await.unwrap();
            let routes = Routes::new(HealthServer::from_arc(Arc::clone(&server)));
            let grpc = GrpcServer::new(routes, machine.entropy.clone());
            let (owner, watch) = (tasks.clone(), watch.clone());
            tasks.spawn("server", async move {
                grpc.serve(listener, &owner, watch).await;
            });
            servers.insert(name, server);
        }
        let host = machine.host();
        let connect = move |address: &Address| {
            let target = DialTarget::tcp(address.clone(), None);
            create_channel(Arc::clone(&host.network), target, channel_options())
        };
        let (first, entropy) = (address(round_trips[0].0), machine.entropy.clone());
        let configured = vec![first.clone()];
        let client =
            ServerClient::with_connector(Arc::new(connect), entropy, configured, Arc::default());
        let all: Vec<_> = servers
            .keys()
            .map(|one| address(*one).to_string())
            .collect();
        client.add_learned_addresses(&all);
        tasks.spawn("client", client.clone().run(tasks.cancellation_token()));
        // Simulates the update stream.
        let stream = client.clone();
        tasks.spawn("stream", async move {
            let mut server = first;
            loop {
                stream.prefer(&server);
                stream.set_stream(Some(&stream.connection(&server)));
                server = stream.next_move().await;
            }
        });
        Self {
            servers,
            client,
            tasks,
            _drain: trigger,
        }
    }

    async fn commit(&self) -> Address {
        let call = |server: Address| async move {
            let service = "commit".to_owned();
            let mut client = HealthClient::new(self.client.channel(&server));
            client.check(HealthCheckRequest { service }).await?;
            Ok(server)
        };
        Box::pin(self.client.call(call)).await.unwrap()
    }

    fn total(&self, counter: impl Fn(&Server) -> &AtomicU64) -> u64 {
        let servers = self.servers.values();
        servers.map(|server| counter(server).load(SeqCst)).sum()
    }

    fn stream_server(&self) -> Option<Address> {
        self.client.with(|known| known.stream_server.clone())
    }

    async fn stop(self) {
        self.tasks.shutdown(Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_moves_to_the_nearest_server_and_then_holds_one_silent_connection() {
    let cluster = Cluster::new(&[('a', 300), ('b', 20), ('c', 150)]).await;
    assert_eq!(cluster.commit().await, address('a'));
    sleep(SURVEY_DELAY_MAX).await;
    assert_eq!(cluster.stream_server(), Some(address('b')));
    assert_eq!(cluster.commit().await, address('b'));
    assert_eq!(
        cluster.client.addresses_in_order(),
        ['b', 'c', 'a'].map(address)
    );
    assert_eq!(cluster.total(|server| &server.open), 1);
    assert_eq!(cluster.total(|server| &server.accepted), 3);
    let checks = cluster.total(|server| &server.health_checks);
    sleep(3 * HOUR).await;
    assert_eq!(cluster.total(|server| &server.health_checks), checks);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn varying_response_times_postpone_the_survey_but_not_for_ever() {
    let cluster = Cluster::new(&[('a', 300), ('b', 20), ('c', 150)]).await;
    cluster.servers[&'a'].jitter_ms.store(50, SeqCst);
    sleep(SURVEY_DELAY_MAX).await;
    assert_eq!(cluster.total(|server| &server.accepted), 1);
    sleep(3 * SURVEY_DELAY_MAX).await;
    assert_eq!(cluster.stream_server(), Some(address('b')));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_frozen_server_is_skipped_by_calls_and_stream_and_preferred_again_when_it_recovers() {
    let cluster = Cluster::new(&[('a', 1), ('b', 300), ('c', 80)]).await;
    sleep(SURVEY_DELAY_MAX).await;
    cluster.servers[&'a'].is_frozen.store(true, SeqCst);
    let started = Instant::now();
    let fallback = cluster.commit().await;
    assert_ne!(fallback, address('a'));
    assert!(started.elapsed() < Duration::from_secs(2));
    sleep(IDLE_TIMEOUT).await;
    assert_eq!(cluster.stream_server(), Some(fallback));
    sleep(HOUR).await;
    assert_eq!(cluster.stream_server(), Some(address('c')));
    cluster.servers[&'a'].is_frozen.store(false, SeqCst);
    sleep(SURVEY_DELAY_MAX + 3 * IDLE_TIMEOUT).await;
    assert_eq!(cluster.stream_server(), Some(address('a')));
    assert_eq!(cluster.commit().await, address('a'));
    assert_eq!(cluster.total(|server| &server.open), 1);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_enrolling_agent_waits_for_a_silent_server_and_still_skips_it_in_time() {
    let mut cluster = Cluster::new(&[('a', 1), ('b', 300), ('c', 80)]).await;
    sleep(SURVEY_DELAY_MAX).await;
    cluster.servers[&'a'].is_frozen.store(true, SeqCst);
    cluster.client = cluster.client.for_enrolment();
    let started = Instant::now();
    assert_ne!(cluster.commit().await, address('a'));
    assert!(started.elapsed() >= Duration::from_secs(10));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_renewal_is_hedged_early_only_if_the_svid_expires_soon() {
    for (remaining, is_early) in [(HOUR / 2, false), (Duration::from_secs(30), true)] {
        let mut cluster = Cluster::new(&[('a', 1), ('b', 300), ('c', 80)]).await;
        sleep(SURVEY_DELAY_MAX).await;
        cluster.servers[&'a'].is_frozen.store(true, SeqCst);
        cluster.client = cluster.client.for_renewal(remaining);
        let started = Instant::now();
        assert_ne!(cluster.commit().await, address('a'));
        assert_eq!(started.elapsed() < Duration::from_secs(10), is_early);
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_distant_or_overloaded_cluster_are_sent_once() {
    let cluster = Cluster::new(&[('a', 300), ('b', 300), ('c', 300)]).await;
    let commit_times = [1_200, 300, 3_500, 600, 1_200, 3_500, 3_500, 3_500, 6_000];
    for commit_ms in commit_times {
        for server in cluster.servers.values() {
            server.commit_ms.store(commit_ms, SeqCst);
        }
        cluster.commit().await;
    }
    assert_eq!(cluster.total(|server| &server.commits), 9);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_alive_but_cannot_commit_is_hedged_too() {
    let cluster = Cluster::new(&[('a', 1), ('b', 1)]).await;
    cluster.servers[&'a'].commit_ms.store(60_000, SeqCst);
    let started = Instant::now();
    assert_eq!(cluster.commit().await, address('b'));
    assert_eq!(started.elapsed().as_secs(), 4);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_for_an_audit_proof_is_closed_when_idle() {
    let cluster = Cluster::new(&[('a', 1), ('b', 1)]).await;
    cluster.commit().await;
    let other = cluster.client.channel(&address('b'));
    assert!(Box::pin(check_health(other)).await.unwrap());
    assert_eq!(cluster.total(|server| &server.open), 2);
    sleep(IDLE_TIMEOUT + Duration::from_secs(1)).await;
    assert_eq!(cluster.servers[&'a'].open.load(SeqCst), 1);
    assert_eq!(cluster.servers[&'b'].open.load(SeqCst), 0);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_never_responds_is_not_probed_for_ever() {
    let cluster = Cluster::new(&[('a', 20), ('b', 1)]).await;
    cluster.servers[&'b'].is_frozen.store(true, SeqCst);
    sleep(HOUR / 2).await;
    let checks = cluster.total(|server| &server.health_checks);
    assert!(cluster.servers[&'b'].health_checks.load(SeqCst) > 1);
    sleep(3 * HOUR).await;
    assert_eq!(cluster.total(|server| &server.health_checks), checks);
    cluster.stop().await;
}
