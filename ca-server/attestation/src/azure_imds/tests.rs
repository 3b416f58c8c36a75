use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use mintmark_cloud::Endpoint;
use mintmark_cloud::azure::imds::ChallengeResponse;
use mintmark_cloud::azure::testing::{
    FakeAzure, FakePki, SUBSCRIPTION, TENANT, attested_document, vm_id,
};
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::testing::MemoryHost;
use serde_json::{Value, json};

use super::*;
use crate::cloud_calls::testing::SilentService;
use crate::conformance::{AGENT_KEY_SHA256, AnsweringNode, ValidEvidence, check_attestor};

type Outcome = Result<Verified<NodeEvidence>, AttestationError>;

const SPIRE_PAYLOAD: &[u8] = b"non_empty_payload";
const OTHER_ID: &str = "99999999-9999-4999-8999-999999999999";
const SIGNER: &str = "metadata.azure.com";

struct World {
    host: Host,
    azure: FakeAzure,
    attestor: Attestor,
}

fn check(table: Value) -> (Option<Settings>, Vec<String>) {
    let raw: RawSettings = serde_json::from_value(table).unwrap();
    let mut faults = Vec::new();
    let settings = raw.check(&mut |key, problem| faults.push(format!("{key} {problem}")));
    (settings, faults)
}

impl World {
    /// Starts with the VM `web-1` and instance 2 of a uniform scale set.
    async fn start(mut table: Value) -> Self {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let azure = FakeAzure::start(&host).await;
        azure.start_vm(1, false).await;
        azure.start_vm(2, true).await;
        table["tenants"] = json!({ (TENANT): { "subscriptions": [SUBSCRIPTION.to_uppercase()] } });
        table["ca_bundle_paths"] = json!(["/roots.pem"]);
        table["resource_manager_endpoint"] = azure.url().into();
        let (settings, faults) = check(table);
        assert_eq!(faults, [""; 0]);
        let mut settings = settings.unwrap();
        settings.environment = azure.environment().into_iter().collect();
        let attestor = Attestor::new(&host, &settings);
        let world = Self {
            host,
            azure,
            attestor,
        };
        world.trust(world.azure.pki.root_pem.as_bytes());
        world
    }

    fn trust(&self, roots: &[u8]) {
        self.host
            .disk
            .write_atomic(Path::new("/roots.pem"), roots, 0o644)
            .unwrap();
    }

    /// Answers as SPIRE's agent does, and claims another tenant and a scale set.
    fn spire_answer(&self, subscription: &str, vm: u32, nonce: &[u8]) -> Vec<u8> {
        let nonce = str::from_utf8(nonce).unwrap();
        assert!(nonce.len() == 32 && nonce.chars().all(|c| c.is_ascii_alphanumeric()));
        let document = attested_document(&self.azure.state().embedded, subscription, vm, nonce);
        let metadata = json!({ "agentDomain": "other.example", "vmssName": "claimed" });
        json!({ "document": document, "metadata": metadata })
            .to_string()
            .into_bytes()
    }

    fn answer(
        &self,
        vm: u32,
        challenge: &[u8],
        key: &[u8; 32],
        intermediates: &[Vec<u8>],
    ) -> Vec<u8> {
        let nonce = bound_nonce(&bind(challenge, key));
        let document = attested_document(&self.azure.state().embedded, SUBSCRIPTION, vm, &nonce);
        serde_json::to_vec(&ChallengeResponse::new(document, intermediates)).unwrap()
    }

    async fn attest(&self, payload: &[u8], answer: &(dyn Fn(&[u8]) -> Vec<u8> + Sync)) -> Outcome {
        let domain = TrustDomain::parse("example.org").unwrap();
        self.attestor
            .attest(&domain, payload, &mut AnsweringNode(answer))
            .await
    }

    async fn as_spire(&self, vm: u32) -> Outcome {
        self.attest(SPIRE_PAYLOAD, &|nonce| {
            self.spire_answer(SUBSCRIPTION, vm, nonce)
        })
        .await
    }

    /// Attests as `vm`, and gives the location of `hinted`.
    async fn as_mintmark(&self, vm: u32, hinted: u32) -> Outcome {
        let payload = json!({ "resourceId": self.azure.state().vms[&hinted] }).to_string();
        let answer = |challenge: &[u8]| self.answer(vm, challenge, &AGENT_KEY_SHA256, &[]);
        self.attest(payload.as_bytes(), &answer).await
    }

