//! Restricts the console to browsers that opened a login URL from this command.
//!
//! The key in the URL is immediately exchanged for a cookie, so it never appears in links. Browsers send cookies to
//! every port of a host, so the cookie is scoped to an unguessable path. To prevent DNS rebinding, requests are
//! rejected unless their host is a loopback address or `localhost`. Authorization is enforced by the servers.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, header};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::secret::SecretBytes;
use parking_lot::Mutex;

const COOKIE: &str = "mintmark";

/// The secrets of one console session.
pub struct UiAuthenticator {
    secret_path_prefix: String,
    cookie: String,
    key: String,
    /// A single-use key for the browser that this command launches, since other users can see process arguments.
    one_time_key: Mutex<Option<String>>,
}

/// Returns 256 random bits in base64url.
fn draw_secret(entropy: &dyn Entropy) -> String {
    URL_SAFE_NO_PAD.encode(draw_bytes::<32>(entropy))
}

fn is_same(secret: &str, shown: &str) -> bool {
    SecretBytes::new(secret.as_bytes().to_vec()).ct_eq(shown.as_bytes())
}

impl UiAuthenticator {
    pub fn new(entropy: &dyn Entropy) -> Self {
        Self {
            secret_path_prefix: draw_secret(entropy),
            cookie: draw_secret(entropy),
            key: draw_secret(entropy),
            one_time_key: Mutex::new(Some(draw_secret(entropy))),
        }
    }

    /// Returns the console's base path, without a trailing slash.
    pub fn secret_path_prefix(&self) -> String {
        format!("/{}", self.secret_path_prefix)
    }

    /// Returns a login path that is valid for as long as this command runs.
    pub fn login_link(&self) -> String {
        format!("/?key={}", self.key)
    }

    /// Returns a login path that can be used once.
    pub fn one_time_login_link(&self) -> String {
        let key = self.one_time_key.lock().clone();
        format!("/?key={}", key.unwrap_or_default())
    }

    /// Returns the session cookie if the key is valid.
    pub fn exchange_key_for_cookie(&self, presented_key: &str) -> Option<String> {
        let mut one_time_key = self.one_time_key.lock();
        let is_first = one_time_key
            .take_if(|key| is_same(key, presented_key))
            .is_some();
        if !is_first && !is_same(&self.key, presented_key) {
            return None;
        }
        Some(format!(
            "{COOKIE}={}; Path={}/; HttpOnly; SameSite=Lax",
            self.cookie,
            self.secret_path_prefix()
        ))
    }

    pub fn has_valid_cookie(&self, headers: &HeaderMap) -> bool {
        let cookies = headers.get_all(header::COOKIE).iter();
        let mut cookies = cookies
            .filter_map(|line| line.to_str().ok())
            .flat_map(|line| line.split(';'));
        cookies.any(|cookie| {
            let named = cookie.trim().split_once('=');
            named.is_some_and(|(name, value)| name == COOKIE && is_same(&self.cookie, value))
        })
    }
}

/// Returns true if the request's host is a loopback name, which an attacker cannot control.
pub fn has_loopback_host(headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next().and_then(|host| host.to_str().ok());
    let Some(host) = host.filter(|_| hosts.next().is_none()) else {
        return false;
    };
    // Ignore the port, which differs when it is forwarded.
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default();
    let address: Option<IpAddr> = name.parse().ok();
    name.eq_ignore_ascii_case("localhost") || address.is_some_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    fn headers(name: header::HeaderName, values: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(&name, HeaderValue::from_str(value).unwrap());
        }
        headers
    }

    #[test]
    fn login_links_yield_a_cookie_and_the_one_time_link_works_once() {
        let access = UiAuthenticator::new(&SeededEntropy::new(1));
        let key = |link: String| link.strip_prefix("/?key=").unwrap().to_owned();
        let (printed, once) = (key(access.login_link()), key(access.one_time_login_link()));
        assert!(access.exchange_key_for_cookie(&once).is_some());
        assert!(
            access.exchange_key_for_cookie(&once).is_none(),
            "it was used"
        );
        assert!(access.exchange_key_for_cookie("").is_none());
        assert!(access.exchange_key_for_cookie(&printed).is_some());
        let cookie = access.exchange_key_for_cookie(&printed).unwrap();
        let (cookie, rest) = cookie.split_once(';').unwrap();
        let path = format!(
            "Path={}/; HttpOnly; SameSite=Lax",
            access.secret_path_prefix()
        );
        assert_eq!(rest.trim(), path);

        let has_valid_cookie =
            |cookies: &[&str]| access.has_valid_cookie(&headers(header::COOKIE, cookies));
        assert!(has_valid_cookie(&[&format!("theme=dark; {cookie}")]));
        assert!(!has_valid_cookie(&[]));
        assert!(!has_valid_cookie(&["mintmark=", "mintmark"]));
        assert!(!has_valid_cookie(&[
            &cookie.replace("mintmark=", "mintmark=x")
        ]));
        let other = UiAuthenticator::new(&SeededEntropy::new(2));
        assert!(!other.has_valid_cookie(&headers(header::COOKIE, &[cookie])));
    }

    #[test]
    fn only_loopback_host_names_are_accepted() {
        let ours = |hosts: &[&str]| has_loopback_host(&headers(header::HOST, hosts));
        for host in ["127.0.0.1:8500", "127.0.0.1", "localhost:9", "[::1]:80"] {
            assert!(ours(&[host]), "{host}");
        }
        for host in [
            "evil.example",
            "localhost.evil.example",
            "192.0.2.1",
            "",
            "[",
            ":80",
        ] {
            assert!(!ours(&[host]), "{host}");
        }
        assert!(!ours(&[]));
        assert!(!ours(&["localhost", "localhost"]));
    }
}
