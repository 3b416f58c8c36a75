//! SPIFFE Broker Endpoint, section by section. Rules for brokers themselves are tested in `workload-api`.

use std::{collections::BTreeSet, os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use mintmark_identity::{
    key_manager::{KeyAlgorithm, SigningKey},
    secret::SecretBytes,
    svid::x509::X509Svid,
    tls::{Authorizer, BundleTrustPolicy, tls_client_config},
};
use mintmark_proto::{
    descriptors,
    spiffe::broker::{
        FetchJwtsvidRequest, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
        SubscribeToX509svidRequest, api_client::ApiClient,
    },
};
use node_agent::grpc_status::mintmark_error_code;
use prost::Message;
use tonic::{Code, Request, Status, metadata::MetadataValue, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::{
    broker::{self, channel, own_svid, process, tls, with_header, workload, x509},
    fake_server::{Authority, domain},
    harness::{Bed, entry, ids, next, within},
};

/// Calls each of the four methods with this header, and returns the answers.
async fn call_all(channel: &Channel, header: (&'static str, &[&str]), pid: u32) -> Vec<Status> {
    fn with<T>((name, values): (&'static str, &[&str]), message: T) -> Request<T> {
        let mut request = Request::new(message);
        for value in values {
            let value = MetadataValue::try_from(*value).unwrap();
            request.metadata_mut().append(name, value);
        }
        request
    }
    let mut client = ApiClient::new(channel.clone());
    let reference = process(pid);
    let mut answers = Vec::new();
    macro_rules! call {
        ($method:ident, $message:expr) => {
            let answer = within(client.$method(with(header, $message))).await;
            answers.push(answer.map_or_else(|status| status, |_| Status::ok("")));
        };
    }
    call!(
        subscribe_to_x509svid,
        SubscribeToX509svidRequest {
            reference: reference.clone()
        }
    );
    call!(
        subscribe_to_x509_bundles,
        SubscribeToX509BundlesRequest {
            reference: reference.clone()
        }
    );
    call!(
        subscribe_to_jwt_bundles,
        SubscribeToJwtBundlesRequest {
            reference: reference.clone()
        }
    );
    let audience = vec!["there".to_owned()];
    let spiffe_id = String::new();
    call!(
        fetch_jwtsvid,
        FetchJwtsvidRequest {
            reference,
            audience,
            spiffe_id
        }
    );
    answers
}

#[tokio::test(start_paused = true)]
async fn bre_01_bra_05_15_the_endpoint_is_a_socket_in_a_folder_that_workloads_cannot_enter() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let socket = broker::socket(&bed);
    let folder = std::fs::metadata(socket.parent().unwrap()).unwrap();
    assert_eq!(folder.permissions().mode() & 0o777, 0o700);
    agent.stop().await;
    assert!(!socket.exists());
    // Process IDs cannot come from another machine: no key binds the endpoint to TCP.
    let raw = "[broker]\naddress = \"0.0.0.0:1\"";
    let path = std::path::Path::new("a.toml");
    let format = mintmark_runtime::config::ConfigFormat::Toml;
    let parsed =
        mintmark_runtime::config::parse::<node_agent::config::RawConfig>(raw, format, path);
    assert!(parsed.is_err());
}

#[tokio::test(start_paused = true)]
async fn bra_n5_without_the_section_there_is_no_endpoint() {
    let bed = Bed::new().await;
    let _agent = bed.start().await;
    let sockets = ["public/api.sock", "private/admin.sock"];
    let folder = bed.dir.path().join("agent");
    assert!(sockets.iter().all(|socket| folder.join(socket).exists()));
    assert!(!folder.join("broker").exists());
}

#[tokio::test(start_paused = true)]
async fn bre_02_04_05_12_every_request_over_mutual_tls_says_that_it_is_for_a_broker() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let svid = own_svid(&bed, "/broker").await;
    let channel = channel(&bed, Some(tls(&bed, &svid)));
    for status in call_all(&channel, ("broker.spiffe.io", &["true"]), workload.id()).await {
        assert_eq!(status.code(), Code::Ok, "{status}");
    }
    let wrong: [(&str, &[&str]); 5] = [
        ("broker.spiffe.io", &[]),
        ("broker.spiffe.io", &["True"]),
        ("broker.spiffe.io", &["false"]),
        ("broker.spiffe.io", &["true", "true"]),
        ("workload.spiffe.io", &["true"]),
    ];
    for header in wrong {
        for status in call_all(&channel, header, workload.id()).await {
            assert_eq!(status.code(), Code::InvalidArgument, "{header:?}: {status}");
            assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2001");
        }
    }
    let health = HealthCheckRequest::default();
    let refused = within(HealthClient::new(channel).check(health)).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
}

/// Sends a reflection request with the required header.
async fn reflect(channel: Channel, question: MessageRequest) -> MessageResponse {
    let request = tokio_stream::once(ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    });
    let mut request = Request::new(request);
    let value = MetadataValue::from_static("true");
    request.metadata_mut().insert("broker.spiffe.io", value);
    let mut client = ServerReflectionClient::new(channel);
    let answers = within(client.server_reflection_info(request)).await;
    let answer = next(&mut answers.unwrap().into_inner()).await.unwrap();
    answer.message_response.unwrap()
}

#[tokio::test(start_paused = true)]
async fn bre_15_16_bra_02_03_reflection_lists_the_published_api_and_nothing_beside_it() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let svid = own_svid(&bed, "/broker").await;
    let channel = channel(&bed, Some(tls(&bed, &svid)));
    let all = MessageRequest::ListServices(String::new());
    let MessageResponse::ListServicesResponse(listed) = reflect(channel.clone(), all).await else {
        panic!("a list of services is due");
    };
    let listed: BTreeSet<String> = listed.service.into_iter().map(|one| one.name).collect();
    let served = [
        "spiffe.broker.API",
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
    ];
    assert_eq!(listed, served.map(str::to_owned).into());
    let api = MessageRequest::FileContainingSymbol("spiffe.broker.API".to_owned());
    let MessageResponse::FileDescriptorResponse(files) = reflect(channel, api).await else {
        panic!("a file is due");
    };
    let decode = |bytes: &Vec<u8>| prost_types::FileDescriptorProto::decode(bytes.as_slice());
    let files = files.file_descriptor_proto.iter();
    let served = files.map(|file| decode(file).unwrap());
    let served = served.filter(|file| !file.service.is_empty());
    let published = prost_types::FileDescriptorSet::decode(descriptors::BROKER_API).unwrap();
    // `proto/tests/proto/wire.rs` compares it with the specification.
    assert!(
        served
            .into_iter()
            .all(|file| published.file.contains(&file))
    );
}

