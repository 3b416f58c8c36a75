//! Authenticates users with ID tokens from the cluster's identity provider.
//!
//! For the initial SVID, the token must be bound to the SVID's key. For a renewal, the token must be recent and belong
//! to the same user. The provider's subject only appears in selectors as a hash. Token validation is in
//! `mintmark_governance::id_token`, and key discovery is in `provider`.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_governance::id_token::{ExpectedClaims, IdToken, IdTokenError};
use mintmark_governance::operator::{
    FRESH_SIGN_IN_AGE_MAX, OPERATOR_SELECTORS_MAX, SILENT_SIGN_IN_SELECTOR,
};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_proto::mintmark::state::v1 as settings;
use sha2::{Digest as _, Sha256};

use super::provider::OidcProvider;
use super::{SignInError, selector};

/// Maximum age of an ID token that authorizes a renewal. Entra ID backdates its tokens by five minutes.
const RENEWAL_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// Claims that hold a display name, in order of preference.
const DISPLAY_NAME_CLAIMS: [&str; 3] = ["name", "preferred_username", "email"];
/// Display names are truncated to this many bytes.
const NAME_MAX: usize = 200;

/// Verifies a token against the provider's cached keys, and refreshes the keys if none of them verifies the signature.
///
/// # Errors
/// If the token is rejected or the provider is unavailable.
pub async fn verify(
    provider: &OidcProvider,
    settings: &settings::Provider,
    token: &str,
    now: Timestamp,
) -> Result<IdToken, SignInError> {
    let expected = ExpectedClaims {
        issuer: &settings.issuer,
        client_id: &settings.client_id,
    };
    let known = provider.cached_metadata(&settings.issuer).await?;
    match IdToken::verify(token, &known.keys, expected, now) {
        // A reinstalled provider may reuse the old key ID for a new key.
        Err(IdTokenError::UnknownKey { .. } | IdTokenError::InvalidSignature) => {
            let known = provider.refreshed_metadata(&known).await?;
            Ok(IdToken::verify(token, &known.keys, expected, now)?)
        }
        verified => Ok(verified?),
    }
}

/// Checks that the token is recent enough to authorize a renewal.
///
/// # Errors
/// [`SignInError::TokenTooOld`].
pub fn check_token_age(token: &IdToken, now: Timestamp) -> Result<(), SignInError> {
    let at = token.issued_at;
    match at.saturating_add(RENEWAL_AGE_MAX) < now {
        true => Err(SignInError::TokenTooOld { at }),
        false => Ok(()),
    }
}

/// Returns the pseudonymous selector that identifies a user.
#[must_use]
pub fn subject_selector(issuer: &str, subject: &str) -> Option<Selector> {
    let hash = Sha256::new()
        .chain_update(b"mintmark-subject-v1\0")
        .chain_update(issuer)
        .chain_update(b"\0")
        .chain_update(subject);
    selector("oidc", &["sub", &hex::encode(hash.finalize())])
}

/// Derives a token's selectors. If the user is in too many groups, only those in `granted_selectors` are kept.
///
/// # Errors
/// If the provider sent the groups as a distributed claim.
pub fn token_selectors(
    token: &IdToken,
    settings: &settings::Provider,
    granted_selectors: impl FnOnce() -> BTreeSet<Selector>,
) -> Result<Selectors, SignInError> {
    let claim = &settings.groups_claim;
    if token.is_distributed_claim(claim) {
        let claim = claim.clone();
        return Err(SignInError::GroupsNotInToken { claim });
    }
    let mut own = Vec::from_iter(subject_selector(&settings.issuer, &token.subject));
    own.extend(selector("flow", &["browser"]));
    let authenticated_at = token.authenticated_at();
    if authenticated_at.is_some_and(|at| token.issued_at.since(at) > FRESH_SIGN_IN_AGE_MAX) {
        let (kind, value) = SILENT_SIGN_IN_SELECTOR;
        own.extend(selector(kind, &[value]));
    }
    let factors = [
        ("acr", &settings.second_factor_acr),
        ("amr", &settings.second_factor_amr),
    ];
    for (claim, accepted) in factors {
        let seen = token.string_list_claim(claim).into_iter();
        for value in seen.filter(|value| accepted.iter().any(|one| one == value)) {
            own.extend(selector("factor", &["second"]));
            own.extend(selector("factor", &[claim, value]));
        }
    }
    let groups = token.string_list_claim(claim).into_iter();
    let groups = groups.filter(|group| !group.trim().is_empty());
    let groups = groups.filter_map(|group| selector("oidc", &["group", group]));
    let mut groups: BTreeSet<Selector> = groups.collect();
    if groups.len() > OPERATOR_SELECTORS_MAX.saturating_sub(own.len()) {
        let granted_selectors = granted_selectors();
        groups.retain(|group| granted_selectors.contains(group));
    }
    let all = own.into_iter().chain(groups);
    Ok(all.take(OPERATOR_SELECTORS_MAX).collect())
}

