//! The console's HTTP routes.
//!
//! Every request except the login needs the session cookie, and only GET and HEAD are allowed. Pages load only their
//! own stylesheet and script, and cannot be framed or cached.

use std::sync::Arc;

use axum::Router;
use axum::extract::{self, Path, Request, State};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::{BASE_STYLE, SECURITY_HEADERS};

use super::access::{UiAuthenticator, has_loopback_host};
use super::document::{Page, render_access_denied};
use super::leaf::leaf_proof;
use super::operator::{Operator, OperatorConnection};
use super::page_content::Query;
use super::page_link::PageLink;
use super::view::View;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// State shared by all requests.
struct UiState {
    access: UiAuthenticator,
    connection: OperatorConnection,
    /// Where the login URL leads.
    first_page: PageLink,
}

type SharedPageState = State<Arc<UiState>>;

pub fn console_router(
    access: UiAuthenticator,
    connection: OperatorConnection,
    first_page: PageLink,
) -> Router {
    let state = Arc::new(UiState {
        access,
        connection,
        first_page,
    });
    let secret_path_prefix = state.access.secret_path_prefix();
    let at = |page: &str| format!("{secret_path_prefix}/{page}");
    let style = [(header::CONTENT_TYPE, "text/css; charset=utf-8")];
    let script = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    Router::new()
        .route(&at(""), get(show_home))
        .route(&at("{page}"), get(show_page))
        .route(&at("proof"), get(save_proof))
        .route(
            &at("page.css"),
            get(move || async move { (style, [BASE_STYLE, STYLE].concat()) }),
        )
        .route(&at("page.js"), get(move || async move { (script, SCRIPT) }))
        .fallback(|| async { missing_page() })
        .layer(middleware::from_fn_with_state(
            Arc::clone(&state),
            authenticate,
        ))
        .with_state(state)
}

/// Middleware that requires the session cookie, or exchanges a login key for it.
async fn authenticate(State(page): SharedPageState, request: Request, next: Next) -> Response {
    let headers = request.headers();
    let response = if !has_loopback_host(headers) {
        let text = "Open the console with the URL that `mintmark ui` printed.\n";
        (StatusCode::MISDIRECTED_REQUEST, text).into_response()
    } else if page.access.has_valid_cookie(headers) {
        next.run(request).await
    } else {
        exchange_key_for_cookie(&page, &request)
    };
    let policy = [(header::CONTENT_SECURITY_POLICY, CSP)];
    (SECURITY_HEADERS, policy, response).into_response()
}

fn exchange_key_for_cookie(state: &UiState, request: &Request) -> Response {
    let (access, uri) = (&state.access, request.uri());
    let key = uri.query().filter(|_| uri.path() == "/");
    let key = key.and_then(|query| query.strip_prefix("key="));
    let is_get = request.method() == http::Method::GET;
    let cookie = key
        .filter(|_| is_get)
        .and_then(|key| access.exchange_key_for_cookie(key));
    match cookie {
        Some(cookie) => {
            let place = format!("{}/{}", access.secret_path_prefix(), state.first_page);
            let headers = [(header::LOCATION, place), (header::SET_COOKIE, cookie)];
            (StatusCode::SEE_OTHER, headers).into_response()
        }
        None => (StatusCode::FORBIDDEN, Html(render_access_denied())).into_response(),
    }
}

fn missing_page() -> Response {
    (StatusCode::NOT_FOUND, "Page not found.\n").into_response()
}

async fn show_home(
    State(page): SharedPageState,
    extract::Query(query): extract::Query<Query>,
) -> Response {
    respond(&page.connection, View::Overview, "", &query).await
}

async fn show_page(
    State(page): SharedPageState,
    Path(name): Path<String>,
    extract::Query(query): extract::Query<Query>,
) -> Response {
    match View::find(&name, &query) {
        Some(view) => respond(&page.connection, view, &name, &query).await,
        None => missing_page(),
    }
}

async fn save_proof(
    State(page): SharedPageState,
    extract::Query(query): extract::Query<Query>,
) -> Response {
    let proof = async {
        let number = query.event_index()?;
        let channel = page.connection.open().await?;
        let proof = leaf_proof(&page.connection, &channel, number).await?;
        Ok::<_, Failure>((number, proof))
    };
    match proof.await {
        Ok((number, proof)) => {
            let name = format!("attachment; filename=\"leaf-{number}.tlog-proof\"");
            let headers = [
                (header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()),
                (header::CONTENT_DISPOSITION, name),
            ];
            (headers, proof).into_response()
        }
        Err(failure) => (status_of(&failure), failure.to_string()).into_response(),
    }
}

/// Queries the cluster and renders the result or the error.
async fn respond(
    connection: &OperatorConnection,
    view: View,
    path: &str,
    query: &Query,
) -> Response {
    let both = Box::pin(async {
        let channel = connection.open().await?;
        let operator = Operator::look_up(connection, &channel).await?;
        let answer = Box::pin(view.answer(connection, &channel, query, &operator)).await;
        Ok::<_, Failure>((operator, answer))
    });
    let (operator, answer) = match both.await {
        Ok(both) => both,
        Err(failure) => (Operator::default(), Err(failure)),
    };
    let status = match &answer {
        Ok(_) => StatusCode::OK,
        Err(failure) => status_of(failure),
    };
    if status.is_server_error() {
        connection.reset_channel().await;
    }
    let link = PageLink::new(path, query).to_string();
    let page = Page {
        share_command: (!path.is_empty()).then(|| connection.command(&["ui", &link])),
        view,
        query,
        operator: &operator,
        answer: &answer,
        now: connection.now(),
    };
    (status, Html(page.render())).into_response()
}

fn status_of(failure: &Failure) -> StatusCode {
    match failure.exit() {
        Exit::Usage => StatusCode::BAD_REQUEST,
        Exit::Denied => StatusCode::FORBIDDEN,
        Exit::NotFound => StatusCode::NOT_FOUND,
        Exit::Timeout => StatusCode::GATEWAY_TIMEOUT,
        Exit::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Exit::Failure | Exit::Conflict | Exit::Unhealthy => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
