//! A foreign trust domain with a static bundle, which the first workload of each node federates with.

use std::sync::LazyLock;

use mintmark_proto::spire::bundle::batch_delete_federated_bundle_request::Mode;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::bundle::{
    BatchDeleteFederatedBundleRequest, BatchSetFederatedBundleRequest,
};
use mintmark_proto::spire::types::{Bundle, X509Certificate};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose};
use tonic::Status;
use tonic::transport::Channel;

use super::operator::{item_status, single_result};
use crate::oracle::OperatorAnswer;

pub const FOREIGN_DOMAIN: &str = "foreign.example";

/// The domain's root certificate, in DER.
pub static FOREIGN_ROOT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let root = params.self_signed(&KeyPair::generate().unwrap());
    root.unwrap().der().to_vec()
});

/// Creates the federation. Repeating it has no effect.
pub(super) async fn federate(admin: &Channel) -> Result<(), Status> {
    let bundle = Bundle {
        trust_domain: FOREIGN_DOMAIN.to_owned(),
        x509_authorities: vec![X509Certificate {
            asn1: FOREIGN_ROOT.clone(),
            tainted: false,
        }],
        ..Bundle::default()
    };
    let request = BatchSetFederatedBundleRequest {
        bundle: vec![bundle],
        output_mask: None,
    };
    let mut client = BundleClient::new(admin.clone());
    let response = client.batch_set_federated_bundle(request).await?;
    item_status(single_result(response.into_inner().results)?.status)
}

pub(super) async fn delete_federation(admin: &Channel) -> Result<OperatorAnswer, Status> {
    let request = BatchDeleteFederatedBundleRequest {
        trust_domains: vec![FOREIGN_DOMAIN.to_owned()],
        mode: Mode::Dissociate.into(),
    };
    let mut client = BundleClient::new(admin.clone());
    let response = client.batch_delete_federated_bundle(request).await?;
    item_status(single_result(response.into_inner().results)?.status)?;
    Ok(OperatorAnswer::Done)
}
