//! The layers that attach and verify JWT-SVIDs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use mintmark_workload_api::authorization::SendError;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::testing::{Answer, FakeAgent, FakeTrustDomain};
use mintmark_workload_api::types::{Clock as _, ManualClock, SystemClock, VerifiedJwtSvid};
use mintmark_workload_api::{AllowedPeers, AttachJwtLayer, Audience, JwtSource, RequireJwtLayer};
use tonic::Status;
use tower::{Layer as _, ServiceExt as _, service_fn};

fn audience(name: &str) -> Audience {
    Audience::new([name]).unwrap()
}

struct Fixture {
    clock: Arc<ManualClock>,
    domain: FakeTrustDomain,
    agent: FakeAgent,
    source: JwtSource,
    attach: AttachJwtLayer,
}

impl Fixture {
    async fn start() -> Self {
        let clock = Arc::new(ManualClock::new(SystemClock.now()));
        let domain = FakeTrustDomain::at("example.org", clock.clone());
        let agent = domain.agent(&["/web", "/orders"]);
        let mut settings = Settings::resolve(Some(&agent.address())).unwrap();
        settings.clock = clock.clone();
        let source = JwtSource::start(settings).await.unwrap();
        let attach = AttachJwtLayer::new(source.clone(), audience("web")).with_hint("orders");
        Self {
            clock,
            domain,
            agent,
            source,
            attach,
        }
    }

    async fn header_after(&self, seconds: u64) -> Option<String> {
        self.clock.advance(Duration::from_secs(seconds));
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
        let value = self.attach.header_value().await.ok()?;
        Some(value.to_str().unwrap().to_owned())
    }

    /// Makes a change, and waits until the source has noticed it.
    async fn change(&self, change: impl FnOnce(&FakeAgent)) {
        let mut events = self.source.watch();
        events.next().await;
        change(&self.agent);
        events.next().await;
    }

    async fn respond(&self, content_type: &str, headers: &[&str]) -> Response<String> {
        let orders = AllowedPeers::only(self.domain.spiffe_id("/orders"));
        let layer = RequireJwtLayer::new(self.source.clone(), audience("web"), orders);
        let service = layer.layer(service_fn(async |request: Request<()>| {
            let token: &VerifiedJwtSvid = request.extensions().get().unwrap();
            Ok::<_, Infallible>(Response::new(token.claims["sub"].to_string()))
        }));
        let mut request = Request::builder().header("content-type", content_type);
        for value in headers {
            request = request.header("authorization", *value);
        }
        service.oneshot(request.body(()).unwrap()).await.unwrap()
    }
}

#[tokio::test]
async fn only_a_valid_token_of_an_allowed_peer_reaches_the_handler() {
    let fixture = Fixture::start().await;
    let expired = fixture.header_after(0).await.unwrap();
    let valid = fixture.header_after(301).await.unwrap();
    let response = fixture.respond("text/plain", &[&valid]).await;
    assert_eq!(response.body(), "\"spiffe://example.org/orders\"");

    let bearer = |domain: &FakeTrustDomain, path, name| {
        format!("bearer {}", domain.jwt_svid(path, "", &audience(name)).svid)
    };
    let untrusted = FakeTrustDomain::at("example.org", fixture.clock.clone());
    let refuses = async |headers: &[&str], http: u16, grpc: &str| {
        assert_eq!(fixture.respond("text/plain", headers).await.status(), http);
        let response = fixture.respond("application/grpc", headers).await;
        assert_eq!(response.headers()["grpc-status"], grpc);
    };
    refuses(&[], 401, "16").await;
    refuses(&[&expired], 401, "16").await;
    refuses(&[&valid, &valid], 401, "16").await;
    refuses(&[&valid.replace("Bearer", "Basic")], 401, "16").await;
    refuses(&[&bearer(&untrusted, "/orders", "web")], 401, "16").await;
    refuses(&[&bearer(&fixture.domain, "/orders", "other")], 401, "16").await;
    refuses(&[&bearer(&fixture.domain, "/web", "web")], 403, "7").await;
    fixture.change(FakeAgent::withdraw).await;
    assert_eq!(fixture.respond("text/plain", &[&valid]).await.status(), 200);
    fixture.header_after(5).await;
    refuses(&[&valid], 503, "14").await;
}

