//! A minimal fake OpenID Connect provider at which the user is always signed in.
//!
//! It implements the authorization-code flow with PKCE, single-use refresh tokens, and configurable misbehavior.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::indexing_slicing,
    reason = "a test ends where its surroundings cannot be made"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use ::http::{StatusCode, Uri, header};
use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_governance::testing::TokenSigner;
use mintmark_identity::entropy::draw_bytes;
use serde_json::{Value, json};

use crate::drain::{DrainTrigger, drain};
use crate::host::Host;
use crate::http::HttpServer;
use crate::task::Tasks;

/// The ID of the provider's only client.
pub const CLIENT_ID: &str = "mintmark";

/// Quirks of real providers. The default matches most of them.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// Dex and Okta advertise their scopes, reject others, and return groups only for the `groups` scope.
    pub scopes: Option<Vec<String>>,
    /// Dex, Okta and Auth0 require an exact redirect URI, including the port.
    pub redirect: Option<String>,
    /// Google requires a client secret even from native applications.
    pub client_secret: Option<String>,
    /// Entra ID backdates its tokens.
    pub token_age: Duration,
    /// Some providers issue no refresh token.
    pub no_refresh_token: bool,
    /// Some providers return no ID token on refresh.
    pub no_later_id_token: bool,
    /// Some providers respond to a refresh with this status when rate limiting.
    pub renewal_status: Option<u16>,
}

/// The provider's behavior, which a test may change at any time.
#[derive(Debug)]
pub struct ProviderBehaviour {
    /// Provider-specific quirks.
    pub rules: Rules,
    /// Signs the tokens.
    pub signer: TokenSigner,
    /// Claims about the user, which override the defaults.
    pub claims: Value,
    /// Whether every request fails.
    pub is_down: bool,
    /// Delay before each response.
    pub delay: Duration,
    /// Overrides the issuer that the provider advertises.
    pub says_to_be: Option<String>,
    /// Whether refresh tokens are accepted.
    pub agrees: bool,
    /// Whether the `offline_access` scope is allowed.
    pub allows_offline: bool,
    /// Number of requests for the provider's keys.
    pub keys_asked: u32,
}

/// Valid authorization codes and refresh tokens, with their request parameters.
type Good = BTreeMap<String, BTreeMap<String, String>>;

/// A provider that runs until this is dropped.
#[derive(Debug)]
pub struct FakeIdentityProvider {
    /// Its issuer, such as `http://127.0.0.1:9000`.
    pub issuer: String,
    shared: Arc<Shared>,
    _running: (Tasks, DrainTrigger),
}

#[derive(Debug)]
struct Shared {
    host: Host,
    issuer: String,
    provider_behaviour: Mutex<ProviderBehaviour>,
    good: Mutex<Good>,
}

impl FakeIdentityProvider {
    /// Serves on a loopback address of the host's network. Port 0 picks a free port.
    pub async fn start(host: &Host, at: &str) -> Self {
        let listener = host.network.listen(&at.parse().unwrap()).await.unwrap();
        let issuer = format!("http://{}", listener.local_address());
        let manner = ProviderBehaviour {
            rules: Rules::default(),
            signer: TokenSigner::new("first"),
            claims: json!({ "sub": "248289761001", "name": "Ada Lovelace", "groups": ["ops"] }),
            is_down: false,
            delay: Duration::ZERO,
            says_to_be: None,
            agrees: true,
            allows_offline: true,
            keys_asked: 0,
        };
        let shared = Arc::new(Shared {
            host: host.clone(),
            issuer: issuer.clone(),
            provider_behaviour: Mutex::new(manner),
            good: Mutex::default(),
        });
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(describe))
            .route("/keys", get(keys))
            .route("/authorize", get(authorize))
            .route("/token", post(token))
            .with_state(Arc::clone(&shared));
        let (tasks, (trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("identity provider", async move {
            HttpServer::new(router).serve(listener, &owner, watch).await;
        });
        Self {
            issuer,
            shared,
            _running: (tasks, trigger),
        }
    }

    /// Returns the provider's behaviour, so that a test can change it.
    pub fn behaviour(&self) -> MutexGuard<'_, ProviderBehaviour> {
        self.shared.provider_behaviour.lock().unwrap()
    }

    /// Returns an ID token with `changes` applied to the default claims.
    #[must_use]
    pub fn id_token(&self, changes: &Value) -> String {
        self.shared.id_token(changes)
    }
}

impl Shared {
    fn id_token(&self, changes: &Value) -> String {
        let now = self.host.clock.now().unix_secs();
        let manner = self.provider_behaviour.lock().unwrap();
        let made = now.saturating_sub_unsigned(manner.rules.token_age.as_secs());
        let mut claims =
            json!({ "iss": self.issuer, "aud": CLIENT_ID, "iat": made, "exp": now + 300 });
        for more in [&manner.claims, changes] {
            for (name, value) in more.as_object().unwrap() {
                claims[name] = value.clone();
            }
        }
        manner.signer.sign(&claims)
    }

    /// Waits for the configured delay. Returns an error response if the provider is down.
    async fn begin(&self) -> Option<Response> {
        let (delay, is_down) = {
            let manner = self.provider_behaviour.lock().unwrap();
            (manner.delay, manner.is_down)
        };
        tokio::time::sleep(delay).await;
        is_down.then(|| StatusCode::SERVICE_UNAVAILABLE.into_response())
    }

