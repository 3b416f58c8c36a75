#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod late;
mod offline;
mod remote;

use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::svid::x509::csr::RequestedNames;
use mintmark_identity::svid::x509::prepare::prepare_intermediate;
use mintmark_identity::svid::x509::{VerifiedCsr, self_signed_authority};
use mintmark_proto::mintmark::raft::v1::RaiseFormat;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_state::FORMAT_NEWEST;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData,
};

use super::*;
use crate::issuance::IssueError;
use crate::testing::{START_TIME, TestSigner, initialize_with_keys, new_csr};

const CA_TTL: Duration = Duration::from_secs(240);
const YEAR: Duration = Duration::from_hours(365 * 24);

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn example() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

fn ca_parameters(name: &str, validity: Validity) -> CertificateParams {
    let date = |at: Timestamp| rcgen::date_time_ymd(1970, 1, 1) + at.since(Timestamp::UNIX_EPOCH);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.not_before = date(validity.not_before);
    params.not_after = date(validity.not_after);
    params
}

/// The P-256 key in a CSR.
struct RequestedPoint(Vec<u8>);

impl PublicKeyData for RequestedPoint {
    fn der_bytes(&self) -> &[u8] {
        self.0.last_chunk::<65>().unwrap()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// Another product's CA. It takes only the key from a CSR, so its certificates have no SPIFFE ID.
#[derive(Debug)]
struct OtherCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: Vec<u8>,
}

impl OtherCa {
    fn new(name: &str, parent: Option<&Self>) -> Self {
        let validity = Validity::issued_at(START_TIME.saturating_sub(YEAR), YEAR * 10);
        let (params, key) = (ca_parameters(name, validity), KeyPair::generate().unwrap());
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self {
            certificate: certificate.unwrap().der().to_vec(),
            issuer: Issuer::new(params, key),
        }
    }

    fn sign(&self, csr: &[u8], params: &CertificateParams) -> Vec<u8> {
        let key = RequestedPoint(VerifiedCsr::verify(csr).unwrap().public_key_spki().to_vec());
        params.signed_by(&key, &self.issuer).unwrap().der().to_vec()
    }
}

/// A server with the upstream job.
struct Server {
    test: TestSigner,
    failures: JobFailures,
}

impl Server {
    async fn start(upstream: UpstreamSetting) -> Self {
        let first_command = |host: &Host, vault: &crate::Vault| {
            let mut body = initialize_with_keys(host, vault);
            let settings = body.settings.get_or_insert_default();
            settings.ca_ttl_seconds = CA_TTL.as_secs();
            settings.x509_svid_ttl_seconds = 30;
            settings.jwt_svid_ttl_seconds = 30;
            settings.agent_svid_ttl_seconds = 30;
            body
        };
        let test = Box::pin(TestSigner::start(upstream, first_command)).await;
        let format = FORMAT_NEWEST;
        test.apply(Body::RaiseFormat(RaiseFormat { format })).await;
        let (rotation, failures) = (test.signer.rotation.clone(), JobFailures::default());
        let stop = test.tasks.cancellation_token();
        let job = watch::watch_upstream(rotation, failures.clone(), "/".into(), stop);
        test.tasks.spawn("upstream", job);
        Self { test, failures }
    }

    fn now(&self) -> Timestamp {
        self.test.host.clock.now()
    }

    fn active(&self, kind: AuthorityKind) -> Option<Authority> {
        let consensus = &self.test.consensus;
        consensus.read(|state| state.active_authority(kind).cloned())
    }

    fn report(&self, job: ServerJob) -> String {
        let found = self.failures.list().into_iter().find(|one| one.0 == job);
        found.map(|one| one.1).unwrap_or_default()
    }

    /// Returns false if no authority may sign. Any other error fails the test.
    async fn issues(&self) -> bool {
        match self
            .test
            .signer
            .issuer
            .issue_server_svid(new_csr(), &[])
            .await
        {
            Ok(_) => true,
            Err(IssueError::NoAuthority(_)) => false,
            Err(error) => panic!("{}", describe_with_causes(&error)),
        }
    }

    async fn wait_until_issuing(&self) {
        for _ in 0..400 {
            if self.issues().await {
                return;
            }
            tokio::time::sleep(seconds(1)).await;
        }
        panic!("nothing is issued: {:?}", self.failures.list());
    }

    async fn sleep_until(&self, unix_millis: i64) {
        tokio::time::sleep(Timestamp::from_unix_millis(unix_millis).since(self.now())).await;
    }
}

#[test]
fn the_csr_requests_the_subject_and_extensions_of_the_certificate() {
    let [root_key, key] = [(); 2].map(|()| AuthorityKey::generate(false).unwrap());
    let serial = Serial::draw(&SeededEntropy::new(1));
    let validity = Validity::issued_at(START_TIME, YEAR);
    let root = self_signed_authority(
        &example(),
        &root_key,
        serial,
        validity,
        &CaSubject::default(),
    );
    let root = CaCertificate::parse(&root.unwrap()).unwrap();
    for subject in [CaSubject::default(), CaSubject::development()] {
        let request =
            SigningRequest::new(key.native(), None, &example(), serial, validity, subject);
        let request = request.unwrap();
        assert_eq!(request.ttl(), YEAR);
        let prepared = prepare_intermediate(request.template(), &root).unwrap();
        let certificate = CaCertificate::parse(&prepared.sign(&root_key).unwrap()).unwrap();
        let name = certificate.subject();
        assert!(request.csr().windows(name.len()).any(|part| part == name));

        let csr = VerifiedCsr::verify(request.csr()).unwrap();
        let RequestedNames {
            uris, extensions, ..
        } = csr.requested_names();
        assert_eq!(uris, &["spiffe://example.org"]);
        let mut extensions: Vec<_> = extensions.iter().map(ToString::to_string).collect();
        extensions.sort();
        // Key usage, subject alternative name and basic constraints.
        assert_eq!(extensions, ["2.5.29.15", "2.5.29.17", "2.5.29.19"]);
    }
}

#[test]
fn an_upstream_certificate_is_reported_from_a_month_before_it_expires() {
    let validity = Validity::issued_at(START_TIME, YEAR);
    for (day, is_soon) in [(0, false), (334, false), (336, true), (366, true)] {
        let now = START_TIME.saturating_add(Duration::from_hours(24 * day));
        assert_eq!(watch::expires_soon(validity, now), is_soon, "{day}");
    }
}

#[test]
fn an_issuer_without_room_for_another_ca_is_not_asked_to_sign() {
    let mut params = ca_parameters("root", Validity::issued_at(START_TIME, YEAR));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let root = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    let pinned = Pinned::Issuer(vec![CaCertificate::parse(root.der()).unwrap()]);
    let problem = |hybrid| {
        pinned
            .check_can_sign(hybrid, START_TIME)
            .unwrap_err()
            .problem
    };
    assert!(problem(false).contains("path length 0"));
    assert!(problem(true).contains("no ML-DSA key"));
}
