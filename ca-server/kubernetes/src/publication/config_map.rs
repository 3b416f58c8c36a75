//! Publishes the trust bundle in a Kubernetes ConfigMap, which pods can mount.
//!
//! The server manages only the two keys that hold the bundle, and leaves the rest of the ConfigMap unchanged.

use std::path::PathBuf;

use async_trait::async_trait;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::pem;
use mintmark_k8s::{
    KubernetesAccess, KubernetesClient, KubernetesError, OBJECT_NAME_LEN_MAX, is_object_name,
};
use mintmark_runtime::host::Host;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{BundlePublisher, PublishError};

/// Default name of the ConfigMap.
const NAME: &str = "mintmark-bundle";
/// Default key for the PEM certificates.
const KEY: &str = "bundle.pem";
/// Key for the SPIFFE bundle document.
const DOCUMENT_KEY: &str = "bundle.json";

/// `[bundle.config_map]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawConfigMap {
    /// Namespace of the ConfigMap. Defaults to the namespace of the server's pod.
    pub namespace: Option<String>,
    /// Name of the ConfigMap; default `mintmark-bundle`.
    pub name: Option<String>,
    /// Key for the PEM certificates; default `bundle.pem`.
    pub key: Option<String>,
    /// Path of a kubeconfig file. By default, the service account of the server's pod is used.
    pub kubeconfig: Option<PathBuf>,
}

/// A ConfigMap and the access settings for its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigMapTarget {
    /// If `None`, the namespace of the server's pod.
    namespace: Option<String>,
    name: String,
    key: String,
    pub access: KubernetesAccess,
}

impl RawConfigMap {
    pub(super) fn check(
        &self,
        report_problem: &mut dyn FnMut(&'static str, String),
    ) -> ConfigMapTarget {
        let name = self.name.clone().unwrap_or_else(|| NAME.to_owned());
        let key = self.key.clone().unwrap_or_else(|| KEY.to_owned());
        let namespace = self.namespace.as_deref();
        let names = [
            ("bundle.config_map.namespace", namespace),
            ("bundle.config_map.name", Some(name.as_str())),
        ];
        for (at, name) in names {
            if name.is_some_and(|name| !is_object_name(name)) {
                report_problem(
                    at,
                    "must be 1 to 253 characters from a-z, 0-9, '-' and '.'".to_owned(),
                );
            }
        }
        let is_of_key = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if key.is_empty() || key.len() > OBJECT_NAME_LEN_MAX || !key.chars().all(is_of_key) {
            let problem = "must be 1 to 253 letters, digits, '-', '.' or '_'".to_owned();
            report_problem("bundle.config_map.key", problem);
        }
        if key == DOCUMENT_KEY {
            let problem =
                format!("is {DOCUMENT_KEY:?}, which is reserved for the SPIFFE bundle document");
            report_problem("bundle.config_map.key", problem);
        }
        if namespace.is_none() && self.kubeconfig.is_some() {
            let problem = "is required with kubeconfig".to_owned();
            report_problem("bundle.config_map.namespace", problem);
        }
        ConfigMapTarget {
            namespace: self.namespace.clone(),
            name,
            key,
            access: self
                .kubeconfig
                .clone()
                .map_or(KubernetesAccess::InCluster, KubernetesAccess::Kubeconfig),
        }
    }
}

/// Writes the bundle into a ConfigMap.
#[derive(Debug)]
pub struct ConfigMapPublisher {
    kubernetes: KubernetesClient,
    namespace: Option<String>,
    name: String,
    key: String,
}

impl ConfigMapPublisher {
    /// Creates a publisher without doing any I/O.
    #[must_use]
    pub fn new(host: Host, target: ConfigMapTarget) -> Self {
        Self {
            kubernetes: KubernetesClient::new(host, target.access),
            namespace: target.namespace,
            name: target.name,
            key: target.key,
        }
    }

    /// Creates a publisher for the default name and key.
    pub(crate) fn with_defaults(kubernetes: KubernetesClient, namespace: &str) -> Self {
        Self {
            kubernetes,
            namespace: Some(namespace.to_owned()),
            name: NAME.to_owned(),
            key: KEY.to_owned(),
        }
    }

    async fn apply(&self, bundle: &Bundle) -> Result<(), KubernetesError> {
        let Self { name, key, .. } = self;
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => self.kubernetes.own_namespace()?,
        };
        let anchors = bundle.x509.iter().map(|anchor| &anchor.certificate);
        let document = bundle.to_classical_document();
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": {
                key: pem::encode_certificates(anchors),
                DOCUMENT_KEY: String::from_utf8_lossy(&document),
            },
        });
        let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
        let applied = self.kubernetes.apply(&path, &config_map).await;
        applied.map(|IgnoredAny| ())
    }
}

