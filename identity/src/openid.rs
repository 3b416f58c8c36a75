//! What services outside read of a trust domain, to verify its JWT-SVIDs like the tokens of any OpenID provider.
//!
//! Responsible for: the discovery document, the key set, and which issuers all such services accept.
//! Always holds: a key says what it is, what it is for, and nothing else, because some services refuse whatever they do not
//! expect; a key that is being withdrawn is not listed.
//! Not here: the SPIFFE bundle, which workloads read (`bundle`), and serving the documents (`ca-server`).

use serde::Serialize;

use crate::bundle::{Bundle, JwtAuthority};
use crate::entry::is_dns_name;
use crate::jose::JwsAlgorithm;
use crate::jose::jwk::JwkMembers;

/// Where a provider describes itself, below its issuer (OpenID Connect Discovery section 4).
pub const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// Where we have the keys, below the issuer.
pub const KEYS_PATH: &str = "/keys";

/// An issuer that some services refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssuerError {
    /// It is no address that is encrypted.
    #[error("does not begin with https://")]
    NotHttps,
    /// The part behind `https://` is not a host.
    #[error("has no DNS name of a host in lower-case letters behind https://")]
    InvalidHost,
    /// It names a port.
    #[error("names a port; AWS accepts none")]
    HasPort,
    /// It has more than a path.
    #[error("contains a space, a user name, a query or a fragment")]
    ForbiddenUrlComponent,
    /// There is a slash at the end.
    #[error("ends with a slash, which some services drop and others do not")]
    TrailingSlash,
}

/// Checks an issuer by the strictest rules of the services that trust one.
///
/// # Errors
/// The first rule that it breaks.
pub fn check_issuer(issuer: &str) -> Result<(), IssuerError> {
    let rest = issuer
        .strip_prefix("https://")
        .ok_or(IssuerError::NotHttps)?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, "."));
    let is_extra = |c: char| matches!(c, '?' | '#' | '@') || c.is_whitespace() || c.is_control();
    if rest.contains(is_extra) {
        return Err(IssuerError::ForbiddenUrlComponent);
    }
    if host.contains(':') {
        return Err(IssuerError::HasPort);
    }
    if !is_dns_name(host)
        || host.starts_with('*')
        || host.contains(|c: char| c.is_ascii_uppercase())
    {
        return Err(IssuerError::InvalidHost);
    }
    if path.is_empty() || path.ends_with('/') {
        return Err(IssuerError::TrailingSlash);
    }
    Ok(())
}

/// The keys by which services verify tokens: a plain JWK Set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OpenIdKeySet {
    keys: Vec<OpenIdKey>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct OpenIdKey {
    kid: String,
    #[serde(rename = "use")]
    purpose: &'static str,
    alg: &'static str,
    #[serde(flatten)]
    members: JwkMembers,
}

impl OpenIdKey {
    fn new(authority: &JwtAuthority) -> Option<Self> {
        Some(Self {
            kid: authority.kid().to_owned(),
            purpose: "sig",
            alg: JwsAlgorithm::for_key(authority.public_key())?.name(),
            members: authority.public_key().members(),
        })
    }
}

impl From<&Bundle> for OpenIdKeySet {
    /// The keys of this bundle that sign tokens, did so lately, or will.
    fn from(bundle: &Bundle) -> Self {
        let trusted = bundle.jwt.iter().filter(|authority| !authority.tainted);
        Self {
            keys: trusted.filter_map(OpenIdKey::new).collect(),
        }
    }
}

