//! The adapters over loopback, through rotation, revocation and expiry.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::routing::{get, post};
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::testing::{Answer, FakeAgent, FakeTrustDomain};
use mintmark_workload_api::types::{Clock as _, ManualClock, SystemClock};
use mintmark_workload_api::{
    AllowedPeers, Error, MutualTls, PeerId, PeerJwt, SpiffeId, X509Source,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tonic::service::Routes;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

mod frameworks;
mod late_renewal;
mod timeouts;

const HOUR: Duration = Duration::from_secs(3600);

struct Workload {
    path: &'static str,
    agent: FakeAgent,
    source: X509Source,
    tls: MutualTls,
}

impl Workload {
    /// Replaces the SVID and the bundle, and waits until the source has them.
    async fn update(&self, issuer: &FakeTrustDomain, roots: &[&FakeTrustDomain], ttl: Duration) {
        let mut svid = issuer.x509_svid(self.path, "", ttl);
        svid.bundle = roots.iter().flat_map(|root| root.anchor()).collect();
        let mut updates = self.source.watch();
        updates.next().await;
        self.agent.api().say_x509(vec![svid], &[]);
        updates.next().await;
    }

    async fn deny(&self) {
        let mut updates = self.source.watch();
        updates.next().await;
        self.agent.withdraw();
        updates.next().await;
    }

    async fn serve(&self, app: Router) -> String {
        let mut server = self.tls.bind("127.0.0.1:0").await.unwrap();
        server.http_options().http1().header_read_timeout(HOUR);
        let url = format!("https://{}", server.local_addr());
        tokio::spawn(server.serve(app));
        url
    }
}

/// Returns two authorities, and a server and a client that trust both and have SVIDs of the first.
async fn setup() -> ([FakeTrustDomain; 2], Workload, Workload) {
    let [old, new] = ["example.org"; 2].map(FakeTrustDomain::new);
    let start = async |path| {
        let agent = old.agent(&[path]);
        let source = agent.source().await;
        let tls = source.mutual_tls(AllowedPeers::members_of(old.name.clone()));
        let workload = Workload {
            path,
            agent,
            source,
            tls,
        };
        workload.update(&old, &[&old, &new], HOUR).await;
        workload
    };
    let (server, client) = (start("/web").await, start("/orders").await);
    ([old, new], server, client)
}

fn app() -> Router {
    let port = async |ConnectInfo::<SocketAddr>(address)| address.to_string();
    Routes::new(tonic_health::server::health_reporter().1)
        .into_axum_router()
        .route(
            "/",
            post(async |PeerId(id), body: String| format!("{id} {body}")),
        )
        .route("/port", get(port))
        .route("/token", get(async |_: PeerJwt| ()))
        .route("/hang", get(pending::<()>))
}

/// Jumps ahead. A clock that stayed paused would also advance while the sockets are busy.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .unwrap()
}

#[tokio::test]
async fn both_ends_of_an_http_request_know_their_peer() {
    let (_, server, client) = setup().await;
    let url = server.serve(app()).await;
    let http = client.tls.http_client().unwrap();
    let response = http.post(&url).json(&[1, 2]).send().await.unwrap();
    assert_eq!(response.url().as_str(), format!("{url}/"));
    assert_eq!(
        response.extensions().get::<SpiffeId>().unwrap().path(),
        "/web"
    );
    assert_eq!(
        response.text().await.unwrap(),
        "spiffe://example.org/orders [1,2]"
    );

    let without_layer = http.get(format!("{url}/token")).send().await.unwrap();
    assert_eq!(without_layer.status(), 500);
    let hanging = http
        .get(format!("{url}/hang"))
        .timeout(Duration::from_millis(10));
    assert!(matches!(hanging.send().await, Err(Error::Timeout(_))));
}

#[tokio::test]
async fn a_json_body_keeps_an_explicit_content_type() {
    let (_, server, client) = setup().await;
    let types = async |headers: http::HeaderMap| {
        let values: Vec<_> = headers.get_all("content-type").iter().collect();
        format!("{values:?}")
    };
    let url = server.serve(Router::new().route("/", post(types))).await;
    let http = client.tls.http_client().unwrap();
    let patch = "application/merge-patch+json";
    for (request, expected) in [
        (http.post(&url), "application/json"),
        (http.post(&url).header("content-type", patch), patch),
    ] {
        let response = request.json(&1).send().await.unwrap();
        assert_eq!(response.text().await.unwrap(), format!("[{expected:?}]"));
    }
}

#[tokio::test]
async fn a_redirect_is_returned_instead_of_followed() {
    let (_, server, client) = setup().await;
    let moved = async || axum::response::Redirect::temporary("/port");
    let url = server.serve(app().route("/moved", get(moved))).await;
    let request = client
        .tls
        .http_client()
        .unwrap()
        .get(format!("{url}/moved"));
    assert_eq!(request.send().await.unwrap().status(), 307);
}