#[async_trait]
impl BundlePublisher for ConfigMapPublisher {
    fn name(&self) -> &'static str {
        "config_map"
    }

    async fn publish(&self, bundle: &Bundle) -> Result<(), PublishError> {
        let applied = self.apply(bundle).await;
        applied.map_err(|error| PublishError {
            publisher: format!("the ConfigMap {}", self.name),
            source: Box::new(error),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::extract::{Path, RawQuery};
    use axum::http::StatusCode;
    use axum::routing::patch;
    use mintmark_k8s::testing::FakeKubernetesApi;
    use mintmark_runtime::error_text::describe_with_causes;
    use mintmark_runtime::testing::MemoryHost;
    use serde_json::Value;

    use super::*;
    use mintmark_signer::testing::{START_TIME, TestSigner};
    use mintmark_state::State;

    #[tokio::test(start_paused = true)]
    async fn both_forms_of_the_bundle_are_in_the_config_map() {
        let server = TestSigner::issuing(false).await;
        let bundle = server.consensus.read(State::trust_bundle).unwrap();
        let written = Arc::new(Mutex::new(Value::Null));
        let writing = Arc::clone(&written);
        let write = async move |Path((namespace, name)), RawQuery(query), body: String| {
            let (namespace, name): (String, String) = (namespace, name);
            if namespace != "mintmark" {
                let refusal = json!({"message": "configmaps is forbidden"});
                return (StatusCode::FORBIDDEN, axum::Json(refusal));
            }
            assert_eq!(name, "bundle");
            assert_eq!(query.unwrap(), "fieldManager=mintmark&force=true");
            let object: Value = serde_json::from_str(&body).unwrap();
            *writing.lock().unwrap() = object.clone();
            (StatusCode::OK, axum::Json(object))
        };
        let path = "/api/v1/namespaces/{namespace}/configmaps/{name}";
        let router = Router::new().route(path, patch(write));
        let machine = MemoryHost::new(START_TIME, 1);
        let api =
            FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", "/etc/k8s", router).await;
        let publisher = |namespace: &str| {
            let raw = RawConfigMap {
                namespace: Some(namespace.to_owned()),
                name: Some("bundle".to_owned()),
                kubeconfig: Some(api.config("token: abc")),
                ..RawConfigMap::default()
            };
            let target = raw.check(&mut |key, problem| assert_eq!(problem, "", "{key}"));
            ConfigMapPublisher::new(machine.host(), target)
        };

        publisher("mintmark").publish(&bundle).await.unwrap();
        let data = written.lock().unwrap()["data"].clone();
        let certificates = pem::parse_certificates(data[KEY].as_str().unwrap().as_bytes()).unwrap();
        let anchors = bundle
            .x509
            .iter()
            .map(|anchor| anchor.certificate.as_slice());
        assert!(certificates.iter().map(AsRef::as_ref).eq(anchors));
        let document = data[DOCUMENT_KEY].as_str().unwrap();
        assert_eq!(document.as_bytes(), bundle.to_document());

        let refused = publisher("other").publish(&bundle).await.unwrap_err();
        let said = describe_with_causes(&refused);
        assert!(
            said.starts_with("cannot write the ConfigMap bundle: "),
            "{said}"
        );
        assert!(said.ends_with("configmaps is forbidden"), "{said}");
    }

    #[test]
    fn names_that_kubernetes_would_not_take_are_refused() {
        let faults = |raw: &RawConfigMap| {
            let mut keys = Vec::new();
            raw.check(&mut |key, _| keys.push(key));
            keys
        };
        assert!(faults(&RawConfigMap::default()).is_empty());
        let raw = RawConfigMap {
            namespace: Some("../x".to_owned()),
            name: Some(String::new()),
            key: Some("a/b".to_owned()),
            kubeconfig: None,
        };
        let expected = [
            "bundle.config_map.namespace",
            "bundle.config_map.name",
            "bundle.config_map.key",
        ];
        assert_eq!(faults(&raw), expected);
        let raw = RawConfigMap {
            key: Some(DOCUMENT_KEY.to_owned()),
            kubeconfig: Some("/etc/k8s/config".into()),
            ..RawConfigMap::default()
        };
        let expected = ["bundle.config_map.key", "bundle.config_map.namespace"];
        assert_eq!(faults(&raw), expected);
    }
}
