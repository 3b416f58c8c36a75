//! A fake of Entra ID, Resource Manager, Resource Graph and the metadata service, written from their documentation.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "tests"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use der::Encode as _;
use der::asn1::ObjectIdentifier;
use http::{HeaderMap, StatusCode, Uri};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem;
use mintmark_runtime::host::Host;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};
use serde_json::{Value, json};

use super::imds::AttestedDocument;
use crate::pkcs7::testing::{definite, rsa_key_pem, sign_like_azure};
use crate::testing::FakeServer;

pub const TENANT: &str = "11111111-aaaa-4aaa-8aaa-111111111111";
pub const SUBSCRIPTION: &str = "22222222-bbbb-4bbb-8bbb-222222222222";
pub const CLIENT_ID: &str = "33333333-cccc-4ccc-8ccc-333333333333";
pub const CLIENT_SECRET: &str = "a secret with + and &";
pub const FEDERATED_TOKEN: &str = "federated-token";

type Fields = BTreeMap<String, String>;
type Shared = axum::extract::State<Handle>;

#[must_use]
pub fn vm_id(number: u32) -> String {
    format!("44444444-dddd-4ddd-8ddd-{number:012}")
}

/// A root and two levels of intermediates, like Azure's chain.
#[derive(Debug)]
pub struct FakePki {
    pub root_pem: String,
    /// From the signing certificate's issuer up.
    pub intermediates: Vec<Vec<u8>>,
    issuer: CertifiedIssuer<'static, KeyPair>,
    base_url: Option<String>,
}

impl FakePki {
    /// With a `base_url`, certificates name `0.crt` and `1.crt` under it as the URLs of their issuers.
    #[must_use]
    pub fn new(base_url: Option<&str>) -> Self {
        let ca = |name: &str, issuer_file: Option<&str>| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            params
                .custom_extensions
                .extend(base_url.zip(issuer_file).map(issuer_url));
            params
        };
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(ca("Root", None), key()).unwrap();
        let bridge = CertifiedIssuer::signed_by(ca("Bridge", None), key(), &root).unwrap();
        let issuer =
            CertifiedIssuer::signed_by(ca("Issuer", Some("1.crt")), key(), &bridge).unwrap();
        Self {
            root_pem: pem::encode_certificates([root.der()]),
            intermediates: vec![issuer.der().to_vec(), bridge.der().to_vec()],
            issuer,
            base_url: base_url.map(str::to_owned),
        }
    }

    /// Issues a TLS server certificate for a test key.
    #[must_use]
    pub fn issue(&self, dns_name: &str, key: usize) -> Vec<u8> {
        let mut params = CertificateParams::new([dns_name.to_owned()]).unwrap();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let url = self.base_url.as_deref().zip(Some("0.crt"));
        params.custom_extensions.extend(url.map(issuer_url));
        let key = KeyPair::from_pem(rsa_key_pem(key)).unwrap();
        params.signed_by(&key, &self.issuer).unwrap().der().to_vec()
    }
}

fn issuer_url((base, file): (&str, &str)) -> CustomExtension {
    let ca_issuers = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.48.2")
        .to_der()
        .unwrap();
    let url = definite(0x86, &[format!("{base}/{file}").as_bytes()]);
    let access = definite(0x30, &[&definite(0x30, &[&ca_issuers, &url])]);
    CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 1], access)
}

/// Signs an attested document with test key 0.
#[must_use]
pub fn attested_document(
    certificates: &[Vec<u8>],
    subscription: &str,
    vm: u32,
    nonce: &str,
) -> AttestedDocument {
    let content = json!({
        "licenseType": "", "nonce": nonce, "plan": { "name": "", "product": "", "publisher": "" }, "sku": "22_04-lts",
        "subscriptionId": subscription, "vmId": vm_id(vm),
        "timeStamp": { "createdOn": "09/21/26 08:13:20 -0000", "expiresOn": "09/21/26 14:13:20 -0000" },
    });
    let certificates: Vec<_> = certificates.iter().map(Vec::as_slice).collect();
    let signed = sign_like_azure(0, &certificates, content.to_string().as_bytes());
    AttestedDocument {
        encoding: "pkcs7".to_owned(),
        signature: STANDARD.encode(signed),
    }
}

