//! An SDS client that behaves like Envoy: it keeps its last good secret after an error, a closed stream, an omitted
//! resource or an invalid one.

use mintmark_identity::pem::parse_certificates;
use mintmark_proto::envoy::config::core::v3::DataSource;
use mintmark_proto::envoy::config::core::v3::data_source::Specifier;
use mintmark_proto::envoy::extensions::transport_sockets::tls::v3::secret::Type;
use mintmark_proto::envoy::extensions::transport_sockets::tls::v3::{
    Secret, SpiffeCertValidatorConfig,
};
use mintmark_proto::envoy::service::discovery::v3::DiscoveryRequest;
use mintmark_proto::envoy::service::secret::v3::secret_discovery_service_client::SecretDiscoveryServiceClient;
use prost::{Message as _, Name as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::{Consumer, ConsumerKind, Credential, RETRY_DELAY};
use crate::sim::federation::FOREIGN_DOMAIN;
use crate::sim::workload_secrets::{SECRET_VALUE, secret_name};
use crate::sim::world::SharedWorld;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Certificate,
    OwnBundle,
    ForeignBundle,
    Secret,
}

/// Subscribes to a resource of the machine's first user, forever.
pub async fn subscribe(world: &SharedWorld, machine: &str, channel: &Channel, resource: Resource) {
    let consumer = Consumer::start(world, machine, 0, ConsumerKind::Envoy(resource));
    let name = match resource {
        Resource::Certificate => "default".to_owned(),
        Resource::OwnBundle => "ROOTCA".to_owned(),
        Resource::ForeignBundle => format!("spiffe://{FOREIGN_DOMAIN}"),
        Resource::Secret => format!("secret:{}", secret_name(&format!("{machine}/0"))),
    };
    let mut request = DiscoveryRequest {
        type_url: Secret::type_url(),
        resource_names: vec![name],
        ..DiscoveryRequest::default()
    };
    loop {
        let _ = follow(&consumer, channel.clone(), &mut request).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// `request` carries the last accepted version from one stream to the next.
async fn follow(
    consumer: &Consumer,
    channel: Channel,
    request: &mut DiscoveryRequest,
) -> Result<(), Status> {
    let (requests, outgoing) = mpsc::unbounded_channel();
    let _ = requests.send(request.clone());
    let mut client = SecretDiscoveryServiceClient::new(channel);
    let mut responses = client
        .stream_secrets(UnboundedReceiverStream::new(outgoing))
        .await?
        .into_inner();
    while let Some(response) = responses.message().await? {
        let mut secrets = response
            .resources
            .iter()
            .filter_map(|any| Secret::decode(any.value.as_slice()).ok());
        let secret = secrets.find(|secret| request.resource_names.contains(&secret.name));
        if let Some(credentials) = secret.and_then(load) {
            consumer.hold(credentials);
            request.version_info = response.version_info;
        }
        let _ = requests.send(DiscoveryRequest {
            response_nonce: response.nonce,
            ..request.clone()
        });
    }
    Ok(())
}

/// Returns `None` if the secret does not end the previous one's effect. An empty validation context accepts any peer.
fn load(secret: Secret) -> Option<Vec<Credential>> {
    let certificates = |source: Option<DataSource>| parse_certificates(&inline_bytes(source)?).ok();
    match secret.r#type? {
        Type::TlsCertificate(pair) => {
            inline_bytes(pair.private_key)?;
            let chain = certificates(pair.certificate_chain)?;
            Some(Vec::from_iter(Credential::from_leaf(chain.first()?)))
        }
        Type::ValidationContext(context) => {
            let config = context.custom_validator_config?.typed_config?;
            let mut config = SpiffeCertValidatorConfig::decode(config.value.as_slice()).ok()?;
            let anchors = certificates(config.trust_domains.pop()?.trust_bundle)?;
            Some(
                anchors
                    .iter()
                    .filter_map(|der| Credential::from_anchor(der))
                    .collect(),
            )
        }
        Type::GenericSecret(generic) => {
            let is_real = inline_bytes(generic.secret)? == SECRET_VALUE;
            Some(Vec::from_iter(is_real.then_some(Credential::Secret)))
        }
    }
}

fn inline_bytes(source: Option<DataSource>) -> Option<Vec<u8>> {
    match source?.specifier {
        Some(Specifier::InlineBytes(bytes)) if !bytes.is_empty() => Some(bytes),
        _ => None,
    }
}
