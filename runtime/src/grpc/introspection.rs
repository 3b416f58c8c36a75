//! What a gRPC listener says of itself: which services it has, and whether they can be used.
//!
//! Responsible for: health and reflection, which every listener has. Always holds: a listener cannot be used until it is
//! told otherwise; of what the descriptor sets describe, only the services that it has are named. Not here: which those
//! are, and when they are ready.

use futures_util::FutureExt as _;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::SERVICE_NAME as HEALTH;
use tonic_health::server::HealthReporter;
use tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME as REFLECTION_V1;
use tonic_reflection::pb::v1alpha::server_reflection_server::SERVICE_NAME as REFLECTION_V1ALPHA;

/// The largest question of reflection and health, which anybody may ask: the name of a service, a file or
/// a symbol. Reflection repeats it in its answer.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

/// Reflection could not be set up: a descriptor set is damaged.
#[derive(Debug, thiserror::Error)]
#[error("the descriptions of the services cannot be read")]
pub struct ReflectionError(#[from] tonic_reflection::server::Error);

/// Tells whoever asks whether services can be used.
#[derive(Clone, Debug)]
pub struct ServiceHealth {
    reporter: HealthReporter,
    services: &'static [&'static str],
}

impl ServiceHealth {
    /// Says of each service, and of the listener as a whole, whether it can be used.
    pub async fn set_serving(&self, is_ready: bool) {
        let status = if is_ready {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        // The empty name stands for the whole.
        for name in self.services.iter().chain(&[""]) {
            self.reporter.set_service_status(name, status).await;
        }
    }
}

/// Adds the health service. At first it says that these services are not serving.
#[must_use]
pub fn with_health(routes: Routes, services: &'static [&'static str]) -> (Routes, ServiceHealth) {
    let (reporter, server) = tonic_health::server::health_reporter();
    let health = ServiceHealth { reporter, services };
    // It begins as if all were well, and nobody else has it yet, so there is nothing to wait for.
    health.set_serving(false).now_or_never();
    let server = server.max_decoding_message_size(REQUEST_BYTES_MAX);
    (routes.add_service(server), health)
}

/// Adds reflection, in the version that new clients ask for and in the one that old ones do. The descriptor sets may
/// describe more services than are named.
///
/// # Errors
/// [`ReflectionError`].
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
