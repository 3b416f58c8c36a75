//! Every local call that carries a bundle, with the largest post-quantum bundle for the trust domain and for a partner.

use mintmark_identity::bundle::Bundle;
use mintmark_proto::{
    envoy::service::secret::v3::secret_discovery_service_client::SecretDiscoveryServiceClient,
    size_limits::{BUNDLE_BYTES_MAX, GRPC_DEFAULT_BYTES_MAX},
    spiffe::workload::{JwtBundlesRequest, X509BundlesRequest},
};
use prost::Message;
use tonic::Streaming;

use crate::{
    broker, broker_api,
    harness::{Bed, next, split_der, within},
    sds::{self, Envoy},
};

/// Returns the number of roots in each of the two bundles.
fn fill_bundles(bed: &Bed) -> usize {
    let size = || bed.world.bundle().to_document().len();
    let initial = size();
    bed.world.add_post_quantum_root();
    for _ in 1..(BUNDLE_BYTES_MAX - initial) / (size() - initial) {
        bed.world.add_post_quantum_root();
    }
    let partner = Bundle {
        trust_domain: "partner.test".parse().unwrap(),
        ..bed.world.bundle()
    };
    bed.world.with(|inner| {
        for entry in inner.entries.values_mut() {
            entry.federates_with = [partner.trust_domain.clone()].into();
        }
    });
    bed.world.put_federated(partner);
    bed.world.bundle().all_x509_authorities().count()
}

/// Returns the first message, which a client with default limits must accept.
async fn first<M: Message>(mut stream: Streaming<M>) -> M {
    let message = next(&mut stream).await.unwrap();
    assert!(message.encoded_len() <= GRPC_DEFAULT_BYTES_MAX);
    message
}

#[tokio::test(start_paused = true)]
async fn the_workload_api_the_broker_api_and_sds_deliver_the_largest_bundles() {
    let bed = broker::bed().await;
    let workload = broker::workload(&bed, "one").await;
    let roots = fill_bundles(&bed);
    let _agent = bed.start().await;
    let (mut client, one) = (broker::client(&bed).await, || {
        broker::process(workload.id())
    });

    for stream in [bed.x509().await, broker::x509(&mut client, one()).await] {
        let response = first(stream.unwrap()).await;
        assert_eq!(split_der(&response.svids[0].bundle).len(), roots);
        assert_eq!(
            split_der(&response.federated_bundles["spiffe://partner.test"]).len(),
            roots
        );
    }
    let own = within(bed.client().fetch_x509_bundles(X509BundlesRequest {})).await;
    let brokered = broker_api::x509_bundles(&mut client, one()).await;
    for stream in [own.unwrap().into_inner(), brokered.unwrap()] {
        let bundles = first(stream).await.bundles;
        assert!(
            bundles
                .values()
                .map(|der| split_der(der).len())
                .eq([roots; 2])
        );
    }
    let own = within(bed.client().fetch_jwt_bundles(JwtBundlesRequest {})).await;
    let brokered = broker_api::jwt_bundles(&mut client, one()).await;
    for stream in [own.unwrap().into_inner(), brokered.unwrap()] {
        assert_eq!(first(stream).await.bundles.len(), 2);
    }

    let request = sds::request(&["ALL"]);
    let streamed = Envoy::open(&bed, request.clone()).await.next().await;
    let fetched =
        within(SecretDiscoveryServiceClient::new(bed.channel()).fetch_secrets(request)).await;
    for response in [streamed.unwrap(), fetched.unwrap().into_inner()] {
        let encoded = response.encode_to_vec();
        assert!(encoded.len() <= GRPC_DEFAULT_BYTES_MAX);
        assert_eq!(
            String::from_utf8_lossy(&encoded)
                .matches("BEGIN CERT")
                .count(),
            2 * roots
        );
    }
}
