//! Packs and unpacks `google.protobuf.Any` messages.
//!
//! Type URLs are defined only for the messages that are sent this way.

use prost::{Message, Name};
use prost_types::Any;

#[cfg(feature = "all-protocols")]
use crate::envoy::extensions::transport_sockets::tls::v3::{Secret, SpiffeCertValidatorConfig};
#[cfg(feature = "all-protocols")]
use crate::google::rpc::{ErrorInfo, RetryInfo, Status};
use crate::spiffe::broker::{KubernetesObjectReference, WorkloadPidReference};
#[cfg(feature = "all-protocols")]
use crate::spire::types::PermissionDeniedDetails;

/// Packs a message into an `Any`.
#[must_use]
pub fn to_any<M: Message + Name>(message: &M) -> Any {
    Any {
        type_url: M::type_url(),
        value: message.encode_to_vec(),
    }
}

/// Returns the `ErrorInfo` that carries the error code, from the details of a gRPC status.
#[cfg(feature = "all-protocols")]
#[must_use]
pub fn error_info(status_details: &[u8]) -> Option<ErrorInfo> {
    let details = Status::decode(status_details).ok()?.details;
    details
        .iter()
        .filter_map(|any| any.to_msg::<ErrorInfo>().ok())
        .find(|info| info.domain == crate::header::ERROR_DOMAIN)
}

macro_rules! type_names {
    ($($message:ty = $package:literal $name:literal;)*) => {$(
        impl Name for $message {
            const PACKAGE: &'static str = $package;
            const NAME: &'static str = $name;

            fn type_url() -> String {
                concat!("type.googleapis.com/", $package, ".", $name).to_owned()
            }
        }
    )*};
}

type_names! {
    WorkloadPidReference = "spiffe.broker" "WorkloadPIDReference";
    KubernetesObjectReference = "spiffe.broker" "KubernetesObjectReference";
}

#[cfg(feature = "all-protocols")]
type_names! {
    Secret = "envoy.extensions.transport_sockets.tls.v3" "Secret";
    SpiffeCertValidatorConfig = "envoy.extensions.transport_sockets.tls.v3" "SPIFFECertValidatorConfig";
    ErrorInfo = "google.rpc" "ErrorInfo";
    RetryInfo = "google.rpc" "RetryInfo";
    PermissionDeniedDetails = "spire.api.types" "PermissionDeniedDetails";
}
