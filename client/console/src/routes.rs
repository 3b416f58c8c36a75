//! The console's HTTP routes.
//!
//! Every request except the login needs the session cookie, and only GET and HEAD are allowed. Pages load only their
//! own stylesheet and script, and cannot be framed or cached.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::{BASE_STYLE, SECURITY_HEADERS};
use serde::Deserialize;
use tonic::transport::Channel;

use super::access::{UiAuthenticator, has_loopback_host};
use super::changes::{ChangesQuery, list_changes};
use super::document::{
    CHANGES, EXPIRING, EXPLAIN_MISSING_IDENTITY, IDENTITIES, Page, PageDefinition,
    render_access_denied,
};
use super::expiring::{EXPIRING_PAGE_LIMIT, HOME_EXPIRING_LIMIT, show_expiring};
use super::identities::{find_identities, show_identity};
use super::leaf::{leaf_proof, show_leaf};
use super::operator::{Operator, OperatorConnection};
use super::page_content::PageContent;
use super::reasons::explain_subject;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src data:; base-uri 'none'; \
                      form-action 'self'; frame-ancestors 'none'";

/// State shared by all requests.
struct UiState {
    access: UiAuthenticator,
    connection: OperatorConnection,
}

type SharedPageState = State<Arc<UiState>>;

pub fn console_router(access: UiAuthenticator, connection: OperatorConnection) -> Router {
    let state = Arc::new(UiState { access, connection });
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
        exchange_key_for_cookie(&page.access, &request)
    };
    let policy = [(header::CONTENT_SECURITY_POLICY, CSP)];
    (SECURITY_HEADERS, policy, response).into_response()
}

fn exchange_key_for_cookie(access: &UiAuthenticator, request: &Request) -> Response {
    let uri = request.uri();
    let key = uri.query().filter(|_| uri.path() == "/");
    let key = key.and_then(|query| query.strip_prefix("key="));
    let is_get = request.method() == http::Method::GET;
    let cookie = key
        .filter(|_| is_get)
        .and_then(|key| access.exchange_key_for_cookie(key));
    match cookie {
        Some(cookie) => {
            let place = format!("{}/", access.secret_path_prefix());
            let headers = [(header::LOCATION, place), (header::SET_COOKIE, cookie)];
            (StatusCode::SEE_OTHER, headers).into_response()
        }
        None => (StatusCode::FORBIDDEN, Html(render_access_denied())).into_response(),
    }
}

fn missing_page() -> Response {
    (StatusCode::NOT_FOUND, "Page not found.\n").into_response()
}

/// The query parameters of all pages. Missing ones are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PageQuery {
    text: String,
    page: String,
    id: String,
    subject: String,
    about: String,
    issued: String,
    before: String,
    number: String,
}

impl PageQuery {
    fn leaf_number(&self) -> Result<u64, Failure> {
        self.number.parse().map_err(|_| {
            let what = format!("{:?} is not a valid audit event index", self.number);
            let next = "enter a number from the column \"In the log\", such as 12";
            Failure::new("MM-3015", Exit::Usage, what).with_next_step(next)
        })
    }

    /// Parses the `TIME-NUMBER` cursor from the previous page.
    fn last_seen(&self) -> Option<(i64, u64)> {
        let (time, number) = self.before.split_once('-')?;
        Some((time.parse().ok()?, number.parse().ok()?))
    }
}

async fn show_home(State(page): SharedPageState) -> Response {
    respond(&page.connection, &View::Home).await
}

async fn show_page(
    State(page): SharedPageState,
    Path(name): Path<String>,
    Query(query): Query<PageQuery>,
) -> Response {
    match View::find(&name, query) {
        Some(view) => respond(&page.connection, &view).await,
        None => missing_page(),
    }
}

/// The requested page.
enum View {
    Home,
    Expiring,
    Identities { text: String, page: String },
    Identity { id: String },
    Reasons { subject: String },
    Changes(ChangesQuery),
    Leaf(PageQuery),
}

impl View {
    fn find(name: &str, query: PageQuery) -> Option<Self> {
        Some(match name {
            "expiring" => Self::Expiring,
            "identities" => Self::Identities {
                text: query.text,
                page: query.page,
            },
            "identity" => Self::Identity { id: query.id },
            "why" => Self::Reasons {
                subject: query.subject,
            },
            "changes" => Self::Changes(ChangesQuery {
                older_than: query.last_seen(),
                include_issuances: !query.issued.is_empty(),
                about: query.about,
            }),
            "leaf" => Self::Leaf(query),
            _ => return None,
        })
    }

    fn definition(&self) -> Option<PageDefinition> {
        match self {
            Self::Home => None,
            Self::Expiring => Some(EXPIRING),
            Self::Identities { .. } | Self::Identity { .. } => Some(IDENTITIES),
            Self::Reasons { .. } => Some(EXPLAIN_MISSING_IDENTITY),
            Self::Changes(_) | Self::Leaf(_) => Some(CHANGES),
        }
    }

    /// Returns the text for the search field.
    fn text(&self) -> &str {
        match self {
            Self::Home | Self::Expiring | Self::Leaf(_) => "",
            Self::Identities { text, .. } => text,
            Self::Identity { id } => id,
            Self::Reasons { subject } => subject,
            Self::Changes(query) => &query.about,
        }
    }

    async fn answer(
        &self,
        connection: &OperatorConnection,
        channel: &Channel,
    ) -> Result<PageContent, Failure> {
        match self {
            Self::Home => show_expiring(connection, channel, HOME_EXPIRING_LIMIT).await,
            Self::Expiring => show_expiring(connection, channel, EXPIRING_PAGE_LIMIT).await,
            Self::Identities { text, page } => {
                find_identities(connection, channel, text, page).await
            }
            Self::Identity { id } => show_identity(connection, channel, id).await,
            Self::Reasons { subject } => explain_subject(connection, subject).await,
            Self::Changes(query) => list_changes(connection, channel, query).await,
            Self::Leaf(query) => show_leaf(connection, channel, query.leaf_number()?).await,
        }
    }
}

async fn save_proof(State(page): SharedPageState, Query(query): Query<PageQuery>) -> Response {
    let proof = async {
        let number = query.leaf_number()?;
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
async fn respond(connection: &OperatorConnection, view: &View) -> Response {
    let both = Box::pin(async {
        let channel = connection.open().await?;
        let answer = Box::pin(view.answer(connection, &channel));
        let (operator, answer) = tokio::join!(Operator::look_up(&channel), answer);
        Ok::<_, Failure>((operator?, answer))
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
    let page = Page {
        definition: view.definition(),
        text: view.text(),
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
