//! Fetches trust bundles from a server.

use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::pem;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::spire::bundle as wire;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

/// Fetches the bundle of the server's own trust domain.
pub async fn fetch_bundle(channel: Channel) -> Result<Bundle, Failure> {
    let mut client = BundleClient::new(channel);
    let asked = wire::GetBundleRequest { output_mask: None };
    let bundle = send_request("get the bundle", client.get_bundle(asked)).await?;
    from_wire(&bundle)
}

/// Fetches the latest known bundle of a federated trust domain.
pub async fn fetch_foreign_bundle(
    channel: Channel,
    trust_domain: &TrustDomain,
) -> Result<Bundle, Failure> {
    let mut client = BundleClient::new(channel);
    let asked = wire::GetFederatedBundleRequest {
        trust_domain: trust_domain.to_string(),
        output_mask: None,
    };
    let operation = format!("get the bundle of {trust_domain}");
    let bundle = send_request(&operation, client.get_federated_bundle(asked)).await?;
    from_wire(&bundle)
}

pub fn from_wire(bundle: &types::Bundle) -> Result<Bundle, Failure> {
    Bundle::try_from(bundle).map_err(|e| unreadable_bundle(&e))
}

pub fn unreadable_bundle(cause: &dyn std::error::Error) -> Failure {
    let what = "cannot parse the server's bundle";
    Failure::new(code::BUNDLE_UNREADABLE, what).with_cause(cause)
}

/// Encodes the X.509 authorities of a bundle as PEM.
pub fn to_pem(bundle: &Bundle) -> String {
    pem::encode_certificates(
        bundle
            .all_x509_authorities()
            .map(|anchor| &anchor.certificate),
    )
}
