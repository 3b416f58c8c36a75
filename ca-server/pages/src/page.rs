//! The response headers and content security policy that all pages share.

use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderValue, header};
use sha2::{Digest as _, Sha256};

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