/// The state of the fake, which a test may change at any time.
#[derive(Debug, Default)]
pub struct AzureState {
    /// The resource IDs of existing VMs, by their numbers.
    pub vms: BTreeMap<u32, String>,
    /// The certificates that attested documents embed. At first, the whole chain.
    pub embedded: Vec<Vec<u8>>,
    /// Makes every Resource Manager request fail with this status.
    pub api_status: Option<u16>,
    /// Makes Resource Graph return nothing, as it does for new VMs.
    pub graph_lags: bool,
    pub api_requests: u32,
    /// The times of recent queries to Resource Graph, which allows 15 in 5 s.
    graph_queries: Vec<Timestamp>,
}

#[derive(Debug, Clone)]
struct Handle {
    host: Host,
    state: Arc<Mutex<AzureState>>,
}

/// All services but the metadata services, at one URL.
#[derive(Debug)]
pub struct FakeAzure {
    /// Its certificates name no URLs, so nothing is downloaded.
    pub pki: FakePki,
    handle: Handle,
    server: FakeServer,
}

impl FakeAzure {
    pub async fn start(host: &Host) -> Self {
        let pki = FakePki::new(None);
        let handle = Handle {
            host: host.clone(),
            state: Arc::default(),
        };
        let signer = pki.issue("westeurope.metadata.azure.com", 0);
        handle.state().embedded = [vec![signer], pki.intermediates.clone()].concat();
        let router = Router::new()
            .route("/{tenant}/oauth2/v2.0/token", post(application_token))
            .route("/providers/Microsoft.ResourceGraph/resources", post(graph))
            .fallback(resource)
            .with_state(handle.clone());
        let server = FakeServer::start(host, router).await;
        Self {
            pki,
            handle,
            server,
        }
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.server.url
    }

    pub fn state(&self) -> MutexGuard<'_, AzureState> {
        self.handle.state()
    }

    /// Returns the variables for an application with a client secret.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, String); 4] {
        [
            ("AZURE_AUTHORITY_HOST", format!("{}/", self.url())),
            ("AZURE_TENANT_ID", TENANT.to_owned()),
            ("AZURE_CLIENT_ID", CLIENT_ID.to_owned()),
            ("AZURE_CLIENT_SECRET", CLIENT_SECRET.to_owned()),
        ]
    }

    /// Creates the VM `web-N`, or instance `N` of the uniform scale set `pool`, and returns its metadata service.
    pub async fn start_vm(&self, number: u32, is_uniform: bool) -> FakeServer {
        let name = if is_uniform {
            format!("virtualMachineScaleSets/pool/virtualMachines/{number}")
        } else {
            format!("virtualMachines/web-{number}")
        };
        self.state()
            .vms
            .insert(number, resource_id(&format!("Compute/{name}")));
        let router = Router::new().route("/metadata/{*item}", get(metadata));
        FakeServer::start(
            &self.handle.host,
            router.with_state((self.handle.clone(), number)),
        )
        .await
    }
}

impl Handle {
    fn state(&self) -> MutexGuard<'_, AzureState> {
        self.state.lock().unwrap()
    }

    fn reject(&self, headers: &HeaderMap) -> Option<Response> {
        self.state().api_requests += 1;
        let status = self.state().api_status;
        let failure = status.map(|status| api_error(status, "Failed", "The request failed."));
        let resource = format!("http://{}", headers["host"].to_str().unwrap());
        failure.or_else(|| reject_unauthenticated(headers, &resource))
    }
}

/// Returns the error response for a request without a token for this resource.
#[must_use]
pub fn reject_unauthenticated(headers: &HeaderMap, resource: &str) -> Option<Response> {
    let expected = format!("Bearer token-for-{resource}");
    let is_valid = headers
        .get("authorization")
        .is_some_and(|value| value == &expected);
    (!is_valid).then(|| api_error(401, "Unauthorized", "The token has the wrong audience."))
}

/// Builds an error in the format of Azure's APIs.
#[must_use]
pub fn api_error(status: u16, code: &str, message: &str) -> Response {
    let error = json!({ "error": { "code": code, "message": message } });
    (StatusCode::from_u16(status).unwrap(), Json(error)).into_response()
}

fn oauth_error(status: StatusCode, code: &str, description: &str) -> Response {
    (
        status,
        Json(json!({ "error": code, "error_description": description })),
    )
        .into_response()
}

fn resource_id(tail: &str) -> String {
    format!("/subscriptions/{SUBSCRIPTION}/resourceGroups/Shop/providers/Microsoft.{tail}")
}

