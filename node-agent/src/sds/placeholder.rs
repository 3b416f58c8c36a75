//! Builds the resources that replace withdrawn ones.
//!
//! Envoy keeps its last valid secret after an error, a closed stream, an omitted resource or an invalid one. The only
//! way to withdraw a secret is to overwrite it with one that is well-formed and grants nothing.

use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_proto::envoy::extensions::transport_sockets::tls::v3::Secret;
use mintmark_runtime::placeholder::{PLACEHOLDER_NAME, placeholder_certificate};
use tonic::Status;

use super::secrets::{ResourceKind, generic_secret, tls_certificate, validation_context};

pub(super) fn placeholder(
    name: &str,
    kind: ResourceKind,
    uses_spiffe_validator: bool,
    entropy: &dyn Entropy,
) -> Result<Secret, Status> {
    let failed = |_: rcgen::Error| Status::internal("failed to generate a key");
    Ok(match kind {
        // A filter may use the value as a key or compare it with a client's input, so it must be unpredictable.
        ResourceKind::WorkloadSecret => {
            let value = format!("withdrawn-{}", hex::encode(draw_bytes::<16>(entropy)));
            generic_secret(name, value.as_bytes())
        }
        ResourceKind::Certificate => {
            let (certificate, key) = placeholder_certificate().map_err(failed)?;
            tls_certificate(name, certificate.pem(), key.serialize_pem())
        }
        // An empty context would disable verification. The key of this trust anchor is discarded.
        ResourceKind::ValidationContext => {
            let (certificate, _) = placeholder_certificate().map_err(failed)?;
            let anchors = vec![(PLACEHOLDER_NAME.to_owned(), certificate.pem())];
            validation_context(name, anchors, uses_spiffe_validator)
        }
    })
}
