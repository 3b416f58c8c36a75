//! The calls that no command makes at their full size.

use std::path::Path;
use std::sync::Arc;

use chaos_tests::real_processes::machine::Machine;
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::svid::x509::{VerificationPolicy, X509Svid};
use mintmark_identity::tls::{
    Authorizer, BundleTrustPolicy, mtls_client_config, tls_client_config,
};
use mintmark_proto::mintmark::agent::v1 as native;
use mintmark_proto::size_limits::GRPC_DEFAULT_BYTES_MAX;
use mintmark_proto::spire::agent::{self, attest_agent_request, attest_agent_response};
use mintmark_proto::spire::bundle::{self, bundle_client::BundleClient};
use mintmark_proto::spire::svid::{self, svid_client::SvidClient};
use mintmark_proto::spire::trustdomain::{self, trust_domain_client::TrustDomainClient};
use mintmark_proto::spire::types::{self, federation_relationship::BundleEndpointProfile};
use mintmark_runtime::csr::signing_request;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use tonic::transport::Channel;

const SVID_BATCH_MAX: usize = 500;

/// Returns the response of a call that must succeed.
macro_rules! call {
    ($client:ident.$method:ident, $request:path $(, $field:ident: $value:expr)*) => {{
        type Request = $request;
        let request = Request { $($field: $value,)* ..Request::default() };
        let response = $client.$method(request).await.unwrap().into_inner();
        assert!(prost::Message::encoded_len(&response) <= GRPC_DEFAULT_BYTES_MAX);
        response
    }};
}

fn connect(target: DialTarget) -> Channel {
    create_channel(Host::os().network, target, ChannelOptions::default())
}

fn admin_channel(directory: &Path) -> Channel {
    let config = std::fs::read_to_string(directory.join("server.toml")).unwrap();
    let config: toml::Table = config.parse().unwrap();
    connect(DialTarget::Unix(
        directory.join(config["listen"]["admin_socket"].as_str().unwrap()),
    ))
}

#[tokio::main(flavor = "current_thread")]
pub async fn read_and_append_bundle(directory: &Path) -> types::Bundle {
    let mut client = BundleClient::new(admin_channel(directory));
    let own = call!(client.get_bundle, bundle::GetBundleRequest);
    call!(client.append_bundle, bundle::AppendBundleRequest, x509_authorities: own.x509_authorities)
}

#[tokio::main(flavor = "current_thread")]
pub async fn store_federated_bundle(directory: &Path, full: &types::Bundle) {
    let (name, one) = (|| full.trust_domain.clone(), || vec![full.clone()]);
    let mut client = BundleClient::new(admin_channel(directory));
    let created = call!(client.batch_create_federated_bundle, bundle::BatchCreateFederatedBundleRequest, bundle: one());
    let updated = call!(client.batch_update_federated_bundle, bundle::BatchUpdateFederatedBundleRequest, bundle: one());
    let set = call!(client.batch_set_federated_bundle, bundle::BatchSetFederatedBundleRequest, bundle: one());
    let read =
        call!(client.get_federated_bundle, bundle::GetFederatedBundleRequest, trust_domain: name());
    let listed = call!(
        client.list_federated_bundles,
        bundle::ListFederatedBundlesRequest
    );
    let assert_complete = |stored: Option<&types::Bundle>| {
        assert_eq!(
            stored.unwrap().post_quantum_authorities.len(),
            full.post_quantum_authorities.len()
        );
    };
    assert_complete(created.results[0].bundle.as_ref());
    assert_complete(updated.results[0].bundle.as_ref());
    assert_complete(set.results[0].bundle.as_ref());
    assert_complete(Some(&read));
    assert_complete(listed.bundles.first());

    let one = vec![types::FederationRelationship {
        trust_domain: name(),
        bundle_endpoint_url: format!("https://{}", super::free_address()),
        bundle_endpoint_profile: Some(BundleEndpointProfile::HttpsWeb(types::HttpsWebProfile {})),
        trust_domain_bundle: Some(full.clone()),
    }];
    let mut client = TrustDomainClient::new(admin_channel(directory));
    let created = call!(client.batch_create_federation_relationship,
        trustdomain::BatchCreateFederationRelationshipRequest, federation_relationships: one.clone());
    let updated = call!(client.batch_update_federation_relationship,
        trustdomain::BatchUpdateFederationRelationshipRequest, federation_relationships: one);
    let read = call!(client.get_federation_relationship, trustdomain::GetFederationRelationshipRequest, trust_domain: name());
    let listed = call!(
        client.list_federation_relationships,
        trustdomain::ListFederationRelationshipsRequest
    );
    for relationship in [
        created.results[0].federation_relationship.as_ref(),
        updated.results[0].federation_relationship.as_ref(),
        Some(&read),
        listed.federation_relationships.first(),
    ] {
        assert_complete(relationship.unwrap().trust_domain_bundle.as_ref());
    }
}

