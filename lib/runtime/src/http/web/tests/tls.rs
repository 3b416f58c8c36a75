use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_identity::tls::{self as internal, Authorizer, SvidSource};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, ClientConfig, RootCertStore, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::*;
use crate::tls::system_roots::load_system_roots;

/// Returns a server for `a.test` whose certificate is a self-signed CA, as `openssl req -x509` creates it.
fn self_signed(
    version: &'static SupportedProtocolVersion,
    expiry_year: i32,
) -> (CertificateDer<'static>, Option<Arc<ServerConfig>>) {
    let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(expiry_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().der().clone();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = ServerConfig::builder_with_protocol_versions(&[version])
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key.into());
    (certificate, Some(Arc::new(config.unwrap())))
}

#[tokio::test(start_paused = true)]
async fn tls12_is_accepted_only_from_listed_hosts() {
    for (listed, is_accepted) in [("", false), ("b.test", false), ("a.test", true)] {
        let mut world = World::new(&[("MINTMARK_TLS12_HOSTS", listed)]);
        let (certificate, tls) = self_signed(&TLS12, 2100);
        world.serve("a.test:443", tls, &[OK]).await;
        let request = world
            .request("https://a.test")
            .roots(Some(vec![certificate]));
        if is_accepted {
            request.send().await.unwrap();
        } else {
            let text = refusal(request).await;
            assert_contains(&text, "does not support TLS 1.3");
            assert_contains(&text, "MINTMARK_TLS12_HOSTS=a.test");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_self_signed_certificate_must_be_trusted_current_and_for_this_host() {
    let mut world = World::new(&[]);
    let ((current, tls), (expired, old)) = (self_signed(&TLS13, 2100), self_signed(&TLS13, 2020));
    world.serve("a.test:443", tls.clone(), &[OK]).await;
    world.serve("b.test:443", tls, &[OK]).await;
    world.serve("a.test:444", old, &[OK]).await;
    let request =
        |url, root: &CertificateDer<'static>| world.request(url).roots(Some(vec![root.clone()]));
    request("https://a.test", &current).send().await.unwrap();
    for (url, root, expected) in [
        ("https://a.test", &expired, "self-signed"),
        ("https://b.test", &current, "for another host"),
        ("https://a.test:444", &expired, "has expired"),
    ] {
        assert_contains(&refusal(request(url, root)).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_plaintext_port_is_recognized() {
    let mut world = World::new(&[]);
    world.serve("a.test:443", None, &["400 Bad Request"]).await;
    let text = refusal(world.request("https://a.test")).await;
    assert_contains(&text, "did not respond with TLS");
}

#[tokio::test(start_paused = true)]
async fn ssl_cert_file_adds_roots_and_is_named_if_unusable() {
    let mut world = World::new(&[("SSL_CERT_FILE", "/corp/ca.pem")]);
    let corporate = TestCa::new();
    let tls = corporate.server_config("a.test");
    world.serve("a.test:443", Some(tls), &[OK]).await;
    world.https("b.test", &[OK]).await;
    let text = refusal(world.request("https://a.test")).await;
    assert_contains(&text, "untrusted certificate authority");
    assert_contains(&text, "/corp/ca.pem, which cannot be read");

    let good = encode_certificates([corporate.root()]);
    let damaged = format!("-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n{good}");
    let windows = format!("\u{feff}{}", good.replace('\n', "\r\n"));
    for (content, problems) in [(good, 0), (windows, 0), (damaged, 1)] {
        world.write("/corp/ca.pem", &content);
        assert_eq!(world.status("https://a.test").await, 200);
        assert_eq!(world.status("https://b.test").await, 200);
        let host = &world.web.host;
        assert_eq!(host.outbound.problems(&*host.disk).len(), problems);
    }
}

#[tokio::test(start_paused = true)]
async fn the_bundles_of_fedora_and_suse_are_found() {
    for path in [
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "/etc/ssl/ca-bundle.pem",
    ] {
        let world = World::new(&[]);
        world.write("/etc/ssl/certs/ca-certificates.crt", "");
        let text = refusal(world.request("https://a.test")).await;
        assert_contains(&text, "install the ca-certificates package");
        world.write(path, &encode_certificates([world.ca.root()]));
        assert_eq!(load_system_roots(&world.web.host), [world.ca.root()]);
    }
}

#[derive(Debug)]
struct NoSvid;

impl SvidSource for NoSvid {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        None
    }
}

async fn assert_no_common_version(client: ClientConfig, server: Arc<ServerConfig>) {
    let (near, far) = tokio::io::duplex(16 * 1024);
    let name = "a.test".try_into().unwrap();
    let (_, connected) = tokio::join!(
        crate::tls::accept(Box::new(far), server, TIMEOUT),
        crate::tls::connect(Box::new(near), Arc::new(client), name, TIMEOUT)
    );
    let error = connected.unwrap_err();
    let alert = rustls::Error::AlertReceived(AlertDescription::ProtocolVersion);
    assert_eq!(error.get_ref().unwrap().downcast_ref(), Some(&alert));
}

/// The configurations of `mintmark_identity` are tested here because this crate compiles TLS 1.2 into rustls.
#[tokio::test(start_paused = true)]
async fn listeners_and_internal_clients_refuse_tls12() {
    let host = World::new(&[]).web.host;
    let clock = || Arc::clone(&host.clock);
    let keys = || Arc::new(Arc::new(Vec::<Vec<u8>>::new()));
    let trust = || internal::PeerVerification::TrustDomainKey {
        trust_domain_key: keys(),
        authorizer: Authorizer::any(),
    };
    let (svid, optional) = (|| Arc::new(NoSvid), internal::ClientAuth::Optional);
    for server in [
        internal::server_config(clock(), svid(), trust(), optional),
        internal::peer_server_config(clock(), svid(), keys(), Authorizer::any()),
        internal::public_server_config(clock(), internal::server_certificate_resolver(svid())),
    ] {
        let client = ClientConfig::builder_with_protocol_versions(&[&TLS12])
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        assert_no_common_version(client, Arc::new(server.unwrap())).await;
    }
    for client in [
        internal::tls_client_config(clock(), trust()),
        internal::mtls_client_config(clock(), svid(), trust()),
        internal::peer_client_config(clock(), svid(), keys(), Authorizer::any()),
        internal::unverified_client::unverified_client_config(clock()),
    ] {
        let (_, server) = self_signed(&TLS12, 2100);
        assert_no_common_version(client.unwrap(), server.unwrap()).await;
    }
}