    /// Serves intermediates under Microsoft's host name, on the in-memory network. Returns the number of downloads.
    async fn publish(&self, pki: &FakePki) -> (Arc<AtomicUsize>, Tasks, DrainTrigger) {
        let downloads = Arc::new(AtomicUsize::new(0));
        let mut router = Router::new();
        for (index, der) in pki.intermediates.iter().cloned().enumerate() {
            let downloads = Arc::clone(&downloads);
            let serve = move |headers: HeaderMap| {
                downloads.fetch_add(1, Ordering::Relaxed);
                // Microsoft's CDN rejects clients that do not name themselves.
                let body = headers.contains_key("user-agent").then(|| der.clone());
                std::future::ready(body.ok_or(StatusCode::FORBIDDEN))
            };
            router = router.route(
                &format!("/pki%20ops/{index}.crt"),
                axum::routing::get(serve),
            );
        }
        let (tasks, trigger) = self.serve_as_microsoft(router).await;
        (downloads, tasks, trigger)
    }

    async fn serve_as_microsoft(&self, router: Router) -> (Tasks, DrainTrigger) {
        let address = "www.microsoft.com:80".parse().unwrap();
        let listener = self.host.network.listen(&address).await.unwrap();
        let (tasks, (trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("intermediates", async move {
            HttpServer::new(router).serve(listener, &owner, watch).await;
        });
        (tasks, trigger)
    }

    /// Switches to a chain whose documents embed only the signing certificate, as Azure's do.
    fn use_pki(&self, base_url: &str) -> FakePki {
        let pki = FakePki::new(Some(base_url));
        self.trust(pki.root_pem.as_bytes());
        self.azure.state().embedded = vec![pki.issue(SIGNER, 0)];
        pki
    }
}

fn values(evidence: &NodeEvidence) -> Vec<&str> {
    evidence.selectors.iter().map(|one| one.value()).collect()
}

#[track_caller]
fn assert_refused(outcome: Outcome, expected: &str) {
    let is_expected =
        matches!(&outcome, Err(AttestationError::Refused(text)) if text.contains(expected));
    assert!(is_expected, "{expected}: {outcome:?}");
}

#[track_caller]
fn assert_unavailable(outcome: Outcome, expected: &str) {
    let is_expected = matches!(&outcome, Err(AttestationError::VerifierUnavailable(text)) if text.contains(expected));
    assert!(is_expected, "{expected}: {outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn the_attestor_conforms() {
    let world = World::start(json!({})).await;
    let evidence = ValidEvidence {
        payload: SPIRE_PAYLOAD.to_vec(),
        answer: &|nonce| world.spire_answer(SUBSCRIPTION, 1, nonce),
        secret_bytes: b"nothing is secret".to_vec(),
    };
    check_attestor(&world.attestor, evidence).await;
}

#[tokio::test(start_paused = true)]
async fn spires_document_counts_once_and_its_claimed_tenant_is_ignored() {
    let world = World::start(json!({})).await;
    let (spire, ours) = (
        world.as_spire(1).await.unwrap(),
        world.as_mintmark(1, 1).await.unwrap(),
    );
    assert_eq!((spire.can_reattest, ours.can_reattest), (false, true));
    let instance = format!("{SUBSCRIPTION}/{}", vm_id(1));
    for evidence in [spire, ours] {
        assert_eq!(
            evidence.agent_id.path(),
            format!("/spire/agent/azure_imds/{TENANT}/{instance}")
        );
        assert_eq!(evidence.instance.as_ref(), Some(&instance));
        assert_eq!(
            values(&evidence),
            [format!("subscription-id:{SUBSCRIPTION}")]
        );
    }
    assert_eq!(world.azure.state().api_requests, 0);
    let foreign = |nonce: &[u8]| world.spire_answer(OTHER_ID, 1, nonce);
    assert_refused(
        world.attest(SPIRE_PAYLOAD, &foreign).await,
        "is not allowed",
    );
}

#[tokio::test(start_paused = true)]
async fn a_document_cannot_be_replayed_or_used_for_another_key() {
    let world = World::start(json!({ "require_fresh_evidence": true })).await;
    let replayed = |_: &[u8]| world.answer(1, b"earlier", &AGENT_KEY_SHA256, &[]);
    assert_refused(world.attest(b"{}", &replayed).await, "wrong nonce");
    let relayed = |challenge: &[u8]| world.answer(1, challenge, &[9; 32], &[]);
    assert_refused(world.attest(b"{}", &relayed).await, "wrong nonce");
    assert_refused(world.as_spire(1).await, "require_fresh_evidence");
    world.as_mintmark(1, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_certificate_that_signed_must_have_azures_name_and_root() {
    let world = World::start(json!({})).await;
    let (pki, untrusted) = (&world.azure.pki, FakePki::new(None));
    let decoy = pki.issue(SIGNER, 1);
    for (signer, expected) in [
        (
            pki.issue("shop.cloudapp.azure.com", 0),
            "allowed_metadata_domains",
        ),
        (
            pki.issue("notmetadata.azure.com", 0),
            "allowed_metadata_domains",
        ),
        (
            pki.issue("metadata.azure.com.example.org", 0),
            "allowed_metadata_domains",
        ),
        (untrusted.issue(SIGNER, 0), "signing certificate"),
        (decoy.clone(), "does not verify"),
    ] {
        world.azure.state().embedded =
            [vec![decoy.clone(), signer], pki.intermediates.clone()].concat();
        assert_refused(world.as_spire(1).await, expected);
    }

    world.azure.state().embedded = vec![untrusted.issue(SIGNER, 0)];
    assert_refused(
        world.as_spire(1).await,
        "add it to attestation.azure_imds.ca_bundle_paths",
    );
    world.trust(&untrusted.intermediates[0]);
    world.as_spire(1).await.unwrap();
    world.trust(b"no certificate");
    assert_unavailable(world.as_spire(1).await, "/roots.pem");
}

#[tokio::test(start_paused = true)]
async fn intermediates_come_from_the_agent_or_once_from_a_fixed_host() {
    let world = World::start(json!({})).await;
    let pki = world.use_pki("http://www.microsoft.com/pki%20ops");
    assert_unavailable(world.as_spire(1).await, "cannot download");
    let with_chain =
        |challenge: &[u8]| world.answer(1, challenge, &AGENT_KEY_SHA256, &pki.intermediates);
    world.attest(b"{}", &with_chain).await.unwrap();

    let (downloads, _tasks, _trigger) = world.publish(&pki).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    for _ in 0..3 {
        world.as_spire(1).await.unwrap();
    }
    assert_eq!(downloads.load(Ordering::Relaxed), 2);

    for base_url in [
        world.azure.url(),
        "http://www.microsoft.com:81",
        "http://www.microsoft.com@127.0.0.1",
    ] {
        world.use_pki(base_url);
        assert_unavailable(world.as_spire(1).await, "is not on one of the hosts");
    }
    assert_eq!(world.azure.state().api_requests, 0);
}

#[tokio::test(start_paused = true)]
async fn selectors_describe_the_signed_vm_whatever_the_agent_claims() {
    let world =
        World::start(json!({ "use_resource_manager": true, "allowed_vm_tags": ["env"] })).await;
    let subscription = format!("subscription-id:{SUBSCRIPTION}");
    let common = [
        "network-security-group:Shop:web-nsg",
        "resource-group:shop",
        &subscription,
        "virtual-network-subnet:main:front",
        "virtual-network:main",
        "vm-location:westeurope",
    ];
    let single = [&common[..], &["vm-name:web-1", "vm-tag:env:prod"]].concat();
    let pooled = [
        &common[..],
        &["vm-name:pool_2", "vm-tag:env:prod", "vmss-name:pool"],
    ]
    .concat();
    for (vm, expected) in [(1, &single), (2, &pooled)] {
        assert_eq!(&values(&world.as_spire(vm).await.unwrap()), expected);
        for hinted in [1, 2] {
            assert_eq!(
                &values(&world.as_mintmark(vm, hinted).await.unwrap()),
                expected
            );
        }
    }
    world.azure.state().graph_lags = true;
    assert_eq!(values(&world.as_mintmark(1, 1).await.unwrap()), single);
    assert_unavailable(world.as_mintmark(1, 2).await, "does not list");
    assert_unavailable(world.as_spire(1).await, "does not list");
    for (status, advice) in [
        (503, "route"),
        (429, "route"),
        (403, "grant"),
        (401, "credentials"),
    ] {
        world.azure.state().api_status = Some(status);
        assert_unavailable(world.as_mintmark(1, 1).await, advice);
    }
}

#[tokio::test(start_paused = true)]
async fn only_deleted_or_replaced_vms_are_terminated() {
    let world =
        World::start(json!({ "use_resource_manager": true, "prune_terminated": true })).await;
    let mut all = Vec::new();
    for vm in 1..=5 {
        world.azure.start_vm(vm, vm == 2).await;
        all.push(
            world
                .as_mintmark(vm, vm)
                .await
                .unwrap()
                .instance
                .clone()
                .unwrap(),
        );
    }
    world.azure.state().api_requests = 0;
    assert_eq!(world.attestor.terminated(&all).await.unwrap(), [""; 0]);
    assert_eq!(world.azure.state().api_requests, 2);
    world.azure.state().graph_lags = true;
    assert_eq!(world.attestor.terminated(&all).await.unwrap(), [""; 0]);
    {
        let mut state = world.azure.state();
        state.graph_lags = false;
        state.vms.remove(&2);
        let reused_name = state.vms.remove(&3).unwrap();
        state.vms.insert(33, reused_name);
        let moved = state.vms[&4].replace("/Shop/", "/Other/");
        state.vms.insert(4, moved);
    }
    assert_eq!(world.attestor.terminated(&all).await.unwrap(), all[1..3]);
    for status in [403, 404, 429, 500] {
        world.azure.state().api_status = Some(status);
        assert!(world.attestor.terminated(&all).await.is_err(), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_a_large_fleet_stays_within_the_quota_of_resource_graph() {
    let table = json!({ "use_resource_manager": true, "prune_terminated": true });
    let world = World::start(table).await;
    let batch = [(1, "Shop/web-1"), (2, "Shop/pool/2")]
        .map(|(vm, at)| format!("{SUBSCRIPTION}/{}#{at}", vm_id(vm)));
    for _ in 0..20 {
        assert_eq!(world.attestor.terminated(&batch).await, Ok(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_silent_api_are_limited() {
    let mut world = World::start(json!({ "use_resource_manager": true })).await;
    let silent = SilentService::default();
    let server = FakeServer::start(&world.host, silent.router()).await;
    let (environment, endpoint) = (
        &world.attestor.settings.environment,
        Endpoint::api(&server.url),
    );
    let manager = ResourceManager::new(&world.host, environment, TENANT, endpoint.unwrap());
    world.attestor.managers.insert(TENANT.to_owned(), manager);
    silent
        .assert_calls_are_limited(|_| world.as_mintmark(1, 1))
        .await;
}

#[tokio::test(start_paused = true)]
async fn forged_certificates_cause_a_limited_number_of_downloads() {
    let (world, silent) = (&World::start(json!({})).await, SilentService::default());
    let _running = world.serve_as_microsoft(silent.router()).await;
    let forge = |number: usize| async move {
        let pki = FakePki::new(Some(&format!("http://www.microsoft.com/{number}")));
        let document = attested_document(&[pki.issue(SIGNER, 0)], SUBSCRIPTION, 1, "0");
        let answer = serde_json::to_vec(&ChallengeResponse::new(document, &[])).unwrap();
        world.attest(SPIRE_PAYLOAD, &|_| answer.clone()).await
    };
    silent.assert_calls_are_limited(forge).await;
}

#[test]
fn settings_that_can_never_work_or_admit_other_customers_are_errors() {
    let tenant = json!({ "subscriptions": [SUBSCRIPTION] });
    for (key, value, expected) in [
        ("tenants", json!({}), "must list the subscriptions"),
        (
            "tenants",
            json!({ (TENANT): {} }),
            "must list the subscriptions",
        ),
        (
            "tenants",
            json!({ "example.onmicrosoft.com": tenant }),
            "not a tenant ID",
        ),
        (
            "tenants",
            json!({ (TENANT): { "subscriptions": ["*"] } }),
            "not a subscription ID",
        ),
        (
            "tenants",
            json!({ (TENANT): tenant, (OTHER_ID): tenant }),
            "listed twice",
        ),
        (
            "agent_path_template",
            json!("/azure_imds/{{ .TenantID }}"),
            "share an agent ID",
        ),
        (
            "allowed_metadata_domains",
            json!(["azure.com"]),
            "metadata.azure.us",
        ),
        ("prune_terminated", json!(true), "use_resource_manager"),
    ] {
        let mut table = json!({ "tenants": { (TENANT): tenant } });
        table[key] = value;
        let (_, faults) = check(table);
        assert!(
            matches!(&faults[..], [fault] if fault.contains(expected)),
            "{faults:?}"
        );
    }
}
