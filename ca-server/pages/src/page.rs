//! Serves a page with an inline stylesheet and script, both allowed by hash in the page's content security policy.

use axum::response::{Html, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::header::CONTENT_SECURITY_POLICY;
use maud::{Markup, PreEscaped, html};
use mintmark_html::{BASE_STYLE, Document, SECURITY_HEADERS};
use sha2::{Digest as _, Sha256};

pub struct PageLayout {
    style: String,
    script: &'static str,
    /// Allows only this style and script, and same-origin requests.
    policy: String,
}

impl PageLayout {
    pub fn new(style: &'static str, script: &'static str) -> Self {
        let style = [BASE_STYLE, style].concat();
        let hash = |text: &str| BASE64.encode(Sha256::digest(text));
        let policy = format!(
            "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; base-uri 'none'; \
             form-action 'none'; frame-ancestors 'none'",
            hash(&style),
            hash(script)
        );
        Self {
            style,
            script,
            policy,
        }
    }

    pub fn respond(&self, title: &str, head: Markup, body: Markup) -> Response {
        let document = Document {
            title: &format!("{title} – Mintmark"),
            head: html! { (head) style { (PreEscaped(&self.style)) } },
            body,
            scripts: html! { script { (PreEscaped(self.script)) } },
        };
        let policy = [(CONTENT_SECURITY_POLICY, self.policy.as_str())];
        (SECURITY_HEADERS, policy, Html(document.render())).into_response()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test]
    async fn the_policy_has_the_hashes_of_the_style_and_script_as_served() {
        let layout = PageLayout::new("a > b {}\n", "if (a < b && \"c\") {}\n");
        let (head, body) = layout.respond("", html! {}, html! {}).into_parts();
        let policy = head.headers[CONTENT_SECURITY_POLICY].to_str().unwrap();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let page = std::str::from_utf8(&body).unwrap();
        for element in ["style", "script"] {
            let (_, rest) = page.split_once(&format!("<{element}>")).unwrap();
            let (text, _) = rest.split_once(&format!("</{element}>")).unwrap();
            let hash = BASE64.encode(Sha256::digest(text));
            assert!(
                policy.contains(&format!("{element}-src 'sha256-{hash}';")),
                "{policy}"
            );
        }
    }
}