async fn application_token(Path(tenant): Path<String>, body: String) -> Response {
    let fields: Fields = form_urlencoded::parse(body.as_bytes())
        .into_owned()
        .collect();
    let has = |name: &str, value: &str| fields.get(name).is_some_and(|found| found == value);
    let is_federated = has("client_assertion", FEDERATED_TOKEN)
        && has(
            "client_assertion_type",
            "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
        );
    let is_client =
        tenant == TENANT && has("client_id", CLIENT_ID) && has("grant_type", "client_credentials");
    if !(is_client && (is_federated || has("client_secret", CLIENT_SECRET))) {
        let description = "AADSTS7000215: Invalid client secret provided.";
        return oauth_error(StatusCode::UNAUTHORIZED, "invalid_client", description);
    }
    let token = format!(
        "token-for-{}",
        fields["scope"].strip_suffix("/.default").unwrap()
    );
    Json(json!({ "token_type": "Bearer", "expires_in": 3599, "access_token": token }))
        .into_response()
}

async fn graph(azure: Shared, headers: HeaderMap, Json(body): Json<Value>) -> Response {
    azure.reject(&headers).unwrap_or_else(|| {
        let (mut state, query) = (azure.state(), body["query"].as_str().unwrap());
        let now = azure.host.clock.now();
        state
            .graph_queries
            .retain(|at| now.since(*at).as_secs() < 5);
        if state.graph_queries.len() >= 15 {
            return api_error(429, "RateLimiting", "The client has been throttled.");
        }
        state.graph_queries.push(now);
        let is_visible = !state.graph_lags && body["subscriptions"] == json!([SUBSCRIPTION]);
        let rows = state.vms.iter().filter(|(number, id)| {
            let is_in_table = query.starts_with("ComputeResources") == id.contains("ScaleSets");
            is_visible && is_in_table && query.contains(&format!("'{}'", vm_id(**number)))
        });
        let rows: Vec<_> = rows
            .map(|(number, id)| json!({ "id": id, "vmId": vm_id(*number) }))
            .collect();
        Json(json!({ "count": rows.len(), "resultTruncated": "false", "data": rows }))
            .into_response()
    })
}

async fn resource(azure: Shared, headers: HeaderMap, uri: Uri) -> Response {
    if let Some(rejection) = azure.reject(&headers) {
        return rejection;
    }
    let subnet =
        json!({ "subnet": { "id": resource_id("Network/virtualNetworks/main/subnets/front") } });
    let interface = json!({ "properties": {
        "networkSecurityGroup": { "id": resource_id("Network/networkSecurityGroups/web-nsg") },
        "ipConfigurations": [{ "properties": subnet }],
    } });
    let interface_id = resource_id("Network/networkInterfaces/web-nic");
    if uri.path() == interface_id {
        return Json(interface).into_response();
    }
    let state = azure.state();
    let Some((number, id)) = state
        .vms
        .iter()
        .find(|(_, id)| id.eq_ignore_ascii_case(uri.path()))
    else {
        return api_error(404, "ResourceNotFound", "The resource was not found.");
    };
    let mut vm = json!({
        "id": id, "name": format!("web-{number}"), "location": "westeurope", "tags": { "env": "prod", "owner": "shop" },
        "properties": { "vmId": vm_id(*number), "networkProfile": { "networkInterfaces": [{ "id": interface_id }] } },
    });
    if id.contains("ScaleSets") {
        vm["name"] = format!("pool_{number}").into();
        vm["properties"]["networkProfileConfiguration"] =
            json!({ "networkInterfaceConfigurations": [interface] });
    }
    Json(vm).into_response()
}

async fn metadata(
    axum::extract::State((azure, number)): axum::extract::State<(Handle, u32)>,
    headers: HeaderMap,
    Path(item): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let bad_request =
        |description| oauth_error(StatusCode::BAD_REQUEST, "invalid_request", description);
    if headers.get("metadata").is_none_or(|value| value != "true")
        || !query.contains_key("api-version")
    {
        return bad_request("Required metadata header or api-version not specified");
    }
    let state = azure.state();
    match item.as_str() {
        "instance/compute" => {
            Json(json!({ "resourceId": state.vms.get(&number), "vmId": vm_id(number) }))
                .into_response()
        }
        "attested/document" if query["nonce"].len() <= 32 => Json(attested_document(
            &state.embedded,
            SUBSCRIPTION,
            number,
            &query["nonce"],
        ))
        .into_response(),
        "identity/oauth2/token" if query.get("client_id").is_none_or(|id| id == CLIENT_ID) => {
            let expiry = azure.host.clock.now().unix_secs() + 3600;
            let token = format!("token-for-{}", query["resource"]);
            Json(json!({ "access_token": token, "expires_in": "86399", "expires_on": expiry.to_string() })).into_response()
        }
        "identity/oauth2/token" => bad_request("Identity not found"),
        _ => bad_request("Invalid request"),
    }
}
