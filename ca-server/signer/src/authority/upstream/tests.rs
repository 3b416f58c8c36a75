#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::svid::x509::csr::RequestedNames;
use mintmark_identity::svid::x509::prepare::{IntermediateRequest, prepare_intermediate};
use mintmark_identity::svid::x509::{VerifiedCsr, self_signed_authority};
use tokio::time::Instant;

use super::*;

const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);
const YEAR: Duration = Duration::from_hours(365 * 24);

/// A CA behind a network, which takes the key and the trust domain from the CSR and chooses its own serial number.
#[derive(Debug)]
struct RemoteAuthority {
    key: AuthorityKey,
    root: CaCertificate,
    latency: Duration,
}

impl RemoteAuthority {
    fn new(latency: Duration) -> Self {
        let key = AuthorityKey::generate(false).unwrap();
        let (serial, validity) = (
            Serial::draw(&SeededEntropy::new(3)),
            Validity::issued_at(NOW, YEAR),
        );
        let root = self_signed_authority(&example(), &key, serial, validity, &CaSubject::default());
        let root = CaCertificate::parse(&root.unwrap()).unwrap();
        Self { key, root, latency }
    }
}

#[async_trait]
impl UpstreamAuthority for RemoteAuthority {
    fn name(&self) -> String {
        "remote".to_owned()
    }

    async fn check_usable(&self) -> Result<CaCertificate, UpstreamError> {
        Ok(CaCertificate::parse(self.root.certificate_der()).unwrap())
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        tokio::time::sleep(self.latency).await;
        let csr = VerifiedCsr::verify(request.csr()).unwrap();
        let id = SpiffeId::parse(csr.requested_names().uris.first().unwrap()).unwrap();
        let template = IntermediateRequest {
            trust_domain: id.trust_domain().clone(),
            public_key_spki: csr.public_key_spki().to_vec(),
            alternative_spki: None,
            serial: Serial::draw(&SeededEntropy::new(4)),
            validity: request
                .template()
                .validity
                .intersection(self.root.validity()),
            subject: CaSubject::default(),
        };
        let prepared = prepare_intermediate(&template, &self.root).unwrap();
        Ok(SignedIntermediate {
            certificate: prepared.sign(&self.key).unwrap(),
            issuer_chain: vec![self.root.certificate_der().to_vec()],
        })
    }
}

fn example() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_slow_upstream_that_reads_only_the_csr_passes_the_suite() {
    let upstream = RemoteAuthority::new(Duration::from_secs(20));
    conformance::check_upstream(&upstream, "example.org", NOW).await;
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_hangs_times_out() {
    let (upstream, started) = (RemoteAuthority::new(YEAR), Instant::now());
    let signed = sign_trial_authority(&upstream, &example(), &SeededEntropy::new(1), NOW).await;
    let error = signed.unwrap_err().to_string();
    assert!(
        error.contains("remote") && error.contains("within 30 s"),
        "{error}"
    );
    assert_eq!(started.elapsed(), UPSTREAM_TIMEOUT);
}

#[test]
fn the_csr_requests_the_subject_and_extensions_of_the_certificate() {
    let root = RemoteAuthority::new(Duration::ZERO);
    let key = AuthorityKey::generate(false).unwrap();
    let (serial, validity) = (
        Serial::draw(&SeededEntropy::new(1)),
        Validity::issued_at(NOW, YEAR),
    );
    for subject in [CaSubject::default(), CaSubject::development()] {
        let request = SigningRequest::new(key.native(), &example(), serial, validity, subject);
        let request = request.unwrap();
        let prepared = prepare_intermediate(request.template(), &root.root).unwrap();
        let certificate = CaCertificate::parse(&prepared.sign(&root.key).unwrap()).unwrap();
        let name = certificate.subject();
        assert!(
            request
                .csr()
                .windows(name.len())
                .any(|window| window == name)
        );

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