/// Attests with a join token, and returns a channel with the agent's SVID.
async fn attest(api: &str, bundle: &types::Bundle, token: &str) -> Channel {
    let bundles = BundleSet::from_iter([Bundle::try_from(bundle).unwrap()]);
    let trust = BundleTrustPolicy {
        bundles: Arc::new(Arc::new(bundles)),
        policy: VerificationPolicy::default(),
        authorizer: Authorizer::any(),
    };
    let dial = |tls| connect(DialTarget::tcp(api.parse().unwrap(), Some(tls)));
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    let csr = signing_request(&key, None, Vec::new()).unwrap();
    let step = Some(attest_agent_request::Step::Params(
        attest_agent_request::Params {
            data: Some(types::AttestationData {
                r#type: "join_token".to_owned(),
                payload: token.into(),
            }),
            params: Some(agent::AgentX509svidParams { csr }),
        },
    ));
    let anonymous = dial(tls_client_config(Host::os().clock, trust.clone()).unwrap());
    let requests = tonic::codegen::tokio_stream::iter([agent::AttestAgentRequest { step }]);
    let responses = agent::agent_client::AgentClient::new(anonymous)
        .attest_agent(requests)
        .await;
    let response = responses
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap();
    let Some(attest_agent_response::Step::Result(result)) = response.step else {
        panic!("{response:?}")
    };
    let svid = X509Svid::parse(
        &result.svid.unwrap().cert_chain.concat(),
        key.to_pkcs8().unwrap().into(),
    );
    dial(mtls_client_config(Host::os().clock, Arc::new(Arc::new(svid.unwrap())), trust).unwrap())
}

#[tokio::main(flavor = "current_thread")]
pub async fn issue_full_batches(server: &Machine, api: &str, bundle: &types::Bundle) {
    let json = |line| serde_json::from_str::<serde_json::Value>(&server.runs(line)).unwrap();
    server.runs("mintmark cluster settings --agent-svid-ttl 1h");
    let token = json("mintmark token create --spiffe-id spiffe://setup.test/batch -o json");
    let channel = attest(api, bundle, token["token"].as_str().unwrap()).await;
    let entry = json(
        "mintmark entry create --entry-id web --parent-id /batch --spiffe-id spiffe://setup.test/web --selector unix:uid:1 \
         --key-type ml-dsa-65 -o json",
    );
    let key = SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap();
    let csr = signing_request(&key, None, Vec::new()).unwrap();
    let item = native::issue_x509_request::Item {
        entry_id: "web".to_owned(),
        entry_revision: entry["revision"].as_u64().unwrap(),
        csr: csr.clone(),
    };
    let mut client = native::agent_client::AgentClient::new(channel.clone());
    let issued =
        call!(client.issue_x509, native::IssueX509Request, items: vec![item; SVID_BATCH_MAX]).items;
    assert_eq!(
        issued.iter().flat_map(|one| &one.svid).count(),
        SVID_BATCH_MAX,
        "{}",
        issued[0].message
    );

    let params = vec![
        svid::NewX509svidParams {
            entry_id: "web".to_owned(),
            csr
        };
        SVID_BATCH_MAX
    ];
    let mut client = SvidClient::new(channel).max_decoding_message_size(GRPC_DEFAULT_BYTES_MAX);
    let issued = client
        .batch_new_x509svid(svid::BatchNewX509svidRequest { params })
        .await;
    let issued = issued.unwrap().into_inner().results;
    assert_eq!(
        issued.iter().flat_map(|one| &one.svid).count(),
        SVID_BATCH_MAX,
        "{:?}",
        issued[0].status
    );
}
