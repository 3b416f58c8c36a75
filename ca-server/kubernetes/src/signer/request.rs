//! The `PodCertificateRequest` resource of `certificates.k8s.io/v1`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_signer::issuance::release::SignedX509;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::PodCertificateError;

/// API path that lists the requests of all namespaces.
pub const REQUESTS_PATH: &str = "/apis/certificates.k8s.io/v1/podcertificaterequests";
/// Default for a request's `maxExpirationSeconds`.
const LIFE_MAX_SECONDS: u64 = 86_400;

/// A pending request.
#[derive(Debug, Clone, PartialEq)]
pub struct CertificateRequest {
    pub metadata: ObjectMetadata,
    pub spec: CertificateRequestSpec,
    /// The original object.
    object: Value,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CertificateRequestSpec {
    pub pod_name: String,
    #[serde(rename = "podUID")]
    pub pod_uid: String,
    pub service_account_name: String,
    pub node_name: String,
    #[serde(rename = "nodeUID")]
    pub node_uid: String,
    max_expiration_seconds: Option<u64>,
    /// A base64-encoded DER CSR that contains no names.
    #[serde(rename = "stubPKCS10Request")]
    csr: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestObject {
    metadata: ObjectMetadata,
    spec: CertificateRequestSpec,
    status: RequestStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestStatus {
    conditions: Vec<IgnoredAny>,
}

/// The `status` of a request.
#[derive(Debug)]
pub struct CertificateRequestStatus(Value);

impl CertificateRequest {
    /// Parses a request. Returns `None` if it is malformed or already has a condition.
    #[must_use]
    pub fn parse_if_pending(object: Value) -> Option<Self> {
        let request = RequestObject::deserialize(&object).ok()?;
        let RequestObject {
            metadata,
            spec,
            status,
        } = request;
        status.conditions.is_empty().then_some(Self {
            metadata,
            spec,
            object,
        })
    }

    /// Returns the DER-encoded CSR.
    ///
    /// # Errors
    /// [`PodCertificateError::OldKubelet`] if the request has none.
    pub fn csr(&self) -> Result<Vec<u8>, PodCertificateError> {
        let text = self
            .spec
            .csr
            .as_ref()
            .ok_or(PodCertificateError::OldKubelet)?;
        // Invalid base64 becomes an empty CSR, which fails verification.
        Ok(STANDARD.decode(text).unwrap_or_default())
    }

    /// Returns the maximum TTL that the pod accepts.
    #[must_use]
    pub fn ttl_max(&self) -> Duration {
        let seconds = self.spec.max_expiration_seconds;
        Duration::from_secs(seconds.unwrap_or(LIFE_MAX_SECONDS))
    }

    /// Returns the API path of the request's status.
    #[must_use]
    pub fn status_path(&self) -> String {
        let ObjectMetadata {
            namespace, name, ..
        } = &self.metadata;
        format!(
            "/apis/certificates.k8s.io/v1/namespaces/{namespace}/podcertificaterequests/{name}/status"
        )
    }

    /// Returns the full object with the given status.
    #[must_use]
    pub fn with_status(&self, answer: CertificateRequestStatus) -> Value {
        let mut object = self.object.clone();
        if let Some(fields) = object.as_object_mut() {
            fields.insert("apiVersion".to_owned(), json!("certificates.k8s.io/v1"));
            fields.insert("kind".to_owned(), json!("PodCertificateRequest"));
            fields.insert("status".to_owned(), answer.0);
        }
        object
    }
}

impl CertificateRequestStatus {
    /// Builds the status for an issued certificate, which the kubelet renews halfway through its lifetime.
    #[must_use]
    pub fn issued(signed: &SignedX509, now: Timestamp) -> Self {
        let validity = signed.validity;
        let refresh = validity.not_before.saturating_add(validity.lifetime() / 2);
        Self(json!({
            "conditions": [condition("Issued", "Issued", "", now)],
            "certificateChain": pem::encode_certificates(&signed.chain),
            "notBefore": validity.not_before.to_string(),
            "notAfter": validity.not_after.to_string(),
            "beginRefreshAt": refresh.floor_to_second().to_string(),
        }))
    }

    /// Builds a denial. Denials are permanent, so the pod will never receive a certificate for this volume.
    #[must_use]
    pub fn denied(reason: &str, message: &str, now: Timestamp) -> Self {
        Self(json!({"conditions": [condition("Denied", reason, message, now)]}))
    }
}

fn condition(kind: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({
        "type": kind,
        "status": "True",
        "reason": reason,
        "message": message,
        "lastTransitionTime": now.floor_to_second().to_string(),
    })
}
