//! The gRPC health and reflection services, which are available on every listener.
//!
//! A listener reports that it is not serving until it is marked as ready. Reflection lists only the services that are
//! actually served on the listener.

use futures_util::FutureExt as _;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::SERVICE_NAME as HEALTH;
use tonic_health::server::HealthReporter;
use tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME as REFLECTION_V1;
use tonic_reflection::pb::v1alpha::server_reflection_server::SERVICE_NAME as REFLECTION_V1ALPHA;

/// Maximum size of an unauthenticated health or reflection request. These requests contain only a service, file or
/// symbol name. Reflection echoes the request in its response.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

/// Reflection could not be set up because a descriptor set is corrupt.
#[derive(Debug, thiserror::Error)]
#[error("cannot parse the service descriptors")]
pub struct ReflectionError(#[from] tonic_reflection::server::Error);

/// Controls the status that the health service reports.
#[derive(Clone, Debug)]
pub struct ServiceHealth {
    reporter: HealthReporter,
    services: &'static [&'static str],
}

impl ServiceHealth {
    /// Sets the status of each service and of the listener as a whole.
    pub async fn set_serving(&self, is_ready: bool) {
        let status = if is_ready {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        // The empty name refers to the whole listener.
        for name in self.services.iter().chain(&[""]) {
            self.reporter.set_service_status(name, status).await;
        }
    }
}

/// Adds the health service, with all services initially not serving.
#[must_use]
pub fn with_health(routes: Routes, services: &'static [&'static str]) -> (Routes, ServiceHealth) {
    let (reporter, server) = tonic_health::server::health_reporter();
    let health = ServiceHealth { reporter, services };
    // tonic's reporter is initially set to serving. The reporter is not shared yet, so this call completes immediately.
    health.set_serving(false).now_or_never();
    let server = server.max_decoding_message_size(REQUEST_BYTES_MAX);
    (routes.add_service(server), health)
}

/// Adds both the v1 and v1alpha reflection services. The descriptor sets may describe more services than are listed.
///
/// # Errors
/// [`ReflectionError`] if a descriptor set is corrupt.
pub fn with_reflection(
    routes: Routes,
    descriptor_sets: &[&'static [u8]],
    services: &[&'static str],
) -> Result<Routes, ReflectionError> {
    let builder = |own| {
        let builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        let builder = descriptor_sets.iter().fold(builder, |builder, set| {
            builder.register_encoded_file_descriptor_set(set)
        });
        let named = [HEALTH, own].into_iter().chain(services.iter().copied());
        named.fold(builder, |builder, name| builder.with_service_name(name))
    };
    let v1 = builder(REFLECTION_V1).build_v1()?;
    let v1alpha = builder(REFLECTION_V1ALPHA).build_v1alpha()?;
    Ok(routes
        .add_service(v1.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX)))
}