    /// Creates a single-use code or token.
    fn make(&self, fields: BTreeMap<String, String>) -> String {
        let drawn = URL_SAFE_NO_PAD.encode(draw_bytes::<16>(&*self.host.entropy));
        self.good.lock().unwrap().insert(drawn.clone(), fields);
        drawn
    }

    fn rules(&self) -> Rules {
        self.provider_behaviour.lock().unwrap().rules.clone()
    }

    fn tokens(&self, fields: BTreeMap<String, String>, nonce: Option<&String>) -> Response {
        let rules = self.rules();
        let mut changes = nonce.map_or_else(|| json!({}), |nonce| json!({ "nonce": nonce }));
        if rules.scopes.is_some() && !fields["scope"].contains("groups") {
            changes["groups"] = Value::Null;
        }
        let mut tokens = json!({ "token_type": "Bearer" });
        if nonce.is_some() || !rules.no_later_id_token {
            tokens["id_token"] = self.id_token(&changes).into();
        }
        if !rules.no_refresh_token {
            tokens["refresh_token"] = self.make(fields).into();
        }
        axum::Json(tokens).into_response()
    }
}

async fn describe(State(shared): State<Arc<Shared>>) -> Response {
    if let Some(error) = shared.begin().await {
        return error;
    }
    let issuer = &shared.issuer;
    let says = shared.provider_behaviour.lock().unwrap().says_to_be.clone();
    let document = json!({
        "issuer": says.unwrap_or_else(|| issuer.clone()),
        "authorization_endpoint": format!("{issuer}/authorize"),
        "token_endpoint": format!("{issuer}/token"),
        "jwks_uri": format!("{issuer}/keys"),
        "scopes_supported": shared.rules().scopes,
    });
    axum::Json(document).into_response()
}

async fn keys(State(shared): State<Arc<Shared>>) -> Response {
    if let Some(error) = shared.begin().await {
        return error;
    }
    let mut manner = shared.provider_behaviour.lock().unwrap();
    manner.keys_asked += 1;
    manner.signer.key_set().into_response()
}

fn fields(form: &[u8]) -> BTreeMap<String, String> {
    form_urlencoded::parse(form).into_owned().collect()
}

async fn authorize(State(shared): State<Arc<Shared>>, uri: Uri) -> Response {
    if let Some(error) = shared.begin().await {
        return error;
    }
    let asked = fields(uri.query().unwrap_or_default().as_bytes());
    let (back, state) = (asked["redirect_uri"].clone(), asked["state"].clone());
    let rules = shared.rules();
    if rules.redirect.is_some_and(|only| only != back) {
        return (StatusCode::BAD_REQUEST, "Unregistered redirect_uri").into_response();
    }
    let mut scopes = asked["scope"].split(' ');
    let stays = scopes.clone().any(|scope| scope == "offline_access");
    let is_known = |scope: &str| match &rules.scopes {
        Some(known) => known.iter().any(|one| one == scope),
        None => true,
    };
    let is_allowed = !stays || shared.provider_behaviour.lock().unwrap().allows_offline;
    let answer = match !is_allowed || !scopes.all(is_known) {
        true => "error=invalid_scope".to_owned(),
        false => format!("code={}", shared.make(asked)),
    };
    let location = format!("{back}?{answer}&state={state}");
    (StatusCode::FOUND, [(header::LOCATION, location)]).into_response()
}

async fn token(State(shared): State<Arc<Shared>>, body: bytes::Bytes) -> Response {
    if let Some(error) = shared.begin().await {
        return error;
    }
    let refused = || {
        let error = json!({ "error": "invalid_grant", "error_description": "it is over" });
        (StatusCode::BAD_REQUEST, axum::Json(error)).into_response()
    };
    let asked = fields(&body);
    let rules = shared.rules();
    if rules.client_secret.is_some() && rules.client_secret.as_ref() != asked.get("client_secret") {
        let error = json!({ "error": "invalid_client" });
        return (StatusCode::UNAUTHORIZED, axum::Json(error)).into_response();
    }
    let is_renewal = asked["grant_type"] == "refresh_token";
    if let Some(status) = rules.renewal_status.filter(|_| is_renewal) {
        let error = json!({ "error": "too_many_requests" });
        return (StatusCode::from_u16(status).unwrap(), axum::Json(error)).into_response();
    }
    let name = if is_renewal { "refresh_token" } else { "code" };
    let known = shared.good.lock().unwrap().remove(&asked[name]);
    let Some(known) = known else {
        return refused();
    };
    if is_renewal {
        if !shared.provider_behaviour.lock().unwrap().agrees {
            return refused();
        }
        return shared.tokens(known, None);
    }
    let hash = <sha2::Sha256 as sha2::Digest>::digest(&asked["code_verifier"]);
    let is_same = known["code_challenge"] == URL_SAFE_NO_PAD.encode(hash);
    if !is_same || known["redirect_uri"] != asked["redirect_uri"] {
        return refused();
    }
    let nonce = known.get("nonce").cloned();
    shared.tokens(known, nonce.as_ref())
}
