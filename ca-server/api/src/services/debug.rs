//! SPIRE's `Debug` service: basic statistics about this server. See `cluster` for the full status.

use mintmark_access::Action;
use mintmark_access::own_svid::OwnSvid;
use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::svid::x509::subject::format_distinguished_name;
use mintmark_identity::tls::SvidSource as _;
use mintmark_proto::spire::debug as wire;
use mintmark_proto::spire::debug::get_info_response::Cert;
use tonic::{Request, Response, Status};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Implements SPIRE's `Debug` service.
#[derive(Debug, Clone)]
pub struct DebugService {
    pub guard: RequestGuard,
    pub own_svid: OwnSvid,
    /// When this process started.
    pub started_at: Timestamp,
}

impl wire::debug_server::Debug for DebugService {
    async fn get_info(
        &self,
        request: Request<wire::GetInfoRequest>,
    ) -> Result<Response<wire::GetInfoResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::GetDebugInfo).await?;
        let svid = self.own_svid.svid();
        let svid = svid.ok_or(ApiError::NotReady("this server has no SVID yet"))?;
        let count = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
        let uptime = self.guard.host.clock.now().since(self.started_at).as_secs();
        let mut chain: Vec<Cert> = svid
            .chain()
            .iter()
            .filter_map(|der| describe(der))
            .collect();
        let last = svid.chain().last();
        let answer = self.guard.consensus.read(|state| {
            let anchors = state.trust_bundle();
            let anchors = anchors
                .iter()
                .flat_map(|bundle| bundle.all_x509_authorities());
            let root = anchors
                .into_iter()
                .find(|anchor| last.is_some_and(|last| is_issuer(anchor, last)));
            chain.extend(root.and_then(|root| describe(&root.certificate)));
            let others = state
                .federated_domains()
                .filter(|one| one.bundle().is_some());
            wire::GetInfoResponse {
                svid_chain: chain,
                uptime: i32::try_from(uptime).unwrap_or(i32::MAX),
                agents_count: count(state.agent_records().len()),
                federated_bundles_count: count(others.count().saturating_add(1)),
                entries_count: count(state.entry_count()),
            }
        });
        Ok(Response::new(answer))
    }
}

fn is_issuer(anchor: &BundleCertificate, signed: &[u8]) -> bool {
    let anchor = Certificate::parse(&anchor.certificate);
    let signed = Certificate::parse(signed);
    anchor.is_ok_and(|anchor| {
        signed.is_ok_and(|signed| anchor.parts.tbs.subject == signed.parts.tbs.issuer)
    })
}

fn describe(der: &[u8]) -> Option<Cert> {
    let certificate = Certificate::parse(der).ok()?;
    let mut ids = certificate.content.names.uris.iter();
    Some(Cert {
        id: ids
            .find_map(|uri| SpiffeId::parse(uri).ok())
            .as_ref()
            .map(Into::into),
        expires_at: certificate.content.validity.not_after.unix_secs(),
        subject: format_distinguished_name(certificate.parts.tbs.subject),
    })
}
