//! Secret discovery as Envoy speaks it.

use mintmark_identity::{
    bundle::{Bundle, BundleCertificate, JwtAuthority},
    trust_domain::TrustDomain,
};
use mintmark_proto::{
    envoy::{
        config::core::v3::{
            BuildVersion, DataSource, Node, data_source::Specifier, node::UserAgentVersionType,
        },
        extensions::transport_sockets::tls::v3::{Secret, SpiffeCertValidatorConfig, secret::Type},
        service::{
            discovery::v3::{DeltaDiscoveryRequest, DiscoveryRequest, DiscoveryResponse},
            secret::v3::secret_discovery_service_client::SecretDiscoveryServiceClient,
        },
        r#type::v3::SemanticVersion,
    },
    google::rpc,
};
use node_agent::grpc_status::mintmark_error_code;
use prost::{Message, Name};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::{
    fake_server::Authority,
    harness::{Bed, entry, next, silent, wait_state, within},
};

/// One Envoy stream.
pub struct Envoy {
    requests: mpsc::Sender<DiscoveryRequest>,
    answers: Streaming<DiscoveryResponse>,
}

pub fn request(names: &[&str]) -> DiscoveryRequest {
    DiscoveryRequest {
        type_url: Secret::type_url(),
        resource_names: names.iter().map(|name| (*name).to_owned()).collect(),
        ..DiscoveryRequest::default()
    }
}

fn node(minor: u32, metadata: &[(&str, prost_types::value::Kind)]) -> Node {
    let fields = metadata.iter().map(|(name, kind)| {
        (
            (*name).to_owned(),
            prost_types::Value {
                kind: Some(kind.clone()),
            },
        )
    });
    Node {
        metadata: Some(prost_types::Struct {
            fields: fields.collect(),
        }),
        user_agent_version_type: Some(UserAgentVersionType::UserAgentBuildVersion(BuildVersion {
            version: Some(SemanticVersion {
                major_number: 1,
                minor_number: minor,
                patch: 0,
            }),
            metadata: None,
        })),
        ..Node::default()
    }
}

impl Envoy {
    pub async fn open(bed: &Bed, first: DiscoveryRequest) -> Self {
        let (requests, receiver) = mpsc::channel(8);
        requests.send(first).await.unwrap();
        let mut client = SecretDiscoveryServiceClient::new(bed.channel());
        let answers = within(client.stream_secrets(ReceiverStream::new(receiver))).await;
        Self {
            requests,
            answers: answers.unwrap().into_inner(),
        }
    }

    /// Opens a stream for a resource that Envoy already holds.
    pub async fn reconnect(bed: &Bed, name: &str) -> Self {
        let resumed = DiscoveryRequest {
            version_info: "1".to_owned(),
            ..request(&[name])
        };
        Self::open(bed, resumed).await
    }

    pub async fn next(&mut self) -> Result<DiscoveryResponse, Status> {
        next(&mut self.answers).await
    }

    pub async fn acknowledge(&self, answer: &DiscoveryResponse, names: &[&str]) {
        let request = DiscoveryRequest {
            version_info: answer.version_info.clone(),
            response_nonce: answer.nonce.clone(),
            ..request(names)
        };
        self.requests.send(request).await.unwrap();
    }

    /// Rejects a response (NACK).
    pub async fn refuse(&self, answer: &DiscoveryResponse, names: &[&str]) {
        let refusal = DiscoveryRequest {
            response_nonce: answer.nonce.clone(),
            error_detail: Some(rpc::Status {
                code: 13,
                message: "bad key".into(),
                details: vec![],
            }),
            ..request(names)
        };
        self.requests.send(refusal).await.unwrap();
    }
}

pub fn secrets(answer: &DiscoveryResponse) -> Vec<Secret> {
    assert_eq!(answer.type_url, Secret::type_url());
    let decode = |any: &prost_types::Any| {
        assert_eq!(any.type_url, Secret::type_url());
        Secret::decode(any.value.as_slice()).unwrap()
    };
    answer.resources.iter().map(decode).collect()
}

