//! The status page at `/` of the HTTP listener (`mintmark_runtime::http`).
//!
//! The page is read-only, and is visible only to the clients allowed by `listen.status_page`. It loads no external
//! resources, and its content security policy allows only its own stylesheet and script, by hash. The cost of a request
//! is independent of the number of entries.

pub mod access;
mod document;
mod facts;
mod recent;
mod sources;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, State};
use axum::response::Response;
use axum::routing::get;
use http::HeaderMap;
use maud::html;
use mintmark_runtime::http::ConnectionInfo;

use self::access::{PageAccess, PageAccessDenied};
use self::facts::PageData;
use self::recent::RecentActivityCache;
pub use self::sources::StatusSources;
use crate::page::PageLayout;

const STYLE: &str = include_str!("status_page/style.css");
const SCRIPT: &str = include_str!("status_page/renew.js");

struct StatusPage {
    sources: StatusSources,
    access: PageAccess,
    recent: RecentActivityCache,
    layout: PageLayout,
}

/// Returns the page's router, which is empty if the page is disabled.
pub fn status_page_router(sources: StatusSources, access: PageAccess) -> Router {
    if access.is_disabled() {
        return Router::new();
    }
    let page = StatusPage {
        sources,
        access,
        recent: RecentActivityCache::default(),
        layout: PageLayout::new(STYLE, SCRIPT),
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
    let recent = page.recent.get(&page.sources).await;
    let facts = PageData::collect(&page.sources, recent);
    let refresh = html! { noscript { meta http-equiv="refresh" content="5"; } };
    let body = document::render_body(&facts);
    Ok(page
        .layout
        .respond(&facts.status.trust_domain, refresh, body))
}
