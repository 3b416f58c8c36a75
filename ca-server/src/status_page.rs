//! The status page at `/` of the HTTP listener (`mintmark_runtime::http`).
//!
//! The page is read-only, and visible only to the audience in `listen.status_page`. It loads no external resources, and
//! its content security policy allows only its own style and script, by hash. The cost of a request does not depend on
//! the number of entries.

pub mod access;
mod document;
mod facts;
pub mod html;
mod recent;
pub mod relative_time;

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Router, http::HeaderMap};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderValue, header};
use mintmark_runtime::http::ConnectionInfo;
use mintmark_runtime::readiness::Readiness;
use sha2::{Digest as _, Sha256};

use self::access::{PageAccess, PageAccessDenied};
use self::facts::PageData;
use self::recent::RecentActivityCache;
use crate::server_context::ServerContext;

const STYLE: &str = include_str!("status_page/style.css");
const SCRIPT: &str = include_str!("status_page/renew.js");

struct StatusPage {
    context: ServerContext,
    readiness: Readiness,
    access: PageAccess,
    recent: RecentActivityCache,
    policy: String,
}

/// Returns the page's router, which is empty if the page is disabled.
pub fn status_page_router(
    context: ServerContext,
    readiness: Readiness,
    access: PageAccess,
) -> Router {
    if access.is_disabled() {
        return Router::new();
    }
    let page = StatusPage {
        context,
        readiness,
        access,
        recent: RecentActivityCache::default(),
        policy: content_security_policy(STYLE, SCRIPT),
    };
    Router::new()
        .route("/", get(show))
        .with_state(Arc::new(page))
}

async fn show(
    State(page): State<Arc<StatusPage>>,
    Extension(caller): Extension<ConnectionInfo>,
    headers: HeaderMap,
) -> Result<Response, PageAccessDenied> {
    page.access.check(&caller.peer, &headers)?;
    let recent = page.recent.get(&page.context).await;
    let facts = PageData::collect(&page.context, page.readiness.pending_conditions(), recent);
    let html = document::render_page(&facts, STYLE, SCRIPT);
    Ok(to_page_response(html, &page.policy))
}

/// Builds an HTML response that cannot be framed, read by other sites or cached.
pub fn to_page_response(html: String, csp_header: &str) -> Response {
    let mut response = axum::response::Html(html).into_response();
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Ok(csp_header) = HeaderValue::from_str(csp_header) {
        headers.insert(header::CONTENT_SECURITY_POLICY, csp_header);
    }
    response
}

/// Builds a policy that allows only the page's own style and script, and same-origin requests.
#[must_use]
pub fn content_security_policy(style: &str, script: &str) -> String {
    let hash = |text: &str| BASE64.encode(Sha256::digest(text));
    format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
        hash(style),
        hash(script)
    )
}