fn names(answer: &DiscoveryResponse) -> Vec<String> {
    secrets(answer)
        .into_iter()
        .map(|secret| secret.name)
        .collect()
}

fn text(source: Option<&DataSource>) -> String {
    match &source.unwrap().specifier {
        Some(Specifier::InlineBytes(bytes)) => String::from_utf8(bytes.clone()).unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Names and values of secrets that the servers keep.
pub fn generic(answer: &DiscoveryResponse) -> Vec<(String, String)> {
    let secrets = secrets(answer).into_iter();
    let value = |secret: Secret| match secret.r#type.unwrap() {
        Type::GenericSecret(generic) => (secret.name, text(generic.secret.as_ref())),
        other => panic!("{other:?}"),
    };
    secrets.map(value).collect()
}

/// Certificate chain and key of a TLS certificate secret.
pub fn certificate(secret: &Secret) -> (String, String) {
    match secret.r#type.as_ref().unwrap() {
        Type::TlsCertificate(certificate) => (
            text(certificate.certificate_chain.as_ref()),
            text(certificate.private_key.as_ref()),
        ),
        other => panic!("{other:?}"),
    }
}

pub fn is_placeholder(response: &DiscoveryResponse) -> bool {
    let (chain, _) = certificate(&secrets(response)[0]);
    let chain = mintmark_identity::pem::parse_certificates(chain.as_bytes()).unwrap();
    String::from_utf8_lossy(&chain[0]).contains(mintmark_runtime::placeholder::PLACEHOLDER_NAME)
}

/// Trust domains of a SPIFFE validator, with the number of their authorities.
pub fn validator(secret: &Secret) -> Vec<(String, usize)> {
    let Type::ValidationContext(context) = secret.r#type.as_ref().unwrap() else {
        panic!()
    };
    assert!(context.trusted_ca.is_none());
    let custom = context.custom_validator_config.as_ref().unwrap();
    assert_eq!(custom.name, "envoy.tls.cert_validator.spiffe");
    let any = custom.typed_config.as_ref().unwrap();
    assert_eq!(any.type_url, SpiffeCertValidatorConfig::type_url());
    let config = SpiffeCertValidatorConfig::decode(any.value.as_slice()).unwrap();
    let count = |bundle: &Option<DataSource>| text(bundle.as_ref()).matches("BEGIN CERT").count();
    config
        .trust_domains
        .iter()
        .map(|d| (d.name.clone(), count(&d.trust_bundle)))
        .collect()
}

async fn federate(bed: &Bed) {
    let authority = Authority::new(mintmark_identity::clock::Clock::now(&*bed.clock), false);
    let mut bundle = Bundle::empty(TrustDomain::parse("partner.test").unwrap());
    bundle.x509 = vec![BundleCertificate::parse(authority.x509.certificate_der()).unwrap()];
    bed.world.put_federated(bundle);
    let mut one = entry("a", "/a");
    one.federates_with = [TrustDomain::parse("partner.test").unwrap()].into();
    bed.world.put_entry(one);
}

