//! Records Kubernetes events, which `kubectl describe` shows for an object.

use mintmark_identity::entropy::draw_u64;
use mintmark_k8s::KubernetesClient;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use serde::de::IgnoredAny;
use serde_json::json;

/// Maximum message length. Kubernetes rejects longer messages instead of truncating them.
const MESSAGE_MAX: usize = 1_000;

pub fn truncate_message(message: &str) -> String {
    message.chars().take(MESSAGE_MAX).collect()
}

/// The object that an event refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSubject<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub metadata: &'a ObjectMetadata,
}

/// Records a warning event. `reason` is a single word, such as `NoEntry`. Failures are only logged, since nothing
/// depends on events.
pub async fn record_warning(
    api: &KubernetesClient,
    subject: &EventSubject<'_>,
    reason: &str,
    message: &str,
    host: &Host,
) {
    let ObjectMetadata {
        name,
        namespace,
        uid,
        ..
    } = subject.metadata;
    // Events for cluster-scoped objects go in the default namespace.
    let place = match namespace.as_str() {
        "" => "default",
        namespace => namespace,
    };
    let message = truncate_message(message);
    let time = host.clock.now().floor_to_second().to_string();
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": format!("{name}.{:016x}", draw_u64(&*host.entropy)), "namespace": place},
        "involvedObject": {
            "apiVersion": subject.api_version,
            "kind": subject.kind,
            "name": name,
            "namespace": namespace,
            "uid": uid,
        },
        "type": "Warning",
        "reason": reason,
        "message": message,
        "source": {"component": "mintmark"},
        "reportingComponent": "mintmark",
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    });
    let path = format!("/api/v1/namespaces/{place}/events");
    if let Err(error) = api.create::<IgnoredAny>(&path, &event).await {
        let error = describe_with_causes(&error);
        tracing::warn!(
            kind = subject.kind,
            name,
            namespace,
            reason,
            text = message,
            error,
            "failed to record a Kubernetes event"
        );
    }
}
