//! A server under an offline CA.

use std::path::Path;

use mintmark_identity::pem;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdmitServer, ForgetServer, ImportAuthority, Refusal, RemoveServer, ReplaceAuthorities,
    TaintAuthority, actor,
};
use mintmark_proto::mintmark::state::v1::AuthorityState;
use mintmark_queries::compromise::{trusted_through_root_until, unfinished_response};
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_state::testing::local_actor;

use super::*;
use crate::authority::rotation::RotationError;

const X509: AuthorityKind = AuthorityKind::X509;

async fn start(root: &OtherCa) -> Server {
    let path = Path::new("/data/roots.pem");
    let server = Server::start(UpstreamSetting::Offline(OfflineRoots(path.into()))).await;
    let text = pem::encode_certificates([&root.certificate]);
    let disk = &server.test.host.disk;
    disk.write_atomic(path, text.as_bytes(), MODE_PUBLIC)
        .unwrap();
    server.wait_until_issuing().await;
    server
}

impl Server {
    /// Creates a CSR, and returns the certificate that `ca` issues for it.
    async fn ceremony(&self, ca: &OtherCa, lifetime: Duration) -> Vec<u8> {
        let request = self.test.signer.rotation.draft_authority_request(true);
        let request = request.unwrap();
        let mut params = ca_parameters("mintmark", Validity::issued_at(self.now(), lifetime));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = ca.sign(&request.csr, &params);
        self.test.apply(Body::RequestAuthority(request)).await;
        certificate
    }

    async fn request_new_key(&self) {
        let body = ReplaceAuthorities {
            kinds: vec![X509.into()],
            keep_old: true,
            deadline_seconds: 0,
        };
        self.test.apply(Body::ReplaceAuthorities(body)).await;
    }

    fn draft(&self, certificates: &[&[u8]]) -> Result<ImportAuthority, RotationError> {
        let certificates = certificates.iter().map(|der| der.to_vec()).collect();
        self.test.signer.rotation.draft_import(certificates, false)
    }

    async fn import(&self, certificate: &[u8]) -> Authority {
        let body = Body::ImportAuthority(self.draft(&[certificate]).unwrap());
        self.test.apply(body).await;
        tokio::time::sleep(seconds(10)).await;
        let active = self.active(X509).unwrap();
        assert!(active.offline && active.certificate == certificate);
        assert!(self.issues().await);
        assert_eq!(self.failures.list(), []);
        active
    }
}

