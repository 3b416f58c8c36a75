//! Tests endpoint authentication and bundle validation, with in-memory endpoints and real TLS.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::path::Path;

use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::testing::START_TIME;
use rustls::sign::CertifiedKey;

use super::*;
use crate::testing::{FakeAuthority, FakeEndpoint, PARTNER_TRUST_DOMAIN, VALIDITY_YEARS};

const ID: &str = "spiffe://partner.test/spire/server";
const FIRST: &str = "ca.partner.test";
const SECOND: &str = "other.partner.test";

/// A machine that fetches, and an authority of the kind that browsers know as well as of the partner.
struct World {
    host: Host,
    tasks: Tasks,
    authority: FakeAuthority,
    settings: FetchSettings,
}

impl World {
    fn new() -> Self {
        let (host, authority) = (MemoryHost::new(START_TIME, 7).host(), FakeAuthority::new());
        let path = Path::new("/ca.pem");
        let pem = authority.pem();
        host.disk.write_atomic(path, pem.as_bytes(), 0o644).unwrap();
        let settings = FetchSettings {
            ca: Some(path.to_owned()),
            ..FetchSettings::default()
        };
        Self {
            host,
            tasks: Tasks::new(),
            authority,
            settings,
        }
    }

    async fn serve(&self, host: &str, certificate: Arc<CertifiedKey>) -> FakeEndpoint {
        let machine = (&self.host, &self.tasks);
        let bundle = self.authority.bundle(PARTNER_TRUST_DOMAIN, 5);
        FakeEndpoint::start(machine, (host, 443), certificate, &bundle).await
    }

    /// Starts an endpoint with a valid certificate for the chosen profile.
    async fn serve_both(&self, host: &str, is_spiffe: bool) -> FakeEndpoint {
        let name = if is_spiffe { ID } else { host };
        self.serve(host, self.authority.sign(name, VALIDITY_YEARS))
            .await
    }

    async fn fetch(&self, host: &str, is_spiffe: bool) -> Result<FetchedBundle, FetchError> {
        let endpoint_trust_bundle = self.authority.bundle(PARTNER_TRUST_DOMAIN, 1);
        self.fetch_with(host, is_spiffe, Some(endpoint_trust_bundle))
            .await
    }

    async fn fetch_with(
        &self,
        host: &str,
        is_spiffe: bool,
        endpoint_trust_bundle: Option<Bundle>,
    ) -> Result<FetchedBundle, FetchError> {
        let profile = if is_spiffe {
            EndpointProfile::parse("https_spiffe", Some(ID)).unwrap()
        } else {
            EndpointProfile::HttpsWeb
        };
        let url = EndpointUrl::parse(&format!("https://{host}/bundle")).unwrap();
        let fetcher = BundleFetcher {
            host: self.host.clone(),
            settings: self.settings.clone(),
        };
        let domain = TrustDomain::parse(PARTNER_TRUST_DOMAIN).unwrap();
        let endpoint = BundleEndpoint { url, profile };
        let endpoint_trust_bundle = endpoint_trust_bundle.map(Arc::new);
        fetcher
            .fetch(&domain, &endpoint, endpoint_trust_bundle)
            .await
    }
}

