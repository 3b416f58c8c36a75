//! Serves the OpenID discovery document and JWKS (`mintmark_governance::openid`), which external services use to verify
//! JWT-SVIDs.
//!
//! Both documents are served from memory on a dedicated, unauthenticated listener. `mintmark_queries::key_set_cache`
//! decides how long clients may cache them, and how long a server keeps serving them after losing quorum.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State as Shared;
use axum::response::{IntoResponse, Response};
use ca_server_api::Components;
use http::{HeaderName, Method, StatusCode, Uri, header};
use mintmark_consensus::Consensus;
use mintmark_federation::web_certificate::{WebCertificateOptions, spawn_web_certificate};
use mintmark_governance::openid::{DISCOVERY_PATH, DiscoveryDocument, KEYS_PATH, OpenIdKeySet};
use mintmark_identity::clock::Clock;
use mintmark_identity::tls::{TlsConfigError, public_server_config};
use mintmark_queries::key_set_cache::key_set_max_age;
use mintmark_runtime::drain::DrainWatch;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::http::address::BaseUrl;
use mintmark_runtime::job_failures::ServerJob;
use mintmark_runtime::network::Listener;
use mintmark_state::State;
use serde::Serialize;

use crate::config::openid::OpenIdListener;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Serves the documents until the server starts draining.
///
/// # Errors
/// Fails if the TLS configuration cannot be built, which does not happen in practice.
pub fn spawn_openid_listener(
    components: &Components,
    listener: Box<dyn Listener>,
    settings: Option<&OpenIdListener>,
    drain: &DrainWatch,
) -> Result<(), TlsConfigError> {
    let Components {
        host,
        consensus,
        job_failures,
        serving: tasks,
        ..
    } = components;
    let mut server = HttpServer::new(openid_router(consensus.clone(), Arc::clone(&host.clock)));
    server.limits.work_queue = Some(components.guard.admission.queue().clone());
    if let Some(files) = settings.and_then(|settings| settings.certificate.as_ref()) {
        let options = WebCertificateOptions {
            files: files.clone(),
            public_hostname: None,
            job: ServerJob::OpenIdListener,
        };
        let certificate = Arc::new(spawn_web_certificate(host, job_failures, tasks, options));
        let tls = public_server_config(Arc::clone(&host.clock), certificate)?;
        let tls = Arc::new(tls);
        server.tls = Some(Arc::new(move || Arc::clone(&tls)));
    }
    let (serving, drain) = (tasks.clone(), drain.clone());
    let served = async move { server.serve(listener, &serving, drain).await };
    tasks.spawn("openid listener", served);
    Ok(())
}

/// Returns a router that serves only the two documents.
pub fn openid_router(consensus: Consensus, clock: Arc<dyn Clock>) -> Router {
    Router::new().fallback(show).with_state((consensus, clock))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OpenIdResource {
    Discovery,
    Keys,
}

/// Resolves a request path. The issuer URL may include a path, which a reverse proxy may or may not strip.
fn parse(path: &str, issuer: &str) -> Option<OpenIdResource> {
    let url = issuer.parse::<BaseUrl>();
    let relative = path.strip_prefix(url.as_ref().map_or("", BaseUrl::path_prefix));
    match relative
        .filter(|rest| rest.starts_with('/'))
        .unwrap_or(path)
    {
        DISCOVERY_PATH => Some(OpenIdResource::Discovery),
        KEYS_PATH => Some(OpenIdResource::Keys),
        _ => None,
    }
}

async fn show(
    Shared((consensus, clock)): Shared<(Consensus, Arc<dyn Clock>)>,
    method: Method,
    uri: Uri,
) -> Response {
    if !matches!(method, Method::GET | Method::HEAD) {
        return failure(StatusCode::METHOD_NOT_ALLOWED, "Only GET.\n");
    }
    let (state_age, now) = (consensus.time_since_quorum(), clock.now());
    let known = consensus.read(|state: &State| {
        let issuer = &state.settings()?.jwt_issuer;
        let issuer = (!issuer.is_empty()).then(|| issuer.clone())?;
        let max_age = state_age.and_then(|age| key_set_max_age(state, age, now));
        Some((issuer, OpenIdKeySet::from(&*state.trust_bundle()?), max_age))
    });
    let found = known.and_then(|(issuer, keys, max_age)| {
        let resource = parse(uri.path(), &issuer)?;
        Some((resource, issuer, keys, max_age))
    });
    let Some((resource, issuer, keys, max_age)) = found else {
        return failure(StatusCode::NOT_FOUND, "Not found.\n");
    };
    let Some(max_age) = max_age.filter(|_| !keys.is_empty()) else {
        let text = "Temporarily unavailable. Try again in a moment.\n";
        return failure(StatusCode::SERVICE_UNAVAILABLE, text);
    };
    match resource {
        OpenIdResource::Discovery => document(&DiscoveryDocument::new(&issuer, &keys), max_age),
        OpenIdResource::Keys => document(&keys, max_age),
    }
}

fn document(content: &impl Serialize, max_age: Duration) -> Response {
    let caching = format!("public, max-age={}", max_age.as_secs());
    match serde_json::to_string(content) {
        Ok(text) => response(StatusCode::OK, JSON, &caching, text),
        Err(_) => failure(StatusCode::INTERNAL_SERVER_ERROR, ""),
    }
}

fn failure(status: StatusCode, text: &str) -> Response {
    response(status, TEXT, "no-store", text.to_owned())
}

fn response(status: StatusCode, kind: &str, caching: &str, body: String) -> Response {
    let headers: [(HeaderName, &str); 4] = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, caching),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Allow browser applications to verify tokens too.
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
    ];
    (status, headers, body).into_response()
}

#[cfg(test)]
mod tests;