/// An SVID that a strange authority signed for the broker's ID.
fn forged(bed: &Bed) -> Arc<X509Svid> {
    let now = mintmark_identity::clock::Clock::now(&*bed.clock);
    let authority = Authority::new(now, false);
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    let id = "spiffe://example.org/broker".parse().unwrap();
    let leaf = authority.leaf(&id, key.spki_der(), Duration::from_secs(60), now);
    let pkcs8 = SecretBytes::new(key.to_pkcs8().unwrap().to_vec());
    Arc::new(X509Svid::parse(&leaf, pkcs8).unwrap())
}

#[tokio::test(start_paused = true)]
async fn bre_n1_without_a_valid_svid_no_request_gets_through() {
    let bed = broker::bed().await;
    bed.world
        .with(|inner| inner.x509_ttl = Duration::from_secs(60));
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let header = ("broker.spiffe.io", &["true"][..]);
    let anonymous = tls_client_config(
        Arc::clone(&bed.clock) as _,
        BundleTrustPolicy {
            bundles: Arc::new(bed.world.clone()),
            policy: mintmark_identity::svid::x509::VerificationPolicy::default(),
            authorizer: Authorizer::any(),
        },
    );
    let cases = [
        ("plain text", None),
        ("no certificate", Some(anonymous.unwrap())),
        ("another authority", Some(tls(&bed, &forged(&bed)))),
    ];
    for (case, tls) in cases {
        for status in call_all(&channel(&bed, tls), header, workload.id()).await {
            assert_ne!(status.code(), Code::Ok, "{case}");
            assert_eq!(
                mintmark_error_code(&status),
                None,
                "{case} reaches the service: {status}"
            );
        }
    }
    // One that expired.
    let svid = own_svid(&bed, "/broker").await;
    bed.clock.advance(Duration::from_secs(120));
    let channel = channel(&bed, Some(tls(&bed, &svid)));
    for status in call_all(&channel, header, workload.id()).await {
        assert_ne!(status.code(), Code::Ok, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn bre_n2_bra_26_a_workload_that_is_no_broker_is_told_so_and_gets_nothing() {
    let bed = broker::bed().await;
    bed.world.put_entry(entry("other", "/other"));
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let svid = own_svid(&bed, "/other").await;
    let channel = channel(&bed, Some(tls(&bed, &svid)));
    let header = ("broker.spiffe.io", &["true"][..]);
    for status in call_all(&channel, header, workload.id()).await {
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2016");
        assert!(status.message().contains("broker.clients"), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn bre_n3_the_endpoint_shows_the_svid_of_its_agent() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let svid = own_svid(&bed, "/broker").await;
    let trusting = |id| {
        let agents = BundleTrustPolicy {
            bundles: Arc::new(bed.world.clone()),
            policy: mintmark_identity::svid::x509::VerificationPolicy::default(),
            authorizer: Authorizer::exactly(id),
        };
        let clock = Arc::clone(&bed.clock) as _;
        let own = Arc::new(Arc::clone(&svid));
        let config = mintmark_identity::tls::mtls_client_config(clock, own, agents);
        with_header(channel(&bed, Some(config.unwrap())))
    };
    let mut right = trusting(agent.agent_id().unwrap());
    let mut stream = x509(&mut right, process(workload.id())).await.unwrap();
    assert_eq!(ids(&next(&mut stream).await.unwrap()), ["/apps/one"]);
    let other = mintmark_identity::spiffe_id::SpiffeId::agent_id(&domain(), "join_token", "other");
    let mut wrong = trusting(other.unwrap());
    assert!(x509(&mut wrong, process(workload.id())).await.is_err());
}
