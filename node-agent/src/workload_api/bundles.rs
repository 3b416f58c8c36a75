//! Builds the responses of `FetchX509Bundles` and `FetchJWTBundles`, which `local_api` sends.
//!
//! The local trust domain's bundle is always included (WLA-24, WLA-34), and a foreign one only if one of the caller's
//! entries federates with it. JWT bundles contain only JWT keys (WLA-35).

use std::{collections::BTreeMap, sync::Arc};

use mintmark_identity::{bundle::Bundle, trust_domain::TrustDomain};
use mintmark_proto::spiffe::workload::{JwtBundlesResponse, X509BundlesResponse};
use tonic::Status;

use crate::{
    cache::state::{AgentState, WorkloadIdentity},
    local_api::MessageRenderer,
};

/// Renders `X509BundlesResponse`.
#[derive(Debug)]
pub struct X509BundlesRenderer;

/// Renders `JWTBundlesResponse`.
#[derive(Debug)]
pub struct JwtBundlesRenderer;

/// Returns the caller's bundles keyed by their trust domain's SPIFFE ID, as the Workload API requires.
fn encode_bundles(
    own: &Arc<Bundle>,
    federated: &BTreeMap<TrustDomain, Arc<Bundle>>,
    encode: fn(&Bundle) -> Vec<u8>,
) -> BTreeMap<String, Vec<u8>> {
    let all = federated.values().chain([own]);
    all.map(|bundle| (bundle.trust_domain.id().to_string(), encode(bundle)))
        .collect()
}

impl MessageRenderer for X509BundlesRenderer {
    type Message = X509BundlesResponse;

    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status> {
        Ok(state
            .roots_for(identities)
            .map(|roots| X509BundlesResponse {
                crl: Vec::new(),
                bundles: encode_bundles(&roots.own, &roots.federated, Bundle::x509_der_concat),
            }))
    }

    fn needs_svids(&self) -> bool {
        false
    }
}

impl MessageRenderer for JwtBundlesRenderer {
    type Message = JwtBundlesResponse;

    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status> {
        let federated = state.federated_bundles(identities);
        Ok(state.trust_bundle().map(|own| JwtBundlesResponse {
            bundles: encode_bundles(own, &federated, Bundle::jwks_for_workload_api),
        }))
    }

    fn needs_svids(&self) -> bool {
        false
    }

    fn announces_outdated_tokens(&self) -> bool {
        true
    }
}