#[tokio::test(start_paused = true)]
async fn one_import_follows_another_and_each_is_announced() {
    let root = OtherCa::new("root", None);
    let server = start(&root).await;
    let rotation = &server.test.signer.rotation;
    tokio::time::sleep(seconds(6)).await;
    assert!(
        server
            .report(ServerJob::UpstreamImport)
            .contains("self-signed")
    );

    let first = server
        .import(&server.ceremony(&root, CA_TTL * 2).await)
        .await;
    let refused = rotation.prepare_authority(X509, local_actor()).await;
    assert!(matches!(refused, Err(RotationError::ImportNeeded)));
    // Past `ttl.ca` and past half of its own lifetime, nothing is due.
    server.sleep_until(first.not_after_ms - 140_000).await;
    assert!(server.issues().await && !rotation.upstream_status().import_due);
    assert_eq!(server.failures.list(), []);
    server.sleep_until(first.not_after_ms - 100_000).await;
    let report = server.report(ServerJob::UpstreamImport);
    assert!(report.contains("issuance stops in 1m"), "{report}");
    assert!(rotation.upstream_status().import_due);

    let second = server.import(&server.ceremony(&root, YEAR).await).await;
    let taint = TaintAuthority {
        authority_id: second.id,
        spread_seconds: 0,
    };
    server.test.apply(Body::TaintAuthority(taint)).await;
    tokio::time::sleep(seconds(6)).await;
    assert!(!server.issues().await);
    assert!(server.report(ServerJob::UpstreamImport).contains("tainted"));
    server.import(&server.ceremony(&root, YEAR).await).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_certificate_for_the_pending_key_under_a_pinned_root_is_imported_once() {
    let root = OtherCa::new("root", None);
    let (issuing, server) = (OtherCa::new("issuing", Some(&root)), start(&root).await);
    let problem = |certificates: &[&[u8]]| server.draft(certificates).unwrap_err().to_string();
    assert!(problem(&[&root.certificate]).contains("no CSR is pending"));
    let other = OtherCa::new("other", None);
    let unpinned = server.ceremony(&other, YEAR).await;
    assert!(problem(&[&unpinned, &other.certificate]).contains("pinned root"));

    let records = || {
        server
            .test
            .consensus
            .read(|state| state.vault_records().count())
    };
    let discarded = server.ceremony(&root, YEAR).await;
    let (stale, before) = (server.draft(&[&discarded]).unwrap(), records());
    let certificate = server.ceremony(&issuing, YEAR).await;
    assert_eq!(records(), before, "the discarded key is deleted");
    assert!(problem(&[&discarded]).contains("for the pending CSR"));
    assert!(problem(&[&certificate]).contains("missing intermediates"));

    let valid = server.draft(&[&issuing.certificate, &certificate]).unwrap();
    assert_eq!(
        valid.chain,
        [certificate, issuing.certificate, root.certificate]
    );
    for (body, expected) in [
        (stale, Refusal::Conflict),
        (valid.clone(), Refusal::Unspecified),
        (valid, Refusal::Conflict),
    ] {
        let proposed = (server.test).propose(actor::Kind::Local, Body::ImportAuthority(body));
        assert_eq!(proposed.await.refusal(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_previous_root_leaves_the_bundle_while_an_import_is_awaited() {
    let root = OtherCa::new("root", None);
    let server = start(&root).await;
    let self_signed = server.active(X509).unwrap().id;
    let consensus = &server.test.consensus;
    let is_old = || {
        let stage = consensus.read(|state| Some(state.authority(&self_signed)?.state()));
        stage == Some(AuthorityState::Old)
    };
    server.import(&server.ceremony(&root, YEAR).await).await;
    server.request_new_key().await;
    assert!(is_old());
    tokio::time::sleep(seconds(60)).await;
    assert!(
        server
            .report(ServerJob::UpstreamImport)
            .contains("new X.509 key")
    );
    assert!(!is_old());
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_stale_table_does_not_replace_an_imported_authority() {
    let root = OtherCa::new("root", None);
    let server = Server::start(UpstreamSetting::Disabled).await;
    server.wait_until_issuing().await;
    let body = ImportAuthority {
        chain: vec![server.ceremony(&root, YEAR).await, root.certificate],
        allow_exposed_key: false,
    };
    server.test.apply(Body::ImportAuthority(body)).await;
    tokio::time::sleep(seconds(10)).await;
    server.request_new_key().await;
    tokio::time::sleep(seconds(30)).await;
    assert!(server.active(X509).unwrap().offline);
    let report = server.report(ServerJob::UpstreamMismatch);
    assert!(report.contains("did not sign"), "{report}");

    let rotation = &server.test.signer.rotation;
    let prepared = rotation.prepare_authority(X509, local_actor()).await;
    tokio::time::sleep(seconds(10)).await;
    assert_eq!(server.active(X509).unwrap().id, prepared.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_compromise_under_a_root_needs_a_new_key_and_is_reported_while_the_root_stays() {
    let root = OtherCa::new("root", None);
    let server = start(&root).await;
    let stolen = server.import(&server.ceremony(&root, YEAR).await).await;
    let exposed = server.ceremony(&root, YEAR).await;
    tokio::time::sleep(seconds(1)).await;
    let mut second = mintmark_state::testing::server(0, "two");
    second.incarnation = vec![0xee; 16];
    for body in [
        Body::AdmitServer(AdmitServer {
            server: Some(second),
            ..AdmitServer::default()
        }),
        Body::RemoveServer(RemoveServer {
            node_id: 2,
            compromised: true,
        }),
        Body::ForgetServer(ForgetServer { node_id: 2 }),
    ] {
        server.test.apply_as(Actor::server(1), body).await;
    }
    tokio::time::sleep(seconds(10)).await;
    let refused = server
        .test
        .signer
        .rotation
        .draft_import(vec![exposed], true);
    assert!(refused.unwrap_err().to_string().contains("csr --new-key"));
    assert!(server.issues().await);

    server.import(&server.ceremony(&root, YEAR).await).await;
    tokio::time::sleep(seconds(20)).await;
    server.test.consensus.read(|state| {
        assert_eq!(unfinished_response(state), None);
        assert_eq!(
            state.authority(&stolen.id).unwrap().state(),
            AuthorityState::Revoked
        );
        let until = trusted_through_root_until(state, server.now()).unwrap();
        assert_eq!(until.unix_millis(), stolen.not_after_ms);
    });
}