impl OpenIdKeySet {
    /// Whether no token can be verified with it.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// What the keys are called in tokens.
    pub fn key_ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| key.kid.as_str())
    }

    /// The algorithms in which the keys sign, each once.
    #[must_use]
    pub fn algorithms(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.keys.iter().map(|key| key.alg).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// What a provider says of itself, as far as verifiers of tokens need it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    /// Nobody signs in here. Some readers insist on the member, which the specification demands.
    authorization_endpoint: &'static str,
    response_types_supported: [&'static str; 1],
    subject_types_supported: [&'static str; 1],
    id_token_signing_alg_values_supported: Vec<&'static str>,
}

impl DiscoveryDocument {
    /// The document of this issuer. Its keys are below it.
    #[must_use]
    pub fn new(issuer: &str, keys: &OpenIdKeySet) -> Self {
        Self {
            issuer: issuer.to_owned(),
            jwks_uri: format!("{}{KEYS_PATH}", issuer.trim_end_matches('/')),
            authorization_endpoint: "",
            response_types_supported: ["id_token"],
            subject_types_supported: ["public"],
            id_token_signing_alg_values_supported: keys.algorithms(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use serde_json::{Value, json};

    use super::*;
    use crate::key_manager::{KeyAlgorithm, SigningKey};

    fn authority(kid: &str, algorithm: KeyAlgorithm) -> JwtAuthority {
        let key = SigningKey::generate(algorithm).unwrap();
        JwtAuthority::parse(kid, key.spki_der()).unwrap()
    }

    /// What the strictest services check: AWS refuses other uses and `key_ops`, Google every member that it does not know.
    fn is_strict(key: &Value) -> bool {
        let names: Vec<_> = key
            .as_object()
            .unwrap()
            .keys()
            .map(String::as_str)
            .collect();
        let expected: &[&str] = match key["kty"].as_str() {
            Some("RSA") => &["alg", "e", "kid", "kty", "n", "use"],
            Some("EC") => &["alg", "crv", "kid", "kty", "use", "x", "y"],
            _ => return false,
        };
        names == expected && key["use"] == "sig"
    }

    #[test]
    fn services_get_keys_with_the_members_that_all_of_them_accept() {
        let mut bundle = Bundle::empty("example.org".parse().unwrap());
        let (es, rs) = (KeyAlgorithm::EcP256, KeyAlgorithm::Rsa2048);
        let mut leaked = authority("leaked", es);
        leaked.tainted = true;
        bundle.jwt = vec![authority("one", es), leaked, authority("two", rs)];
        let keys = OpenIdKeySet::from(&bundle);
        let document = serde_json::to_value(&keys).unwrap();
        let listed = document["keys"].as_array().unwrap();
        assert!(listed.iter().all(is_strict), "{document}");
        assert_eq!(keys.key_ids().collect::<Vec<_>>(), ["one", "two"]);
        let expected = json!({
            "issuer": "https://id.example.org/a", "jwks_uri": "https://id.example.org/a/keys",
            "authorization_endpoint": "",
            "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256", "RS256"],
        });
        let described = DiscoveryDocument::new("https://id.example.org/a", &keys);
        assert_eq!(serde_json::to_value(described).unwrap(), expected);
    }

    #[test]
    fn an_issuer_is_one_that_every_service_takes() {
        for good in ["https://id.example.org", "https://example.org/id/prod"] {
            assert_eq!(check_issuer(good), Ok(()), "{good}");
        }
        for (bad, error) in [
            ("", IssuerError::NotHttps),
            ("http://id.example.org", IssuerError::NotHttps),
            ("https://", IssuerError::InvalidHost),
            ("https:///a", IssuerError::InvalidHost),
            ("https://ID.example.org", IssuerError::InvalidHost),
            ("https://id.example.org:8444", IssuerError::HasPort),
            ("https://id.example.org/", IssuerError::TrailingSlash),
            ("https://id.example.org/a/", IssuerError::TrailingSlash),
            (
                "https://id.example.org?a",
                IssuerError::ForbiddenUrlComponent,
            ),
            (
                "https://me@id.example.org",
                IssuerError::ForbiddenUrlComponent,
            ),
            (
                "https://id.example.org/a b",
                IssuerError::ForbiddenUrlComponent,
            ),
        ] {
            assert_eq!(check_issuer(bad), Err(error), "{bad}");
        }
    }
}
