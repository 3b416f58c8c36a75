//! Who is let in where others have authorities below the same root.

use std::sync::Arc;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::clock::ManualClock;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, Usage, VerifiedX509Svid, X509Svid, X509SvidError,
};
use mintmark_identity::tls::{
    Authorizer, ClientAuth, ClusterAuthoritiesPolicy, PeerVerification, SvidSource,
    crypto_provider, public_server_config, server_certificate_resolver, server_config,
    tls_client_config,
};
use mintmark_identity::validity::Validity;
use rustls::crypto::aws_lc_rs::kx_group::X25519;
use rustls::{CertificateError, Error, ServerConfig};

use crate::x509::handshake::{any_server, handshake};
use crate::x509::pki::*;

const ANN: &str = "spiffe://example.org/admins/ann";

/// A root with two authorities below it: the cluster's, and one that others have.
struct World {
    root: Authority,
    ours: (Forge, SigningKey),
    theirs: (Forge, SigningKey),
    leaf_key: SigningKey,
}

impl World {
    fn new() -> Self {
        let below = |name: &str| {
            let key = p256();
            let identifier = tlv(der::Tag::OctetString, &[name.as_bytes()]);
            let authority = Forge::ca(name, &key);
            (
                authority.with(extension("2.5.29.14", false, &identifier)),
                key,
            )
        };
        Self {
            root: Authority::new("example.org", false),
            ours: below("ours"),
            theirs: below("theirs"),
            leaf_key: p256(),
        }
    }

    /// Returns a chain for Ann, signed by an intermediate authority.
    fn svid(&self, (authority, key): &(Forge, SigningKey)) -> [Vec<u8>; 2] {
        let leaf = Forge::leaf(ANN, &self.leaf_key).sign(&authority.subject, key);
        [leaf, authority.sign_by(&self.root)]
    }

    fn trust(&self, own: &[u8]) -> ClusterAuthorities {
        ClusterAuthorities::new(Arc::new(self.root.bundle()), [own])
    }
}

fn verify(
    trust: &ClusterAuthorities,
    certificates: &[Vec<u8>],
) -> Result<VerifiedX509Svid, X509SvidError> {
    let certificates: Vec<&[u8]> = certificates.iter().map(Vec::as_slice).collect();
    trust.verify(&chain(&certificates), NOW, Usage::Client)
}

#[test]
fn another_authority_below_the_same_root_lets_nobody_in() {
    let world = World::new();
    let (ours, theirs) = (world.svid(&world.ours), world.svid(&world.theirs));
    let trust = world.trust(&ours[1]);
    assert_eq!(verify(&trust, &ours).unwrap().spiffe_id.as_str(), ANN);
    let refused = verify(&trust, &theirs);
    assert!(matches!(
        refused,
        Err(X509SvidError::ForeignAuthority { .. })
    ));
    // A verifier without the list trusts the root, as workloads do.
    let unlisted = ClusterAuthorities::trusting_whole_bundle(Arc::new(world.root.bundle()));
    assert!(verify(&unlisted, &theirs).is_ok());
    assert!(verify(&world.trust(b"another"), &ours).is_err());
}

#[test]
fn a_name_and_a_key_identifier_can_be_copied_and_do_not_help() {
    let world = World::new();
    let ours = world.svid(&world.ours);
    let (_, key) = &world.theirs;
    let copied = Forge {
        spki: key.spki_der().to_vec(),
        ..world.ours.0.clone()
    };
    let leaf = Forge::leaf(ANN, &world.leaf_key).sign(&copied.subject, key);
    let forged = [leaf, copied.sign_by(&world.root)];
    // Our authority is added to the chain, so that it might be mistaken for the issuer.
    let all = [forged[0].clone(), ours[1].clone(), forged[1].clone()];
    for forged in [&forged[..], &all] {
        let refused = verify(&world.trust(&ours[1]), forged);
        assert!(refused.is_err(), "{refused:?}");
    }
}

#[test]
fn an_authority_below_our_own_lets_nobody_in_either() {
    let world = World::new();
    let ours = world.svid(&world.ours);
    let key = p256();
    let downstream = Forge::ca("downstream", &key);
    let leaf = Forge::leaf(ANN, &world.leaf_key).sign(&downstream.subject, &key);
    let signed = downstream.sign(&world.ours.0.subject, &world.ours.1);
    let refused = verify(&world.trust(&ours[1]), &[leaf, signed, ours[1].clone()]);
    assert!(matches!(
        refused,
        Err(X509SvidError::ForeignAuthority { .. })
    ));
}

#[test]
fn without_an_upstream_the_authority_stands_in_the_bundle_itself() {
    for hybrid in [false, true] {
        let authority = Authority::new("example.org", hybrid);
        let key = p256();
        let leaf = [authority.issue("/admins/ann", &key)];
        let trust = |own: &[u8]| ClusterAuthorities::new(Arc::new(authority.bundle()), [own]);
        let own = authority.certificate.certificate_der();
        assert_eq!(verify(&trust(own), &leaf).unwrap().hybrid, hybrid);
        assert!(verify(&trust(b"another"), &leaf).is_err());
    }
}

#[test]
fn a_server_certificate_from_another_ca_fails_with_unknown_issuer() {
    let world = World::new();
    let (ours, theirs) = (world.svid(&world.ours), world.svid(&world.theirs));
    let trust = Arc::new(world.trust(&ours[1]));
    let peers = ClusterAuthoritiesPolicy {
        trust: Arc::new(trust),
        authorizer: Authorizer::any(),
    };
    let client = tls_client_config(Arc::new(ManualClock::new(NOW)), peers).unwrap();
    let server = |[leaf, above]: &[Vec<u8>; 2]| any_server(&chain(&[leaf, above]), &world.leaf_key);
    handshake(client.clone(), server(&ours)).unwrap();
    let refused = handshake(client, server(&theirs)).err();
    let unknown_issuer = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    assert_eq!(refused, Some(unknown_issuer));
}

