//! Mutual TLS between processes, each with an agent of its own, over real sockets.

use std::time::Duration;

use mintmark_identity::entry::KeyType;
use mintmark_identity::key_manager::SigningKey;
use mintmark_workload_api::error::SourceError;
use mintmark_workload_api::testing::{FakeAgent, FakeTrustDomain};
use mintmark_workload_api::{AllowedPeers, Connection, Error, JwtSource, Listener};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const ANY_PORT: &str = "127.0.0.1:0";

fn domain() -> FakeTrustDomain {
    FakeTrustDomain::new("example.org")
}

/// A server that admits the client with this path.
async fn server(agent: &FakeAgent, client: AllowedPeers) -> Listener {
    let tls = agent.source().await.mutual_tls(client);
    tls.listen(ANY_PORT).await.unwrap()
}

async fn greet(mut clients: Listener) {
    while let Some(mut client) = clients.accept().await {
        let greeting = format!("hello, {}", client.peer());
        client.write_all(greeting.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
    }
}

async fn read(connection: Result<Connection, Error>) -> std::io::Result<String> {
    let mut text = String::new();
    connection.unwrap().read_to_string(&mut text).await?;
    Ok(text)
}

#[tokio::test]
async fn a_server_and_a_client_that_name_each_other_talk_and_know_who_it_is() {
    let domain = domain();
    let (web, orders) = (domain.agent(&["/web"]), domain.agent(&["/orders"]));
    let clients = server(&web, AllowedPeers::only(domain.spiffe_id("/orders"))).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let source = orders.source().await;
    let tls = source.mutual_tls(AllowedPeers::only(domain.spiffe_id("/web")));
    let connection = tls.connect(address).await;
    assert_eq!(
        connection.as_ref().unwrap().peer(),
        &domain.spiffe_id("/web")
    );
    assert_eq!(
        read(connection).await.unwrap(),
        "hello, spiffe://example.org/orders"
    );
}

#[tokio::test]
async fn a_client_says_who_answered_in_place_of_the_server_that_it_wants() {
    let domain = domain();
    let (other, orders) = (domain.agent(&["/other"]), domain.agent(&["/orders"]));
    let clients = server(&other, AllowedPeers::members_of(domain.name.clone())).await;
    let source = orders.source().await;
    let tls = source.mutual_tls(AllowedPeers::only(domain.spiffe_id("/web")));
    let error = tls.connect(clients.local_addr()).await.unwrap_err();
    let said = error.to_string();
    let expected =
        "authenticated as spiffe://example.org/other, but must be spiffe://example.org/web";
    assert!(said.ends_with(expected), "{said}");
}

#[tokio::test]
async fn a_client_that_is_not_admitted_is_told_so_and_the_server_goes_on() {
    let domain = domain();
    let (web, orders) = (domain.agent(&["/web"]), domain.agent(&["/orders"]));
    let clients = server(&web, AllowedPeers::only(domain.spiffe_id("/orders"))).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let members = AllowedPeers::members_of(domain.name.clone());
    let stranger = domain.agent(&["/stranger"]).source().await;
    let refused = read(stranger.mutual_tls(members.clone()).connect(address).await).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::PermissionDenied);
    assert!(
        refused
            .to_string()
            .contains("the server rejected this process"),
        "{refused}"
    );
    // The same SPIFFE ID, issued by an unrelated trust domain with the same name.
    let foreign = FakeTrustDomain::new("example.org").agent(&["/orders"]);
    let foreign = foreign.source().await.mutual_tls(members.clone());
    let error = foreign.connect(address).await.unwrap_err();
    assert!(matches!(error, Error::Connect { .. }), "{error:?}");
    let known = orders.source().await.mutual_tls(members);
    assert!(read(known.connect(address).await).await.is_ok());
}

#[tokio::test]
async fn a_client_that_never_speaks_keeps_nobody_waiting() {
    let domain = domain();
    let (web, orders) = (domain.agent(&["/web"]), domain.agent(&["/orders"]));
    let clients = server(&web, AllowedPeers::members_of(domain.name.clone())).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let _silent = tokio::net::TcpStream::connect(address).await.unwrap();
    let tls = orders.source().await;
    let tls = tls.mutual_tls(AllowedPeers::members_of(domain.name.clone()));
    assert!(read(tls.connect(address).await).await.is_ok());
}

#[tokio::test]
async fn connections_use_the_latest_svid_and_none_once_it_is_withdrawn() {
    let domain = domain();
    let (web, orders) = (domain.agent(&["/web"]), domain.agent(&["/orders"]));
    let clients = server(&web, AllowedPeers::members_of(domain.name.clone())).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let source = orders.source().await;
    let tls = source.mutual_tls(AllowedPeers::only(domain.spiffe_id("/web")));
    let mut events = source.watch();
    events.next().await;
    orders.give(&["/billing"]);
    events.next().await;
    let greeting = read(tls.connect(address).await).await.unwrap();
    assert_eq!(greeting, "hello, spiffe://example.org/billing");
    orders.withdraw();
    events.next().await;
    let error = tls.connect(address).await.unwrap_err();
    let withdrawn = matches!(&error, Error::Identity(SourceError::Withdrawn(_)));
    assert!(withdrawn, "{error:?}");
    // The output of `main` includes the whole error chain.
    let printed = format!("{error:?}");
    assert!(printed.contains("has no usable identity"), "{printed}");
    assert!(
        printed.contains("because: the agent has no identity"),
        "{printed}"
    );
}

