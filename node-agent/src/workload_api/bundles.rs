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
fn visible<T>(
    state: &AgentState,
    identities: &[WorkloadIdentity],
    show: impl Fn(&Bundle) -> T,
) -> Option<BTreeMap<String, T>> {
    let own = state.trust_bundle()?;
    let mut bundles: BTreeMap<TrustDomain, Arc<Bundle>> = state.federated_bundles(identities);
    bundles.insert(own.trust_domain.clone(), Arc::clone(own));
    let shown = bundles
        .iter()
        .map(|(domain, bundle)| (domain.id().to_string(), show(bundle)));
    Some(shown.collect())
}

impl MessageRenderer for X509BundlesRenderer {
    type Message = X509BundlesResponse;

    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status> {
        let bundles = visible(state, identities, Bundle::x509_der_concat);
        Ok(bundles.map(|bundles| X509BundlesResponse {
            crl: Vec::new(),
            bundles,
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
        let bundles = visible(state, identities, Bundle::jwks_for_workload_api);
        Ok(bundles.map(|bundles| JwtBundlesResponse { bundles }))
    }

    fn needs_svids(&self) -> bool {
        false
    }
}