#[tokio::test(start_paused = true)]
async fn all_names_answer_without_a_header_each_with_its_kind() {
    let bed = Bed::new().await;
    federate(&bed).await;
    let _agent = bed.start().await;
    let asked = [
        "default",
        "ROOTCA",
        "ALL",
        "spiffe://example.org/a",
        "spiffe://example.org",
        "spiffe://partner.test",
    ];
    let first = DiscoveryRequest {
        node: Some(node(30, &[])),
        ..request(&asked)
    };
    let mut envoy = Envoy::open(&bed, first).await;
    let answer = envoy.next().await.unwrap();
    let secrets = secrets(&answer);
    assert_eq!(secrets.len(), 6);
    for secret in &secrets {
        match secret.name.as_str() {
            "default" | "spiffe://example.org/a" => {
                let (chain, key) = certificate(secret);
                assert!(
                    chain.starts_with("-----BEGIN CERTIFICATE-----\n"),
                    "{chain}"
                );
                assert!(key.starts_with("-----BEGIN PRIVATE KEY-----\n"));
            }
            "ROOTCA" | "spiffe://example.org" => {
                assert_eq!(validator(secret), [("example.org".to_owned(), 1)]);
            }
            "spiffe://partner.test" => {
                assert_eq!(validator(secret), [("partner.test".to_owned(), 1)]);
            }
            "ALL" => assert_eq!(
                validator(secret),
                [
                    ("example.org".to_owned(), 1),
                    ("partner.test".to_owned(), 1)
                ]
            ),
            other => panic!("{other}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_partner_that_has_keys_for_tokens_alone_spoils_no_other_secret() {
    let bed = Bed::new().await;
    federate(&bed).await;
    let mut tokens_only = Bundle::empty(TrustDomain::parse("tokens.test").unwrap());
    let authority = Authority::new(mintmark_identity::clock::Clock::now(&*bed.clock), false);
    let spki = authority.x509.spki();
    tokens_only.jwt = vec![JwtAuthority::parse("key", spki).unwrap()];
    bed.world.put_federated(tokens_only);
    let mut one = entry("a", "/a");
    let partners = ["partner.test", "tokens.test"].map(|name| TrustDomain::parse(name).unwrap());
    one.federates_with = partners.into();
    one.revision = 1;
    bed.world.put_entry(one);
    let _agent = bed.start().await;
    let both = [
        ("example.org".to_owned(), 1),
        ("partner.test".to_owned(), 1),
    ];
    let mut envoy = Envoy::open(&bed, request(&["ALL"])).await;
    let all = secrets(&envoy.next().await.unwrap()).remove(0);
    assert_eq!(validator(&all), both);
    let mut envoy = Envoy::open(&bed, request(&[])).await;
    let everything = names(&envoy.next().await.unwrap());
    assert!(!everything.contains(&"spiffe://tokens.test".to_owned()));
    let mut envoy = Envoy::open(&bed, request(&["spiffe://tokens.test"])).await;
    let refused = envoy.next().await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(
        refused.message().contains("X.509 authorities"),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn istios_root_name_can_mean_all_bundles_and_its_file_names_get_advice() {
    let mut bed = Bed::new().await;
    bed.config.sds.all_bundles = "ROOTCA".to_owned();
    federate(&bed).await;
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["ROOTCA"])).await;
    let answer = envoy.next().await.unwrap();
    assert_eq!(names(&answer), ["ROOTCA"]);
    let both = [
        ("example.org".to_owned(), 1),
        ("partner.test".to_owned(), 1),
    ];
    assert_eq!(validator(&secrets(&answer).remove(0)), both);

    let mut envoy = Envoy::open(&bed, request(&["file-root:system"])).await;
    let status = envoy.next().await.unwrap_err();
    assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2010");
    assert!(status.message().contains("upgrade Istio"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn no_name_at_all_means_everything() {
    let bed = Bed::new().await;
    federate(&bed).await;
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&[])).await;
    let mut got = names(&envoy.next().await.unwrap());
    got.sort();
    assert_eq!(
        got,
        [
            "spiffe://example.org",
            "spiffe://example.org/a",
            "spiffe://partner.test"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn an_old_envoy_or_one_that_asks_for_it_gets_plain_authorities() {
    use prost_types::value::Kind;
    let bed = Bed::new().await;
    federate(&bed).await;
    let _agent = bed.start().await;
    let off = "disable_spiffe_cert_validation";
    let nodes = [
        node(17, &[]),
        node(30, &[(off, Kind::BoolValue(true))]),
        node(30, &[(off, Kind::StringValue("true".to_owned()))]),
    ];
    for node in nodes {
        let first = DiscoveryRequest {
            node: Some(node.clone()),
            ..request(&["ROOTCA"])
        };
        let mut envoy = Envoy::open(&bed, first).await;
        let secret = secrets(&envoy.next().await.unwrap()).remove(0);
        let Type::ValidationContext(context) = secret.r#type.unwrap() else {
            panic!()
        };
        assert!(context.custom_validator_config.is_none());
        assert_eq!(
            text(context.trusted_ca.as_ref())
                .matches("BEGIN CERT")
                .count(),
            1
        );
        let first = DiscoveryRequest {
            node: Some(node),
            ..request(&["ALL"])
        };
        let mut envoy = Envoy::open(&bed, first).await;
        let refused = envoy.next().await.unwrap_err();
        assert_eq!(
            refused.code(),
            Code::InvalidArgument,
            "ALL needs the validator"
        );
    }
    let on = node(30, &[(off, Kind::BoolValue(false))]);
    let first = DiscoveryRequest {
        node: Some(on),
        ..request(&["ALL"])
    };
    assert!(Envoy::open(&bed, first).await.next().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn rotation_is_pushed_with_a_new_version_and_an_ack_gets_no_response() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let first = envoy.next().await.unwrap();
    assert_eq!(first.nonce.len(), 8, "four bytes in hex");
    envoy.acknowledge(&first, &["default"]).await;
    assert!(silent(&mut envoy.answers).await);
    let mut changed = entry("a", "/a");
    changed.revision = 1;
    changed.dns_names = vec!["a.example.org".to_owned()];
    bed.world.put_entry(changed);
    let second = envoy.next().await.unwrap();
    assert_ne!(second.version_info, first.version_info);
    assert_ne!(second.nonce, first.nonce);
    let (before, after) = (
        certificate(&secrets(&first)[0]),
        certificate(&secrets(&second)[0]),
    );
    assert!(before.0 != after.0 && before.1 != after.1);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_noted_and_the_next_change_is_sent_all_the_same() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let first = envoy.next().await.unwrap();
    envoy.refuse(&first, &["default"]).await;
    assert!(
        silent(&mut envoy.answers).await,
        "the same secret is not sent again"
    );
    let mut changed = entry("a", "/a");
    changed.revision = 1;
    changed.dns_names = vec!["a.example.org".to_owned()];
    bed.world.put_entry(changed);
    assert_eq!(names(&envoy.next().await.unwrap()), ["default"]);
}

#[tokio::test(start_paused = true)]
async fn a_request_about_an_old_answer_is_ignored_and_other_names_are_answered() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let first = envoy.next().await.unwrap();
    let outdated = DiscoveryRequest {
        response_nonce: "00000000".into(),
        ..request(&["ROOTCA"])
    };
    envoy.requests.send(outdated).await.unwrap();
    assert!(silent(&mut envoy.answers).await);
    envoy.acknowledge(&first, &["default", "ROOTCA"]).await;
    let mut got = names(&envoy.next().await.unwrap());
    got.sort();
    assert_eq!(got, ["ROOTCA", "default"]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_without_identity_waits_and_is_served_when_the_entry_lands() {
    let bed = Bed::new().await;
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    assert!(
        silent(&mut envoy.answers).await,
        "no entry, no answer, no error"
    );
    bed.world.put_entry(entry("a", "/a"));
    let issued = envoy.next().await.unwrap();
    assert_eq!(names(&issued), ["default"]);
    bed.world.remove_entry("a");
    // An Envoy that was disconnected during the deletion still holds its certificate.
    let resumed = DiscoveryRequest {
        version_info: issued.version_info.clone(),
        ..request(&["default"])
    };
    let first = envoy.next().await.unwrap();
    let second = Envoy::open(&bed, resumed).await.next().await.unwrap();
    for placeholder in [first, second] {
        assert_ne!(
            certificate(&secrets(&placeholder)[0]),
            certificate(&secrets(&issued)[0])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_names_and_other_types_are_invalid_arguments() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    for name in [
        "nothing",
        "spiffe://example.org/other",
        "spiffe://partner.test",
    ] {
        let mut envoy = Envoy::open(&bed, request(&["default", name])).await;
        let status = envoy.next().await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{name}");
        assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2010");
    }
    let other = DiscoveryRequest {
        type_url: "type.googleapis.com/envoy.config.cluster.v3.Cluster".into(),
        ..request(&[])
    };
    let status = Envoy::open(&bed, other).await.next().await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn fetch_answers_once_or_denies_and_delta_is_unimplemented() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    let mut client = SecretDiscoveryServiceClient::new(bed.channel());
    let denied = within(client.fetch_secrets(request(&["default"])))
        .await
        .unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    bed.world.put_entry(entry("a", "/a"));
    wait_state(&agent, |state| state.entries.len() == 1).await;
    let answer = within(client.fetch_secrets(request(&["default"])))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(names(&answer), ["default"]);
    let delta = tokio_stream::once(DeltaDiscoveryRequest::default());
    let refused = within(client.delta_secrets(delta)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
}

/// The first request of an Envoy that describes itself at length.
fn request_with_large_metadata(bytes: usize) -> DiscoveryRequest {
    let text = prost_types::value::Kind::StringValue("x".repeat(bytes));
    DiscoveryRequest {
        node: Some(node(20, &[("extensions", text)])),
        ..request(&["default"])
    }
}

#[tokio::test(start_paused = true)]
async fn envoys_with_large_metadata_are_served() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut envoys = Vec::new();
    for _ in 0..12 {
        let mut envoy = Envoy::open(&bed, request_with_large_metadata(1_000_000)).await;
        assert_eq!(names(&envoy.next().await.unwrap()), ["default"]);
        envoys.push(envoy);
    }
}

#[tokio::test(start_paused = true)]
async fn what_one_connection_makes_the_agent_hold_is_bounded() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let channel = bed.channel();
    let mut open = Vec::new();
    let refused = loop {
        let requests = tokio_stream::StreamExt::chain(
            tokio_stream::iter([request_with_large_metadata(1_000_000)]),
            tokio_stream::pending(),
        );
        let mut client = SecretDiscoveryServiceClient::new(channel.clone());
        let answers = within(client.stream_secrets(requests)).await;
        let mut answers = answers.unwrap().into_inner();
        match next(&mut answers).await {
            Ok(_) => open.push(answers),
            Err(status) => break status,
        }
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert_eq!(open.len(), 16);
    let mut other = Envoy::open(&bed, request_with_large_metadata(1_000_000)).await;
    assert_eq!(names(&other.next().await.unwrap()), ["default"]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_starts_with_an_earlier_streams_nonce_is_served() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let first = envoy.next().await.unwrap();
    let resumed = DiscoveryRequest {
        version_info: first.version_info,
        response_nonce: first.nonce,
        ..request(&["default"])
    };
    let second = Envoy::open(&bed, resumed).await.next().await.unwrap();
    assert_eq!(second.resources, first.resources);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_overwrites_a_certificate_only_after_a_server_confirms_its_cache() {
    for has_entry in [true, false] {
        let mut bed = Bed::new().await;
        bed.start().await.stop().await;
        bed.stop_server().await;
        if has_entry {
            bed.world.put_entry(entry("a", "/a"))
        } else {
            bed.world.remove_entry("a")
        };
        let agent = bed.launch().await;
        assert!(agent.state().position.is_some(), "the cache was loaded");
        let mut envoy = Envoy::reconnect(&bed, "default").await;
        assert!(silent(&mut envoy.answers).await);
        bed.restart_server().await;
        assert_eq!(is_placeholder(&envoy.next().await.unwrap()), !has_entry);
        agent.stop().await;
    }
}