#[derive(Debug)]
struct ServerSvids(Arc<X509Svid>, Option<Arc<X509Svid>>);

impl SvidSource for ServerSvids {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        Some(Arc::clone(&self.0))
    }

    fn post_quantum_svid(&self) -> Option<Arc<X509Svid>> {
        self.1.clone()
    }
}

#[test]
fn a_post_quantum_client_accepts_nothing_classical_and_other_clients_get_the_classical_svid() {
    let key = AuthorityKey::generate(true)
        .unwrap()
        .with_post_quantum_key()
        .unwrap();
    let validity = Validity::issued_at(NOW, DAY);
    let mut authority = Authority::with_key("example.org", key, validity);
    let (ec, ml_dsa) = (p256(), SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap());
    let classical = svid(&[&authority.issue("/spire/server", &ec)], &ec);
    let under_classical_root = svid(
        &[&Forge::leaf(ANN, &ml_dsa).sign_hybrid_by(&authority)],
        &ml_dsa,
    );
    let mut bundle = authority.bundle();
    let root = post_quantum_authority(
        &authority.trust_domain,
        &authority.key,
        serial(),
        validity,
        &CaSubject::default(),
    );
    authority.certificate = CaCertificate::parse(&root.unwrap()).unwrap();
    bundle.add_x509_authority(authority.anchor());
    let post_quantum = svid(&[&authority.issue("/spire/server", &ml_dsa)], &ml_dsa);

    let clock = || Arc::new(ManualClock::new(NOW));
    let resolver = |second: Option<&Arc<X509Svid>>| {
        server_certificate_resolver(Arc::new(ServerSvids(
            Arc::clone(&classical),
            second.cloned(),
        )))
    };
    let server = |second| public_server_config(clock(), resolver(second)).unwrap();
    let presented = |trust: &ClusterAuthorities, server| {
        let servers = ClusterAuthoritiesPolicy {
            trust: Arc::new(Arc::new(trust.clone())),
            authorizer: Authorizer::any(),
        };
        let done = handshake(tls_client_config(clock(), servers).unwrap(), server);
        done.map(|done| done.client.peer_certificates().unwrap().to_vec())
    };
    let by_roots = ClusterAuthorities::trusting_whole_bundle(Arc::new(bundle.post_quantum_only()));
    let lenient = ClusterAuthorities::trusting_whole_bundle(Arc::new(bundle));
    assert_eq!(
        presented(&lenient, server(Some(&post_quantum))).unwrap(),
        classical.chain()
    );
    let mut x25519 = crypto_provider();
    Arc::make_mut(&mut x25519).kx_groups = vec![X25519];
    let x25519 = ServerConfig::builder_with_provider(x25519)
        .with_safe_default_protocol_versions()
        .unwrap();
    let x25519 = x25519
        .with_no_client_auth()
        .with_cert_resolver(resolver(Some(&post_quantum)));
    let strict = lenient.with_post_quantum(true);
    assert!(strict.verify(classical.chain(), NOW, Usage::Client).is_ok());
    for trust in [&strict, &by_roots] {
        assert_eq!(
            presented(trust, server(Some(&post_quantum))).unwrap(),
            post_quantum.chain()
        );
        for server in [
            server(None),
            server(Some(&under_classical_root)),
            x25519.clone(),
        ] {
            assert!(presented(trust, server).is_err());
        }
        assert!(trust.verify(classical.chain(), NOW, Usage::Server).is_err());
    }
}

#[test]
fn the_api_offers_a_classical_key_exchange_to_third_party_clients() {
    let (world, key) = (World::new(), p256());
    let own = svid(&[&world.root.issue("/spire/server", &key)], &key);
    let trust = ClusterAuthorities::trusting_whole_bundle(Arc::new(world.root.bundle()));
    let config = server_config(
        Arc::new(ManualClock::new(NOW)),
        Arc::new(ServerSvids(own, None)),
        PeerVerification::ApiClients(Arc::new(Arc::new(trust))),
        ClientAuth::Optional,
    )
    .unwrap();
    let groups = &config.crypto_provider().kx_groups;
    assert!(groups.iter().any(|group| group.name() == X25519.name()));
}

#[test]
fn a_request_reuses_its_handshake_only_for_the_same_valid_chain_and_authorities() {
    let world = World::new();
    let ours = world.svid(&world.ours);
    let certificates: Vec<&[u8]> = ours.iter().map(Vec::as_slice).collect();
    let (trust, presented) = (world.trust(&ours[1]), chain(&certificates));
    let verified = trust.verify_client_handshake(&presented, NOW).unwrap();
    let revoked = trust.with_bundle(Arc::new(World::new().root.bundle()));
    revoked.verify_client(&presented, NOW).unwrap_err();
    trust.verify_client(&presented[..1], NOW).unwrap_err();
    let reused = trust.verify_client(&presented, NOW).unwrap();
    assert!(Arc::ptr_eq(&verified, &reused));

    trust.verify_client_handshake(&presented, NOW).unwrap();
    let expiry = verified.chain_validity.not_after;
    let later = expiry.saturating_add(std::time::Duration::from_secs(1));
    trust.verify_client(&presented, later).unwrap_err();
}
