//! A server under a remote CA.

use std::sync::{Mutex, MutexGuard};

use mintmark_proto::mintmark::state::v1::AuthorityState;
use mintmark_queries::compromise::{trusted_through_root_until, unfinished_response};
use mintmark_queries::rotation::pending_x509_authority;
use mintmark_state::testing::local_actor;
use rcgen::ExtendedKeyUsagePurpose;
use tokio::time::Instant;

use super::*;
use crate::tests::deadlines::{COMPROMISE, rotate};

const X509: AuthorityKind = AuthorityKind::X509;

#[derive(Debug)]
struct Behaviour {
    /// The issuer first, and the root last.
    chain: Vec<OtherCa>,
    pinned: Vec<u8>,
    /// The start of a certificate, in seconds after the request.
    begins_after: i64,
    lifetime: Duration,
    purposes: Vec<ExtendedKeyUsagePurpose>,
    latency: Duration,
    failure: Option<UpstreamCause>,
    calls: usize,
    checks: usize,
    renewals: usize,
    allowed_retries: usize,
}

#[derive(Debug)]
struct RemoteCa(Mutex<Behaviour>);

impl RemoteCa {
    fn new() -> Arc<Self> {
        let root = OtherCa::new("root", None);
        Arc::new(Self(Mutex::new(Behaviour {
            pinned: root.certificate.clone(),
            chain: vec![OtherCa::new("issuing", Some(&root)), root],
            begins_after: -30,
            lifetime: CA_TTL + seconds(30),
            purposes: Vec::new(),
            latency: Duration::ZERO,
            failure: None,
            calls: 0,
            checks: 0,
            renewals: 0,
            allowed_retries: 0,
        })))
    }

    fn get(&self) -> MutexGuard<'_, Behaviour> {
        self.0.lock().unwrap()
    }

    async fn server(self: &Arc<Self>) -> Server {
        Server::start(UpstreamSetting::Authority(self.clone())).await
    }
}

#[async_trait]
impl UpstreamAuthority for RemoteCa {
    fn name(&self) -> String {
        "remote".to_owned()
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        let root = CaCertificate::parse(&self.get().pinned).unwrap();
        Ok(Pinned::Roots(vec![root]))
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        self.get().checks += 1;
        let failure = self.get().failure;
        failure.map_or(Ok(()), |cause| {
            Err(UpstreamError::new(cause, "its own words"))
        })
    }

    async fn keep_alive(&self) -> Result<CredentialLifetime, UpstreamError> {
        self.get().renewals += 1;
        Ok(CredentialLifetime {
            renew_in: Some(seconds(4)),
            expiry: None,
        })
    }