#[tokio::test]
async fn a_revocation_ends_an_upgraded_connection() {
    let ([_, new], server, client) = setup().await;
    let echo = async |request: axum::extract::Request| {
        let upgrade = hyper::upgrade::on(request);
        tokio::spawn(async move {
            let stream = hyper_util::rt::TokioIo::new(upgrade.await.unwrap());
            let (mut reader, mut writer) = tokio::io::split(stream);
            tokio::io::copy(&mut reader, &mut writer).await
        });
        http::StatusCode::SWITCHING_PROTOCOLS
    };
    let url = server.serve(Router::new().route("/", get(echo))).await;
    let http = client.tls.http_client().unwrap();
    let request = http
        .get(url)
        .header("connection", "upgrade")
        .header("upgrade", "echo");
    let mut stream = request.send().await.unwrap().upgrade().await.unwrap();
    stream.write_u8(1).await.unwrap();
    assert_eq!(soon(stream.read_u8()).await.unwrap(), 1);

    server.update(&new, &[&new], HOUR).await;
    soon(stream.read_u8()).await.unwrap_err();
}

#[tokio::test]
async fn clients_refuse_plaintext_urls_and_name_a_wrong_server() {
    let (_, server, client) = setup().await;
    let url = server.serve(app()).await;
    let tls = client.source.mutual_tls(AllowedPeers::any_of([]));
    let (http, plaintext) = (tls.http_client().unwrap(), url.replace("https", "http"));
    assert!(matches!(
        http.get(&plaintext).send().await,
        Err(Error::Url(_))
    ));
    for url in [
        plaintext.as_str(),
        "https://web.test:84430",
        "https://:8443",
        "https://localhost:",
        "https://localhost:8x43",
        "https://[::1]:-1",
        "https://::1:8443",
    ] {
        assert!(matches!(tls.channel(url), Err(Error::Url(_))), "{url}");
    }

    for mistyped in [format!("{url}x"), format!("{url}00")] {
        let error = http.get(mistyped).send().await.unwrap_err();
        assert!(format!("{error:?}").contains("invalid port"), "{error:?}");
    }

    let error = http.get(&url).send().await.unwrap_err();
    let mut grpc = HealthClient::new(tls.channel(&url).unwrap());
    let status = grpc.check(HealthCheckRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable);
    for text in [format!("{error:?}"), status.message().to_owned()] {
        assert!(
            text.contains("authenticated as spiffe://example.org/web"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn either_side_ends_running_requests_when_its_peer_is_revoked() {
    for is_client_revoked in [true, false] {
        let ([_, new], server, client) = setup().await;
        let endless = async || {
            axum::body::Body::from_stream(tokio_stream::pending::<std::io::Result<String>>())
        };
        let url = server.serve(app().route("/endless", get(endless))).await;
        let mut grpc = HealthClient::new(client.tls.channel(&url).unwrap());
        let mut stream = grpc
            .watch(HealthCheckRequest::default())
            .await
            .unwrap()
            .into_inner();
        stream.message().await.unwrap();
        let http = client.tls.http_client().unwrap();
        let download = http.get(format!("{url}/endless")).send().await.unwrap();

        let verifier = if is_client_revoked { &server } else { &client };
        verifier.update(&new, &[&new], HOUR).await;
        let status = soon(stream.message()).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
        soon(download.text()).await.unwrap_err();
        http.post(&url).send().await.unwrap_err();
    }
}

#[tokio::test]
async fn only_a_supervised_connection_ends_within_a_second_of_a_revocation_or_lasting_denial() {
    for is_withdrawal in [false, true] {
        let ([_, new], server, client) = setup().await;
        let mut listener = server.tls.listen("127.0.0.1:0").await.unwrap();
        let mut plain = client.tls.connect(listener.local_addr()).await.unwrap();
        let tls = client.tls.clone().supervised();
        let mut supervised = tls.connect(listener.local_addr()).await.unwrap();
        let _accepted = (listener.accept().await, listener.accept().await);
        if is_withdrawal {
            client.deny().await;
            // The grace period must end even if the agent never responds again.
            client.agent.api().x509.send_replace(Answer::Silence);
            skip(Duration::from_secs(5)).await;
        } else {
            client.update(&new, &[&new], HOUR).await;
        }
        soon(supervised.retiring()).await;
        tokio::time::pause();
        let read = tokio::time::timeout(Duration::from_secs(1), supervised.read_u8()).await;
        assert_eq!(
            read.unwrap().unwrap_err().kind(),
            std::io::ErrorKind::ConnectionAborted
        );
        supervised.write_u8(1).await.unwrap_err();
        plain.write_u8(1).await.unwrap();
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_connection_retires_before_the_peers_svid_expires_and_ends_with_it() {
    let ([old, _], server, client) = setup().await;
    let clock = Arc::new(ManualClock::new(SystemClock.now()));
    let mut settings = Settings::resolve(Some(&client.agent.address())).unwrap();
    settings.clock = clock.clone();
    let source = X509Source::start(settings).await.unwrap();
    let tls = source.mutual_tls(AllowedPeers::members_of(old.name.clone()));
    server.update(&old, &[&old], HOUR / 2).await;
    let listener = server.tls.listen("127.0.0.1:0").await.unwrap();
    let mut connection = tls
        .supervised()
        .connect(listener.local_addr())
        .await
        .unwrap();

    tokio::time::pause();
    for (minutes, is_retiring, is_open) in [(20, false, true), (9, true, true), (2, true, false)] {
        clock.advance(Duration::from_mins(minutes));
        tokio::time::sleep(Duration::from_mins(minutes)).await;
        let notice = tokio::time::timeout(Duration::ZERO, connection.retiring()).await;
        assert_eq!(notice.is_ok(), is_retiring);
        assert_eq!(connection.write_u8(1).await.is_ok(), is_open);
    }
}

#[tokio::test]
async fn a_connection_survives_a_renewal_but_moves_when_either_side_changes_its_root() {
    for is_server_renewed in [true, false] {
        let ([old, new], server, client) = setup().await;
        let url = format!("{}/port", server.serve(app()).await);
        let http = client.tls.http_client().unwrap();
        let port = async || http.get(&url).send().await.unwrap().text().await.unwrap();
        let side = if is_server_renewed { &server } else { &client };
        let before = port().await;
        for (issuer, is_kept) in [(&old, true), (&new, false)] {
            side.update(issuer, &[&old, &new], HOUR).await;
            // The server announces the close in this response.
            port().await;
            assert_eq!(port().await == before, is_kept, "{}", side.path);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_race_a_retirement_run_exactly_once() {
    let ([old, new], server, client) = setup().await;
    let (sent, served) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&served);
    let count = tower::util::MapRequestLayer::new(move |request: axum::extract::Request| {
        counter.fetch_add(1, Ordering::Relaxed);
        request
    });
    let url = server.serve(app().layer(count)).await;
    let grpc = HealthClient::new(client.tls.channel(&url).unwrap());
    let http = client.tls.http_client().unwrap();
    let calls = async || {
        for _ in 0..3 {
            grpc.clone()
                .check(HealthCheckRequest::default())
                .await
                .unwrap();
            http.post(&url).send().await.unwrap().text().await.unwrap();
            sent.fetch_add(2, Ordering::Relaxed);
        }
    };
    let roots = [&new, &old];
    for issuer in roots.repeat(5) {
        // An open stream keeps the draining connection alive.
        let _stream = grpc
            .clone()
            .watch(HealthCheckRequest::default())
            .await
            .unwrap();
        sent.fetch_add(1, Ordering::Relaxed);
        tokio::join!(
            calls(),
            calls(),
            calls(),
            server.update(issuer, &roots, HOUR)
        );
    }
    assert_eq!(served.load(Ordering::Relaxed), sent.into_inner());
}

#[tokio::test]
async fn a_shutdown_waits_for_running_requests() {
    let (_, server, client) = setup().await;
    let signal = Arc::new(Notify::new());
    let trigger = Arc::clone(&signal);
    let handler = move || async move {
        trigger.notify_one();
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let server = server.tls.bind("127.0.0.1:0").await.unwrap();
    let request = client
        .tls
        .http_client()
        .unwrap()
        .get(format!("https://{}", server.local_addr()));
    let serving =
        server.serve_with_shutdown(Router::new().route("/", get(handler)), signal.notified());
    let (response, ()) = tokio::join!(request.send(), soon(serving));
    assert_eq!(response.unwrap().headers()["connection"], "close");
}

#[tokio::test]
async fn a_brief_denial_closes_no_connection_and_fails_no_new_one() {
    for is_server_denied in [true, false] {
        let (_, server, client) = setup().await;
        let url = format!("{}/port", server.serve(app()).await);
        let http = client.tls.http_client().unwrap();
        let port = async || http.get(&url).send().await.unwrap().text().await.unwrap();
        let before = port().await;

        let side = if is_server_denied { &server } else { &client };
        side.deny().await;
        skip(Duration::from_secs(1)).await;
        soon(side.agent.api().called("FetchX509SVID", 2)).await;
        side.source.svid().unwrap_err();
        client
            .tls
            .http_client()
            .unwrap()
            .get(&url)
            .send()
            .await
            .unwrap();

        side.agent.give(&[side.path]);
        side.source.with_hint(&side.path[1..]).await.unwrap();
        skip(Duration::from_secs(10)).await;
        assert_eq!(port().await, before);
    }
}

#[tokio::test]
async fn a_channel_accepts_an_ipv6_literal_and_applies_a_path_prefix_once() {
    let (_, server, client) = setup().await;
    let origin = server
        .serve(Router::new().nest_service("/a/b", app()))
        .await;
    let literal = origin.replace("127.0.0.1", "[::ffff:127.0.0.1]");
    client.tls.channel(&literal).unwrap();
    // A kernel without IPv6 cannot connect to the literal.
    let has_ipv6 = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None).is_ok();
    let url = if has_ipv6 { literal } else { origin } + "/a/b";
    let channel = client.tls.channel(&format!("{url}/")).unwrap();
    for mut grpc in [
        HealthClient::new(channel.clone()),
        HealthClient::with_origin(channel, url.parse().unwrap()),
    ] {
        grpc.check(HealthCheckRequest::default()).await.unwrap();
    }
}