/// Returns the user's display name, truncated and without control characters.
#[must_use]
pub fn display_name(token: &IdToken) -> Option<String> {
    let mut names = DISPLAY_NAME_CLAIMS
        .iter()
        .filter_map(|claim| token.string_claim(claim));
    let name = names.find(|name| !name.trim().is_empty())?;
    let text = name.chars().filter(|c| !c.is_control());
    let mut short = String::new();
    for c in text {
        if short.len().saturating_add(c.len_utf8()) > NAME_MAX {
            break;
        }
        short.push(c);
    }
    Some(short)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_governance::id_token::ProviderKeys;
    use mintmark_governance::testing::TokenSigner;
    use serde_json::json;

    use super::*;

    fn settings() -> settings::Provider {
        settings::Provider {
            issuer: "https://login.example.org".to_owned(),
            client_id: "mintmark".to_owned(),
            groups_claim: "groups".to_owned(),
            second_factor_acr: vec!["2".to_owned()],
            second_factor_amr: vec!["hwk".to_owned(), "mfa".to_owned()],
        }
    }

    fn token(more: serde_json::Value) -> IdToken {
        let signer = TokenSigner::new("k");
        let mut claims = json!({
            "iss": "https://login.example.org", "aud": "mintmark", "sub": "ada", "iat": 1_000, "exp": 2_000,
        });
        let (all, more) = (claims.as_object_mut().unwrap(), more.as_object().unwrap());
        all.extend(more.clone());
        let keys = ProviderKeys::parse(&signer.key_set()).unwrap();
        let settings = settings();
        let expected = ExpectedClaims {
            issuer: &settings.issuer,
            client_id: &settings.client_id,
        };
        let now = Timestamp::from_unix_secs(1_000);
        IdToken::verify(&signer.sign(&claims), &keys, expected, now).unwrap()
    }

    fn texts(token: &IdToken) -> Vec<String> {
        let shown = token_selectors(token, &settings(), BTreeSet::new).unwrap();
        shown.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_token_shows_groups_and_factors_and_no_name() {
        let person = token(json!({
            "groups": ["ops", "", "a b"], "amr": ["pwd", "mfa"], "acr": "1", "name": "Ada Lovelace",
        }));
        let shown = texts(&person);
        for expected in [
            "factor:amr:mfa",
            "factor:second",
            "flow:browser",
            "oidc:group:a b",
            "oidc:group:ops",
        ] {
            assert!(
                shown.iter().any(|one| one == expected),
                "{expected}: {shown:?}"
            );
        }
        assert!(!shown.iter().any(|one| one.to_lowercase().contains("ada")));
        assert_eq!(display_name(&person).as_deref(), Some("Ada Lovelace"));
        let plain = texts(&token(json!({ "acr": "1", "amr": ["pwd"] })));
        assert!(
            !plain.iter().any(|one| one.starts_with("factor")),
            "{plain:?}"
        );
    }

    #[test]
    fn groups_may_stand_below_another_claim_or_under_a_name_with_dots() {
        let person = token(json!({
            "realm_access": { "roles": ["ops"] }, "https://example.org/groups": ["sales"],
            "resource_access": { "my.client": { "roles": "one" } },
        }));
        for (groups_claim, group) in [
            ("realm_access.roles", Some("oidc:group:ops")),
            ("https://example.org/groups", Some("oidc:group:sales")),
            ("resource_access.my.client.roles", Some("oidc:group:one")),
            ("realm_access", None),
            ("realm_access.", None),
        ] {
            let settings = settings::Provider {
                groups_claim: groups_claim.to_owned(),
                ..settings()
            };
            let shown = token_selectors(&person, &settings, BTreeSet::new).unwrap();
            let mut shown = shown.iter().map(ToString::to_string);
            let found = shown.find(|one| one.starts_with("oidc:group"));
            assert_eq!(found.as_deref(), group, "{groups_claim}");
        }
    }

    #[test]
    fn of_too_many_groups_those_stay_that_a_grant_names() {
        let groups: Vec<String> = (0..2_000).map(|number| format!("g{number}")).collect();
        let person = token(json!({ "groups": groups }));
        let granted = || BTreeSet::from(["oidc:group:g1999".parse().unwrap()]);
        let shown = token_selectors(&person, &settings(), granted).unwrap();
        let groups = shown.iter().filter(|one| one.to_string().contains("group"));
        assert_eq!(groups.count(), 1);
        let left_out = token(json!({ "_claim_names": { "groups": "x" } }));
        let refused = token_selectors(&left_out, &settings(), BTreeSet::new);
        assert!(matches!(refused, Err(SignInError::GroupsNotInToken { .. })));
    }

    #[test]
    fn a_provider_that_remembered_somebody_asked_nobody() {
        let is_remembered = |claims| texts(&token(claims)).contains(&"flow:remembered".to_owned());
        assert!(!is_remembered(json!({})));
        assert!(!is_remembered(json!({ "auth_time": 400 })));
        assert!(is_remembered(json!({ "auth_time": 399 })));
    }

    #[test]
    fn a_renewal_needs_a_token_of_the_last_minutes() {
        let token = token(json!({}));
        let at = Timestamp::from_unix_secs;
        assert!(check_token_age(&token, at(1_600)).is_ok());
        assert!(matches!(
            check_token_age(&token, at(1_601)),
            Err(SignInError::TokenTooOld { .. })
        ));
    }
}
