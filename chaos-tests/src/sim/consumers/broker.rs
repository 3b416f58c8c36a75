//! A node proxy that fetches a pod's SVIDs over the Broker API, and drops them when the agent denies them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{VerificationPolicy, X509Svid};
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, mtls_client_config};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::any::to_any;
use mintmark_proto::spiffe::broker::api_client::ApiClient;
use mintmark_proto::spiffe::broker::{
    KubernetesObjectReference, KubernetesObjectType, SubscribeToX509svidRequest, WorkloadReference,
};
use mintmark_runtime::Host;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use mintmark_workload_api::client::Client;
use mintmark_workload_api::client::x509::{self, X509Identity};
use mintmark_workload_api::error::ClientError;
use node_agent::broker_api::permissions::{BrokerOptions, BrokerPermission};
use node_agent::broker_api::reference::ReferenceKind;
use rustls_pki_types::CertificateDer;
use tonic::Request;
use tonic::transport::Channel;

use super::{Consumer, Credential, RETRY_DELAY};
use crate::sim::attestor::POD_UID;
use crate::sim::server::TRUST_DOMAIN;

const SOCKET: &str = "/agent/broker/broker.sock";

/// Returns the agent configuration that makes the machine's first user a broker.
pub fn options(machine: &str) -> BrokerOptions {
    BrokerOptions {
        socket_path: SOCKET.into(),
        brokers: vec![BrokerPermission {
            spiffe_id: format!("spiffe://{TRUST_DOMAIN}/{machine}/user-0")
                .parse()
                .unwrap(),
            workload_scopes: vec!["/".parse().unwrap()],
            references: [ReferenceKind::Pod].into(),
        }],
    }
}

pub async fn run(consumer: Consumer, host: &Host, mut workload_api: Client) {
    loop {
        let result = follow(&consumer, host, &mut workload_api).await;
        if result.is_err_and(|error| error.is_no_identity()) {
            consumer.hold(Vec::new());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn follow(
    consumer: &Consumer,
    host: &Host,
    workload_api: &mut Client,
) -> Result<(), ClientError> {
    let own = workload_api.fetch_x509().await?.identities.remove(0);
    let pod = KubernetesObjectReference {
        r#type: Some(KubernetesObjectType {
            plural: "pods".to_owned(),
            group: "core".to_owned(),
        }),
        uid: POD_UID.to_owned(),
        key: None,
    };
    let reference = Some(WorkloadReference {
        reference: Some(to_any(&pod)),
    });
    let mut request = Request::new(SubscribeToX509svidRequest { reference });
    request
        .metadata_mut()
        .insert("broker.spiffe.io", "true".parse().unwrap());
    let mut client = ApiClient::new(connect(host, own));
    let mut messages = client.subscribe_to_x509svid(request).await?.into_inner();
    while let Some(message) = messages.message().await? {
        consumer.hold(Credential::from_update(&x509::update(message)?));
    }
    Ok(())
}

fn connect(host: &Host, own: X509Identity) -> Channel {
    let mut bundle = Bundle::empty(TrustDomain::parse(TRUST_DOMAIN).unwrap());
    bundle.x509 = BundleCertificate::parse_concatenated(&own.bundle.concat()).unwrap();
    let mut bundles = BundleSet::new();
    bundles.insert(bundle);
    let agents = BundleTrustPolicy {
        bundles: Arc::new(Arc::new(bundles)),
        policy: VerificationPolicy::default(),
        authorizer: Authorizer::new(SpiffeId::is_agent),
    };
    let chain = own.chain.into_iter().map(CertificateDer::from).collect();
    let svid = Arc::new(X509Svid::new(chain, own.private_key).unwrap());
    let tls = mtls_client_config(Arc::clone(&host.clock), Arc::new(svid), agents).unwrap();
    let target = DialTarget::tcp(Address::new("localhost", 1).unwrap(), Some(tls));
    let network = Arc::new(BrokerSocket(Arc::clone(&host.network)));
    create_channel(network, target, ChannelOptions::default())
}

/// Routes TCP connections to the broker socket, because channels use TLS only over TCP.
#[derive(Debug)]
struct BrokerSocket(Arc<dyn Network>);

#[async_trait]
impl Network for BrokerSocket {
    async fn connect(&self, _address: &Address) -> io::Result<BoxStream> {
        self.connect_unix(Path::new(SOCKET)).await
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        self.0.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.0.listen_unix(path, mode).await
    }
}