    async fn allow_retry(&self) {
        self.get().allowed_retries += 1;
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        self.get().calls += 1;
        let latency = self.get().latency;
        tokio::time::sleep(latency).await;
        let this = self.get();
        if let Some(cause) = this.failure {
            return Err(UpstreamError::new(cause, "its own words"));
        }
        let requested_at = request.template().validity.issue_time().unix_secs();
        let not_before = Timestamp::from_unix_secs(requested_at + this.begins_after);
        let validity = Validity {
            not_before,
            not_after: not_before.saturating_add(this.lifetime),
        };
        let mut params = ca_parameters("mintmark", validity);
        params.extended_key_usages.clone_from(&this.purposes);
        let certificate = this.chain.first().unwrap().sign(request.csr(), &params);
        // As Vault does, it repeats the certificate. The order is unusual.
        let chain = this.chain.iter().rev().map(|one| one.certificate.clone());
        Ok(SignedIntermediate {
            issuer_chain: chain.chain([certificate.clone()]).collect(),
            certificate,
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_upstream_that_reads_only_the_csr_passes_the_suite() {
    let ca = RemoteCa::new();
    ca.get().latency = seconds(20);
    conformance::check_upstream(&*ca, "example.org", START_TIME).await;
}

/// `Server::issues` fails on the clock error that a certificate without a backdate used to cause.
#[tokio::test(start_paused = true)]
async fn svids_are_issued_whatever_validity_the_upstream_chooses() {
    for (begins_after, lifetime) in [
        (0, CA_TTL),
        (30, CA_TTL),
        (-3_600, YEAR),
        (-30, seconds(90)),
    ] {
        let ca = RemoteCa::new();
        ca.get().begins_after = begins_after;
        ca.get().lifetime = lifetime;
        let server = ca.server().await;
        server.wait_until_issuing().await;
        let active = server.active(X509).unwrap();
        let end = Timestamp::from_unix_millis(active.not_after_ms);
        assert!(end.since(server.now()) <= CA_TTL.min(lifetime));
        assert_eq!((active.upstream_chain.len(), ca.get().calls), (2, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_upstream_gets_one_call_per_authority_and_a_probe_signs_nothing() {
    let ca = RemoteCa::new();
    let server = ca.server().await;
    server.wait_until_issuing().await;
    probe(&*ca, &example(), &server.test.host).await.unwrap();
    tokio::time::sleep(CA_TTL / 2 - seconds(20)).await;
    assert_eq!(ca.get().calls, 1);
    tokio::time::sleep(seconds(30)).await;
    let rotation = &server.test.signer.rotation;
    let refused = rotation.prepare_authority(X509, local_actor()).await;
    assert!(refused.unwrap_err().to_string().contains("already"));
    assert_eq!(ca.get().calls, 2);
    assert_eq!(ca.get().checks, 1);
    assert_eq!(server.failures.list(), []);
}

#[tokio::test(start_paused = true)]
async fn issuance_outlasts_an_outage_until_expiry_and_resumes_afterwards() {
    let ca = RemoteCa::new();
    // The certificate outlasts the authority, whose expiry must then cap the SVIDs.
    ca.get().lifetime = YEAR;
    let server = ca.server().await;
    server.wait_until_issuing().await;
    let (first, rotation) = (server.active(X509).unwrap(), &server.test.signer.rotation);
    ca.get().failure = Some(UpstreamCause::Unavailable);

    server.sleep_until(first.not_after_ms - 110_000).await;
    let status = rotation.upstream_status();
    let (cause, since) = status.failure.unwrap();
    assert_eq!(cause, UpstreamCause::Unavailable);
    assert_eq!(status.expires_at.unwrap().unix_millis(), first.not_after_ms);
    let report = server.report(ServerJob::Upstream);
    for part in ["(unavailable)", "issuance stops in 1m", "its own words"] {
        assert!(report.contains(part), "{report}");
    }

    ca.get().failure = Some(UpstreamCause::Credentials);
    server.sleep_until(first.not_after_ms - 5_000).await;
    assert!(server.issues().await);
    let failure = rotation.upstream_status().failure;
    assert_eq!(failure, Some((UpstreamCause::Credentials, since)));
    server.sleep_until(first.not_after_ms + 10_000).await;
    assert!(!server.issues().await);
    let report = server.report(ServerJob::Upstream);
    assert!(report.contains("no X.509-SVIDs can be issued"), "{report}");
    assert!(ca.get().calls <= 10, "{}", ca.get().calls);

    ca.get().failure = None;
    server.wait_until_issuing().await;
    assert_eq!(server.failures.list(), []);
    assert_eq!(rotation.upstream_status().failure, None);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_upstream_times_out_and_delays_no_other_step() {
    let (ca, started) = (RemoteCa::new(), Instant::now());
    ca.get().latency = YEAR;
    let server = ca.server().await;
    tokio::time::sleep(seconds(5)).await;
    assert!(server.active(AuthorityKind::Jwt).is_some());
    assert_eq!(ca.get().calls, 1);
    tokio::time::sleep_until(started + UPSTREAM_TIMEOUT + seconds(5)).await;
    let report = server.report(ServerJob::Upstream);
    assert!(
        report.contains("remote: it did not respond within 30s"),
        "{report}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_unusable_certificate_is_rejected_and_rarely_requested_again() {
    let unpinned: fn(&mut Behaviour) = |ca| ca.pinned = OtherCa::new("other", None).certificate;
    for (change, problem) in [
        (unpinned, "does not chain to a pinned root"),
        (
            |ca| ca.pinned = OtherCa::new("root", None).certificate,
            "signature",
        ),
        (|ca| ca.begins_after = 90, "check the clock"),
        (
            |ca| ca.purposes = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "extendedKeyUsage",
        ),
    ] {
        let ca = RemoteCa::new();
        change(&mut ca.get());
        let server = ca.server().await;
        tokio::time::sleep(seconds(25)).await;
        let report = server.report(ServerJob::Upstream);
        assert!(report.contains("(invalid_certificate)"), "{report}");
        assert!(report.contains(problem), "{report}");
        assert_eq!((server.active(X509), ca.get().calls), (None, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_authority_is_abandoned_only_after_the_new_upstream_has_signed() {
    let ca = RemoteCa::new();
    let server = ca.server().await;
    server.wait_until_issuing().await;
    let rotation = &server.test.signer.rotation;
    let successor = rotation.prepare_authority(X509, local_actor()).await;
    let consensus = &server.test.consensus;
    let pending = || consensus.read(|state| Some(pending_x509_authority(state)?.id.clone()));

    let root = OtherCa::new("second", None);
    let pinned = root.certificate.clone();
    ca.get().pinned.clone_from(&pinned);
    ca.get().chain = vec![root];
    ca.get().failure = Some(UpstreamCause::Unavailable);
    tokio::time::sleep(seconds(10)).await;
    assert_eq!(pending(), Some(successor.unwrap()));

    ca.get().failure = None;
    let calls = ca.get().calls;
    tokio::time::sleep(seconds(40)).await;
    assert_eq!(server.active(X509).unwrap().upstream_chain, [pinned]);
    assert_eq!((pending(), ca.get().calls), (None, calls + 1));
}

#[tokio::test(start_paused = true)]
async fn a_compromise_ends_once_the_upstream_signs_and_is_reported_while_the_root_stays() {
    for is_new_root in [false, true] {
        let ca = RemoteCa::new();
        let server = ca.server().await;
        server.wait_until_issuing().await;
        tokio::time::sleep(seconds(1)).await;
        let [x509, jwt] = [X509, AuthorityKind::Jwt].map(|kind| server.active(kind).unwrap());
        let consensus = &server.test.consensus;
        let state_of = |id: &str| consensus.read(|state| state.authority(id).unwrap().state());
        ca.get().failure = Some(UpstreamCause::Unavailable);
        server.test.apply(COMPROMISE).await;
        tokio::time::sleep(seconds(10)).await;
        assert!(server.issues().await);
        assert_eq!(state_of(&jwt.id), AuthorityState::Revoked);
        assert!(consensus.read(unfinished_response).is_some());

        ca.get().failure = None;
        if is_new_root {
            let root = OtherCa::new("next root", None);
            ca.get().pinned.clone_from(&root.certificate);
            ca.get().chain = vec![root];
        }
        tokio::time::sleep(seconds(60)).await;
        assert_eq!(state_of(&x509.id), AuthorityState::Revoked);
        assert_eq!(consensus.read(unfinished_response), None);
        assert!(server.issues().await);
        let until = consensus.read(|state| trusted_through_root_until(state, server.now()));
        assert_eq!(
            until.map(Timestamp::unix_millis),
            (!is_new_root).then_some(x509.not_after_ms)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_are_renewed_by_their_lifetime_even_while_the_check_fails() {
    let ca = RemoteCa::new();
    let server = ca.server().await;
    let (rotation, health) = (
        &server.test.signer.rotation,
        server.test.consensus.member_health(),
    );
    let error = || health.own_health().credentials.remove(0).error;
    let test = async {
        tokio::time::sleep(seconds(10)).await;
        assert_eq!(ca.get().renewals, 3);
        assert_eq!((ca.get().checks, error()), (1, String::new()));

        ca.get().failure = Some(UpstreamCause::Denied);
        rotation.0.keyring.vault.credentials.run_now().await;
        assert_eq!(error(), "its own words");
        tokio::time::sleep(seconds(21)).await;
        assert_eq!(ca.get().renewals, 9);

        ca.get().failure = None;
        tokio::time::sleep(seconds(4)).await;
        assert_eq!(error(), "");
    };
    let unchanged = || Ok(None);
    tokio::select! {
        () = rotation.keep_upstream_credentials(&unchanged) => panic!("the job has ended"),
        () = test => {}
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_operators_request_ends_the_pause_after_a_rejection() {
    let ca = RemoteCa::new();
    let server = ca.server().await;
    server.wait_until_issuing().await;
    ca.get().failure = Some(UpstreamCause::Credentials);
    let prepared = server
        .test
        .signer
        .rotation
        .prepare_authority(X509, local_actor());
    prepared.await.unwrap_err();
    assert_eq!(ca.get().allowed_retries, 1);
    tokio::time::sleep(seconds(1)).await;
    server.test.apply(rotate(0)).await;
    tokio::time::sleep(seconds(30)).await;
    assert!(ca.get().calls > 3);
    assert_eq!(ca.get().allowed_retries, 2);
}
