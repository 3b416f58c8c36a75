//! Builds the `FetchX509SVID` response with all of a caller's X.509-SVIDs, which `local_api` sends.
//!
//! The leaf comes first (WLA-15), the key is PKCS#8 DER (WLA-16), and the foreign bundles are those that the caller's
//! entries federate with (WLA-N4).

use mintmark_proto::spiffe::workload::{X509svid, X509svidResponse};
use tonic::Status;

use crate::{
    cache::state::{AgentState, CachedSvid, WorkloadIdentity},
    local_api::MessageRenderer,
};

/// Renders `X509SVIDResponse`.
#[derive(Debug)]
pub struct X509SvidsRenderer;

impl MessageRenderer for X509SvidsRenderer {
    type Message = X509svidResponse;

    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status> {
        let Some(roots) = state.roots_for(identities) else {
            return Ok(None);
        };
        let bundle = roots.own.x509_der_concat();
        let svids: Vec<X509svid> = identities
            .iter()
            .filter_map(|identity| {
                let svid = identity.svid.as_ref()?;
                Some(one(svid, &identity.entry.entry.hint, bundle.clone()))
            })
            .collect();
        if svids.is_empty() {
            return Ok(None);
        }
        Ok(Some(X509svidResponse {
            svids,
            crl: Vec::new(),
            federated_bundles: roots
                .federated
                .iter()
                .map(|(domain, bundle)| (domain.id().to_string(), bundle.x509_der_concat()))
                .collect(),
        }))
    }

    fn size(message: &Self::Message) -> usize {
        prost::Message::encoded_len(message)
    }

    fn needs_svids(&self) -> bool {
        true
    }
}

fn one(svid: &CachedSvid, hint: &str, bundle: Vec<u8>) -> X509svid {
    X509svid {
        spiffe_id: svid.issued_for.spiffe_id.to_string(),
        x509_svid: svid.chain.concat(),
        x509_svid_key: svid.key.expose().to_vec(),
        bundle,
        hint: hint.to_owned(),
    }
}