#[tokio::test]
async fn a_process_with_several_identities_shows_the_one_with_the_hint_that_it_names() {
    let domain = domain();
    let agent = domain.agent(&["/web", "/orders"]);
    let clients = server(&agent, AllowedPeers::members_of(domain.name.clone())).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let orders = agent.source().await.with_hint("orders").await.unwrap();
    let tls = orders.mutual_tls(AllowedPeers::only(domain.spiffe_id("/web")));
    let greeting = read(tls.connect(address).await).await.unwrap();
    assert_eq!(greeting, "hello, spiffe://example.org/orders");
    // An identity that is gone is not replaced by another.
    let mut events = orders.watch();
    events.next().await;
    agent.give(&["/web"]);
    events.next().await;
    let error = tls.connect(address).await.unwrap_err();
    let gone = matches!(&error, Error::Identity(SourceError::NoSuchHint(hint)) if hint == "orders");
    assert!(gone, "{error:?}");
}

#[tokio::test]
async fn nobody_there_is_said_with_the_address() {
    let domain = domain();
    let source = domain.agent(&["/web"]);
    let tls = source.source().await.mutual_tls(AllowedPeers::any_of([]));
    let clients = tls.listen(ANY_PORT).await.unwrap();
    let address = clients.local_addr();
    let taken = tls.listen(address).await.unwrap_err().to_string();
    assert_eq!(taken, format!("cannot listen on {address}"));
    drop(clients);
    let gone = async {
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), gone)
        .await
        .expect("the listener ends");
    let error = tls.connect(address).await.unwrap_err().to_string();
    assert_eq!(error, format!("cannot connect to {address}"));
}

#[tokio::test]
async fn the_fake_agent_makes_tokens_that_it_finds_valid_for_their_audience() {
    use mintmark_workload_api::Audience;
    use mintmark_workload_api::source::Settings;

    let agent = domain().agent(&["/web", "/orders"]);
    let settings = || Settings::resolve(Some(&agent.address())).unwrap();
    let source = JwtSource::start(settings()).await.unwrap();
    let audience = Audience::new(["reports"]).unwrap();
    let token = source.fetch_with_hint(&audience, "orders").await.unwrap();
    assert_eq!(token.spiffe_id.path(), "/orders");
    let valid = source.validate("reports", &token.token).await.unwrap();
    assert_eq!(valid.spiffe_id, token.spiffe_id);
    assert!(source.verify(&token.token, &audience).is_ok());
    assert!(source.validate("others", &token.token).await.is_err());
    agent.withdraw();
    assert!(source.fetch(&audience).await.unwrap_err().is_no_identity());
}

fn agent_with(key_type: KeyType, issuer: &FakeTrustDomain, roots: &[u8]) -> FakeAgent {
    let (agent, hour) = (issuer.agent(&["/w"]), Duration::from_secs(3_600));
    let key = SigningKey::generate(key_type.algorithm()).unwrap();
    let mut svid = issuer.x509_svid("/w", "", hour);
    svid.x509_svid = issuer.leaf("/w", &key, hour);
    svid.x509_svid_key = key.to_pkcs8().unwrap().to_vec();
    svid.bundle = roots.to_vec();
    agent.api().say_x509(vec![svid], &[]);
    agent
}

async fn can_connect(from: &FakeAgent, to: &FakeAgent) -> bool {
    let members = AllowedPeers::members_of("example.org".parse().unwrap());
    let clients = server(to, members.clone()).await;
    let address = clients.local_addr();
    tokio::spawn(greet(clients));
    let connection = from
        .source()
        .await
        .mutual_tls(members)
        .connect(address)
        .await;
    connection.is_ok() && read(connection).await.is_ok()
}

#[tokio::test]
async fn all_key_types_interoperate_unless_a_peer_has_only_ml_dsa_roots() {
    let (classical, ml_dsa) = (domain(), FakeTrustDomain::post_quantum("example.org"));
    // Changes the OID of ML-DSA-65 to one that is not assigned.
    let mut unknown = ml_dsa.anchor();
    while let Some(at) = unknown
        .windows(6)
        .position(|oid| oid == [1, 101, 3, 4, 3, 18])
    {
        unknown[at + 5] = 127;
    }
    let roots = [unknown, classical.anchor(), ml_dsa.anchor()].concat();
    let agents = KeyType::ALL.map(|key_type| {
        let issuer = if key_type.is_post_quantum() {
            &ml_dsa
        } else {
            &classical
        };
        (key_type, agent_with(key_type, issuer, &roots))
    });
    let strict = agent_with(KeyType::MlDsa65, &ml_dsa, &ml_dsa.anchor());
    for (key_type, agent) in &agents {
        for (other_type, other) in &agents {
            assert!(
                can_connect(agent, other).await,
                "{key_type} to {other_type}"
            );
        }
        assert_eq!(
            can_connect(agent, &strict).await,
            key_type.is_post_quantum()
        );
        assert_eq!(
            can_connect(&strict, agent).await,
            key_type.is_post_quantum()
        );
    }
}
