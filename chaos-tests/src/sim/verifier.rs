//! A service that verifies tokens with the OpenID key set, and caches it for as long as `Cache-Control` allows.
//!
//! It polls all servers in turn and keeps every response, so it stands for all verifiers, whenever they fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Bytes;
use http::Request;
use http::header::CACHE_CONTROL;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;
use mintmark_runtime::http::address::BaseUrl;
use mintmark_runtime::http::web::WebClient;
use mintmark_state::ISSUANCE_CLOCK_SKEW_MAX;

use super::world::SharedWorld;

pub const VERIFIER_MACHINE: &str = "verifier";
pub const OPENID_PORT: u16 = 8080;
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The key sets and tokens since the last emergency.
#[derive(Debug, Default)]
pub struct VerifierState {
    /// The key IDs of each distinct response, and until when it may be cached.
    pub key_sets: BTreeMap<BTreeSet<String>, Timestamp>,
    /// The last expiry among each key's tokens.
    pub tokens: BTreeMap<String, Timestamp>,
    /// `None` during an emergency.
    since: Option<Timestamp>,
}

impl VerifierState {
    pub fn suspend(&mut self) {
        *self = Self::default();
    }

    pub fn resume(&mut self, now: Timestamp) {
        self.since.get_or_insert(now);
    }

    fn covers(&self, time: Timestamp) -> bool {
        self.since.is_some_and(|since| since <= time)
    }

    pub fn record_token(&mut self, token: &str, now: Timestamp) {
        let token = UnverifiedJwtSvid::parse(token).unwrap();
        let issued_at = token.issued_at.unwrap();
        // Agents may still serve tokens from an emergency, which a wrong clock can have postdated.
        if self.covers(issued_at) && issued_at <= now {
            // The leader's clock decides when a token has expired.
            let expiry = token.expires_at.saturating_sub(ISSUANCE_CLOCK_SKEW_MAX);
            let last = self.tokens.entry(token.kid).or_insert(expiry);
            *last = expiry.max(*last);
        }
    }
}

pub async fn run_verifier(world: SharedWorld) -> turmoil::Result {
    let web = WebClient {
        host: world.machine(VERIFIER_MACHINE).start_process(),
        timeout: POLL_PERIOD,
        response_bytes_max: 1 << 20,
    };
    for turn in 0_usize.. {
        tokio::time::sleep(POLL_PERIOD).await;
        let server = world.wait_for(|inner| inner.servers.keys().cycle().nth(turn).cloned());
        let server = server.await;
        let requested_at = world.time.now();
        let Some((key_ids, max_age)) = fetch_key_set(&web, &server).await else {
            continue;
        };
        let verifier = &mut world.lock().verifier;
        if verifier.covers(requested_at) {
            let until = requested_at.saturating_add(max_age);
            let last = verifier.key_sets.entry(key_ids).or_insert(until);
            *last = until.max(*last);
        }
    }
    Ok(())
}

async fn fetch_key_set(web: &WebClient, server: &str) -> Option<(BTreeSet<String>, Duration)> {
    let url: BaseUrl = format!("http://{server}:{OPENID_PORT}").parse().unwrap();
    let request = Request::get("/keys").body(Bytes::new()).unwrap();
    let response = web.request(&url, request).send().await.ok()?;
    let caching = response.headers()[CACHE_CONTROL].to_str().unwrap();
    let seconds = caching.split_once("max-age=")?.1.parse().unwrap();
    let document: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
    let keys = document["keys"].as_array().unwrap().iter();
    let key_ids = keys.map(|key| key["kid"].as_str().unwrap().to_owned());
    Some((key_ids.collect(), Duration::from_secs(seconds)))
}