#[tokio::test]
async fn a_token_is_shared_refreshed_and_kept_through_an_outage_until_it_expires() {
    let fixture = Fixture::start().await;
    let (first, concurrent) =
        tokio::join!(fixture.attach.header_value(), fixture.attach.header_value());
    let cached = fixture.header_after(1).await.unwrap();
    assert!(first.unwrap() == cached && concurrent.unwrap() == cached);
    let refreshed = fixture.header_after(30).await.unwrap();
    assert_ne!(refreshed, cached);

    let (api, down) = (fixture.agent.api(), Status::unavailable("restarting"));
    fixture
        .change(|_| drop(api.jwt_bundles.send_replace(Answer::Failure(down.clone()))))
        .await;
    for answer in [Answer::Silence, Answer::Failure(down)] {
        api.jwt.send_replace(answer);
        assert_eq!(fixture.header_after(100).await.unwrap(), refreshed);
        assert_eq!(
            fixture.respond("text/plain", &[&refreshed]).await.status(),
            200
        );
    }
    fixture.clock.advance(Duration::from_secs(99));
    tokio::time::pause();
    fixture.attach.header_value().await.unwrap_err();
}

#[tokio::test]
async fn a_request_without_a_cached_token_waits_for_a_restarting_agent() {
    let fixture = Fixture::start().await;
    let down = Answer::Failure(Status::unavailable("restarting"));
    let healthy = fixture.agent.api().jwt.send_replace(down);
    let mut header = std::pin::pin!(fixture.attach.header_value());
    tokio::time::timeout(Duration::from_millis(100), &mut header)
        .await
        .unwrap_err();
    fixture.agent.api().jwt.send_replace(healthy);
    header.await.unwrap();
}

#[tokio::test]
async fn a_token_is_dropped_with_its_key_or_its_identity() {
    let fixture = Fixture::start().await;
    let first = fixture.header_after(0).await.unwrap();
    let new = FakeTrustDomain::new("example.org");
    fixture
        .change(|agent| agent.api().say_jwt_bundles([(new.id(), new.jwks())]))
        .await;
    assert_ne!(fixture.header_after(1).await.unwrap(), first);

    fixture.change(|agent| agent.give(&["/web"])).await;
    assert_eq!(fixture.header_after(31).await, None);
    fixture.agent.give(&["/orders"]);
    assert!(fixture.header_after(0).await.is_some());
    let cached = fixture.header_after(29).await.unwrap();
    fixture.change(FakeAgent::withdraw).await;
    // A refresh falls into the grace period.
    assert_eq!(fixture.header_after(1).await, Some(cached));
    assert_eq!(fixture.header_after(4).await, None);
}

#[tokio::test]
async fn a_token_is_attached_only_for_an_encrypted_hop() {
    let agent = FakeTrustDomain::new("example.org").agent(&["/orders"]);
    let layer = AttachJwtLayer::new(agent.jwt_source().await, audience("web"));
    let send = |layer: &AttachJwtLayer, uri| {
        let echo = service_fn(|request: Request<()>| async { Ok::<_, Infallible>(request) });
        layer
            .layer(echo)
            .oneshot(Request::get(uri).body(()).unwrap())
    };
    let sent = send(&layer, "https://web.test/").await.unwrap();
    assert!(sent.headers()["authorization"].is_sensitive());
    let refused = send(&layer, "http://web.test/").await.unwrap_err();
    assert_eq!(refused.downcast_ref(), Some(&SendError::Plaintext));
    send(&layer.assume_encrypted(), "http://web.test/")
        .await
        .unwrap();
}
