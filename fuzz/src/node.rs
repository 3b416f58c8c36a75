//! Properties of the parsers of node attestation evidence.
//!
//! Each function is one fuzz target. It is deterministic and panics if its property does not hold.
//! `ca-server/tests/server/fuzz_seeds.rs` runs the functions on the stored seeds.

use std::path::Path;
use std::sync::LazyLock;

use mintmark_attestation::join_token;
use mintmark_attestation::k8s_psat::settings::{ClusterSettings, RawPsat};
use mintmark_attestation::k8s_psat::verify::KubernetesResponses;
use mintmark_attestation::x509pop::NodeAuthorities;
use mintmark_attestation::x509pop::settings::{RawX509Pop, X509PopSettings};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::x509pop::{X509PopPublicKey, read_payload};
use mintmark_runtime::config::{ConfigFormat, parse};

const CLUSTER: &str = r#"
    [clusters.prod]
    service_accounts = ["spire:spire-agent"]
    node_labels = ["zone"]
"#;

static SETTINGS: LazyLock<Vec<ClusterSettings>> = LazyLock::new(|| {
    let raw = parse::<RawPsat>(CLUSTER, ConfigFormat::Toml, Path::new(""));
    let raw = raw.unwrap_or_else(|error| panic!("the settings are good: {error}"));
    raw.check(&mut |_, problem| panic!("{problem}"))
});

/// The authority that vouches for the certificates of the seeds.
const MACHINES: &[u8] = include_bytes!("machines.pem");
const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);

static CERTIFICATE_SETTINGS: LazyLock<X509PopSettings> = LazyLock::new(|| {
    let raw = RawX509Pop {
        ca_bundle_paths: vec!["machines.pem".into()],
        ..RawX509Pop::default()
    };
    let checked = raw.check(&mut |_, problem| panic!("{problem}"));
    checked.unwrap_or_else(|| panic!("the settings are good"))
});

static AUTHORITIES: LazyLock<NodeAuthorities> = LazyLock::new(|| {
    let read = parse_certificates(MACHINES);
    NodeAuthorities::External(read.unwrap_or_else(|error| panic!("the file is good: {error}")))
});

/// Whatever a node shows: it is one of the machines that the authority named, which have serial numbers of their own, and no
/// bytes alone answer a challenge.
pub fn node_certificate(data: &[u8]) {
    let (Ok(domain), Ok(chain)) = (TrustDomain::parse("example.org"), read_payload(data)) else {
        return;
    };
    let Ok(shown) = CERTIFICATE_SETTINGS.verify_chain(&domain, &chain, &AUTHORITIES, NOW) else {
        return;
    };
    let path = shown.agent_id.path();
    assert!(path.starts_with("/spire/agent/x509pop/"), "{path}");
    let has = |text: &str| shown.selectors.iter().any(|one| one.value() == text);
    assert!(
        has("subject:cn:web-1") && has("serialnumber:1a1b")
            || has("subject:cn:web-2") && has("serialnumber:07")
    );
    let leaf = chain.first().and_then(|der| Certificate::parse(der).ok());
    let leaf = leaf.unwrap_or_else(|| panic!("it was read before"));
    let key = X509PopPublicKey::from_spki(leaf.parts.tbs.spki);
    assert!(key.is_ok_and(|key| key.verify_answer(&[7; 32], data).is_err()));
}

/// Whatever a node or a Kubernetes API says: an agent's path begins with its method and cluster, and has the node's UID
/// as it is; only the service account that the configuration names has one.
pub fn node_evidence(data: &[u8]) {
    let Ok(domain) = TrustDomain::parse("example.org") else {
        return;
    };
    if let Ok(shown) = join_token::verify(&domain, data) {
        let token = String::from_utf8_lossy(data);
        let path = format!("/spire/agent/join_token/{token}");
        assert_eq!(shown.agent_id.path(), path);
    }
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(answers) = parse::<KubernetesResponses>(text, ConfigFormat::Yaml, Path::new("")) else {
        return;
    };
    for cluster in SETTINGS.iter() {
        let Ok(shown) = cluster.verify_responses(&domain, "token", &answers) else {
            continue;
        };
        let uid = &answers.node.metadata.uid;
        let path = format!("/spire/agent/k8s_psat/prod/{uid}");
        assert_eq!(shown.agent_id.path(), path);
        assert!(!uid.is_empty() && !uid.contains('/'));
        let account = "system:serviceaccount:spire:spire-agent";
        assert_eq!(answers.review.user.username, account);
        assert!(answers.review.authenticated);
        assert!(
            answers
                .review
                .audiences
                .iter()
                .any(|one| one == "spire-server")
        );
        assert!(shown.selectors.iter().all(|one| one.kind() == "k8s_psat"));
    }
}
