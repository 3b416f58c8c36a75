#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::svid::x509::prepare::IntermediateRequest;
use mintmark_identity::svid::x509::{CaSubject, Serial, self_signed_authority};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_runtime::disk::{MODE_PUBLIC, MODE_SECRET};
use mintmark_runtime::testing::MemoryHost;

use super::super::conformance;
use super::*;

const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// A root and an authority below it, the files of the latter.
struct Files {
    disk: Arc<dyn Disk>,
    root: (AuthorityKey, Vec<u8>),
}

impl Files {
    fn new() -> Self {
        let disk = MemoryHost::new(NOW, 1).host().disk;
        let key = AuthorityKey::generate(false).unwrap();
        let certificate = self_signed_authority(
            &TrustDomain::parse("example.org").unwrap(),
            &key,
            Serial::draw(&SeededEntropy::new(3)),
            Validity::issued_at(NOW, YEAR),
            &CaSubject::default(),
        );
        let root = (key, certificate.unwrap());
        Self { disk, root }
    }

    fn authority(&self) -> DiskAuthority {
        let files = DiskAuthorityFiles {
            certificate: "/ca.pem".into(),
            key: "/ca.key".into(),
        };
        DiskAuthority::new(Arc::clone(&self.disk), files)
    }

    fn write(&self, certificates: &[&[u8]], key: &SigningKey, mode: u32) {
        let text = pem::encode_certificates(certificates);
        let write = |path: &str, text: &str, mode| {
            let path = std::path::Path::new(path);
            self.disk.write_atomic(path, text.as_bytes(), mode).unwrap();
        };
        write("/ca.pem", &text, MODE_PUBLIC);
        write(
            "/ca.key",
            &pem::encode(pem::PRIVATE_KEY_LABEL, &key.to_pkcs8().unwrap()),
            mode,
        );
    }

    /// A certificate below the root, for this key.
    fn below(&self, key: &SigningKey) -> Vec<u8> {
        let request = IntermediateRequest {
            trust_domain: TrustDomain::parse("example.org").unwrap(),
            public_key_spki: key.spki_der().to_vec(),
            alternative_spki: None,
            serial: Serial::draw(&SeededEntropy::new(4)),
            validity: Validity::issued_at(NOW, YEAR / 2),
            subject: CaSubject::default(),
        };
        let root = CaCertificate::parse(&self.root.1).unwrap();
        prepare_intermediate(&request, &root)
            .unwrap()
            .sign(&self.root.0)
            .unwrap()
    }
}

#[tokio::test]
async fn a_root_and_an_authority_below_it_pass_the_suite() {
    let files = Files::new();
    files.write(&[&files.root.1], files.root.0.native(), MODE_SECRET);
    conformance::check_upstream(&files.authority(), "example.org", NOW).await;
    let key = SigningKey::generate(KeyAlgorithm::EcP384).unwrap();
    let below = files.below(&key);
    files.write(&[&below, &files.root.1], &key, MODE_SECRET);
    conformance::check_upstream(&files.authority(), "example.org", NOW).await;
}

#[tokio::test]
async fn files_that_cannot_sign_are_named_with_what_is_wrong() {
    let files = Files::new();
    let key = AuthorityKey::generate(false).unwrap();
    let sign = async || {
        let request =
            conformance::signing_request("example.org", &key, Validity::issued_at(NOW, YEAR));
        files
            .authority()
            .sign(&request)
            .await
            .unwrap_err()
            .to_string()
    };
    assert!(sign().await.contains("/ca.pem"), "there are none");
    files.write(&[&files.root.1], files.root.0.native(), MODE_PUBLIC);
    assert!(sign().await.contains("mode is 644"));
    files.write(&[&files.root.1], key.native(), MODE_SECRET);
    assert!(sign().await.contains("is not the key of its certificate"));
}

#[tokio::test]
async fn a_chain_without_its_root_is_refused_before_anybody_relies_on_it() {
    let files = Files::new();
    let own = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    let stranger = AuthorityKey::generate(false).unwrap();
    let other = self_signed_authority(
        &TrustDomain::parse("example.org").unwrap(),
        &stranger,
        Serial::draw(&SeededEntropy::new(5)),
        Validity::issued_at(NOW, YEAR),
        &CaSubject::default(),
    );
    let (below, other) = (files.below(&own), other.unwrap());
    files.write(&[&below, &other], &own, MODE_SECRET);
    let key = AuthorityKey::generate(false).unwrap();
    let request = conformance::signing_request("example.org", &key, Validity::issued_at(NOW, YEAR));
    let (authority, entropy) = (files.authority(), SeededEntropy::new(6));
    let signed = super::super::sign_and_verify(&authority, &request, &key, &entropy, NOW);
    let refused = signed.await.unwrap_err();
    assert!(
        matches!(refused, UpstreamError::Rejected { .. }),
        "{refused}"
    );
}