#[tokio::test(start_paused = true)]
async fn fed_10_17_29_48_both_profiles_need_no_more_than_was_configured() {
    for is_spiffe in [false, true] {
        let world = World::new();
        world.serve_both(FIRST, is_spiffe).await;
        let fetched = world.fetch(FIRST, is_spiffe).await.unwrap();
        assert_eq!(
            fetched.bundle,
            world.authority.bundle(PARTNER_TRUST_DOMAIN, 5)
        );
        assert!(fetched.redirects.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn fed_26_27_28_a_web_server_shows_a_certificate_for_its_host_from_a_known_authority() {
    let world = World::new();
    let stranger = FakeAuthority::new();
    let sign = |name, years| world.authority.sign(name, years);
    let endpoint = world.serve_both(FIRST, false).await;
    for (certificate, is_good) in [
        (sign("*.partner.test", VALIDITY_YEARS), true),
        (sign(SECOND, VALIDITY_YEARS), false),
        (sign("*.test", VALIDITY_YEARS), false),
        (sign(FIRST, (2_020, 2_026)), false),
        (sign(FIRST, (2_030, 2_040)), false),
        (stranger.sign(FIRST, VALIDITY_YEARS), false),
        (sign(ID, VALIDITY_YEARS), false),
    ] {
        endpoint.behaviour().certificate = certificate;
        let fetched = world.fetch(FIRST, false).await;
        assert_eq!(fetched.is_ok(), is_good, "{fetched:?}");
    }
    assert_eq!(
        endpoint.behaviour().request_count,
        1,
        "others are not even asked"
    );
}

#[tokio::test(start_paused = true)]
async fn fed_36_46_n3_a_spiffe_server_shows_the_configured_id_and_no_web_certificate_will_do() {
    let world = World::new();
    let stranger = FakeAuthority::new();
    let sign = |name, years| world.authority.sign(name, years);
    let endpoint = world.serve_both(FIRST, true).await;
    for certificate in [
        sign("spiffe://partner.test/web", VALIDITY_YEARS),
        sign("spiffe://other.test/spire/server", VALIDITY_YEARS),
        sign(FIRST, VALIDITY_YEARS),
        sign(ID, (2_020, 2_026)),
        stranger.sign(ID, VALIDITY_YEARS),
    ] {
        endpoint.behaviour().certificate = certificate;
        let refused = world.fetch(FIRST, true).await;
        assert!(matches!(refused, Err(FetchError::Http(_))), "{refused:?}");
    }
    endpoint.behaviour().certificate = sign(ID, VALIDITY_YEARS);
    for nothing in [
        None,
        Some(Bundle::empty(
            TrustDomain::parse(PARTNER_TRUST_DOMAIN).unwrap(),
        )),
    ] {
        let refused = world.fetch_with(FIRST, true, nothing).await;
        assert!(matches!(refused, Err(FetchError::NoBundle(_))));
    }
    assert_eq!(endpoint.behaviour().request_count, 0);
}

#[tokio::test(start_paused = true)]
async fn fed_30_31_32_33_49_50_51_52_53_a_redirect_is_checked_like_the_first_url_and_forgotten() {
    for is_spiffe in [false, true] {
        let world = World::new();
        let first = world.serve_both(FIRST, is_spiffe).await;
        let second = world.serve_both(SECOND, is_spiffe).await;
        first.behaviour().status = 308;
        first.behaviour().location = Some(format!("https://{SECOND}/elsewhere"));
        for round in 1..=2 {
            let fetched = world.fetch(FIRST, is_spiffe).await.unwrap();
            assert_eq!(fetched.redirects.len(), 1);
            assert_eq!(
                first.behaviour().request_count,
                round,
                "it begins there again"
            );
        }
        let other = if is_spiffe {
            [SECOND, "spiffe://partner.test/web"]
        } else {
            [FIRST, ID]
        };
        for name in other {
            second.behaviour().certificate = world.authority.sign(name, VALIDITY_YEARS);
            assert!(world.fetch(FIRST, is_spiffe).await.is_err(), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_to_no_endpoint_or_in_circles_is_an_error() {
    let mut world = World::new();
    let endpoint = world.serve_both(FIRST, false).await;
    endpoint.behaviour().status = 302;
    for (location, is_error) in [
        (
            Some("http://ca.partner.test/"),
            "does not begin with https://",
        ),
        (Some("file:///etc/passwd"), "does not begin with https://"),
        (Some("https://me@ca.partner.test/"), "user name"),
        (Some("/bundle"), "more than 5"),
        (None, "answers 302"),
    ] {
        endpoint.behaviour().location = location.map(str::to_owned);
        let error = world.fetch(FIRST, false).await.unwrap_err();
        let error = describe_with_causes(&error);
        assert!(error.contains(is_error), "{location:?}: {error}");
    }
    world.settings.allows_redirects = false;
    endpoint.behaviour().location = Some("/bundle".to_owned());
    let refused = world.fetch(FIRST, false).await;
    assert!(matches!(refused, Err(FetchError::RedirectForbidden(_))));
}

#[tokio::test(start_paused = true)]
async fn fed_n5_what_is_no_whole_bundle_is_refused() {
    let world = World::new();
    let endpoint = world.serve_both(FIRST, false).await;
    let good = endpoint.behaviour().body.clone();
    for status in [201, 404, 500] {
        endpoint.behaviour().status = status;
        let refused = world.fetch(FIRST, false).await;
        assert!(matches!(refused, Err(FetchError::Status { .. })));
    }
    endpoint.behaviour().status = 200;
    let truncated = good.split_last_chunk::<9>().unwrap().0.to_vec();
    let not_unicode = [&good[..], &[0xff]].concat();
    let too_long = [&good[..], &vec![b' '; BUNDLE_BYTES_MAX]].concat();
    for body in [Vec::new(), truncated, not_unicode, too_long] {
        endpoint.behaviour().body = body;
        assert!(world.fetch(FIRST, false).await.is_err());
    }
    endpoint.behaviour().body = good;
    assert!(world.fetch(FIRST, false).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn only_an_operator_can_configure_a_private_endpoint() {
    let mut world = World::new();
    let private = "127.0.0.1";
    let within = world.serve_both(private, false).await;
    let refused = world.fetch(private, false).await.unwrap_err();
    let refused = describe_with_causes(&refused);
    assert!(refused.contains("private network"), "{refused}");
    world.settings.allows_private_addresses = true;
    assert!(world.fetch(private, false).await.is_ok());
    let public = world.serve_both(FIRST, false).await;
    public.behaviour().status = 307;
    public.behaviour().location = Some(format!("https://{private}/"));
    assert!(world.fetch(FIRST, false).await.is_err());
    assert_eq!(within.behaviour().request_count, 1);
}
