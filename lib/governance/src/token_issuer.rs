//! External token issuers, such as CI systems, and the mapping of their claims to selectors.
//!
//! An entry whose parent is a token issuer must identify the token's owner by an immutable claim, rather than by a name
//! that can be transferred. A token that an outsider could have triggered, for example through a pull request, only
//! matches entries that explicitly select that trigger. Tokens are verified by `id_token`, and replays are detected in
//! the replicated state.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_identity::selector::{Selector, Selectors};

use crate::id_token::IdToken;

/// Maximum TTL of an SVID obtained with a token. Renewing the SVID requires a new token.
pub const EXCHANGED_SVID_TTL_MAX: Duration = Duration::from_hours(1);

/// Maximum length of an issuer's name in bytes.
pub const ISSUER_NAME_MAX: usize = 64;
/// Maximum length of a URL or an audience in bytes.
pub const ISSUER_URL_OR_AUDIENCE_BYTES_MAX: usize = 2_048;
/// Maximum size of a key set in bytes.
pub const ISSUER_JWKS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of claims that an issuer can map to selectors.
const CLAIMS_MAX: usize = 32;
/// Maximum number of values read from one claim.
const VALUES_MAX: usize = 64;

/// The default audience of the Kubernetes API. Every pod has a token for it.
const KUBERNETES_API_AUDIENCE: &str = "https://kubernetes.default.svc";

/// The claims of a known platform that become selectors.
#[derive(Debug)]
struct PlatformClaims {
    kind: &'static str,
    /// Claims that identify the token's owner, as pairs of selector name and claim name.
    owners: &'static [(&'static str, &'static str)],
    others: &'static [(&'static str, &'static str)],
    /// A claim name, and the value prefixes that only match if an entry selects them explicitly.
    named: Option<(&'static str, &'static [&'static str])>,
}

/// Lists claims whose selector name equals the claim name.
macro_rules! claims {
    ($($name:literal),* $(,)?) => { &[$(($name, $name)),*] };
}

// Names are not used as owner claims, because they can be transferred. Claims that change with every run (commit, run,
// actor) are not mapped to selectors.
const GITHUB: PlatformClaims = PlatformClaims {
    kind: "github",
    owners: claims!["repository_id", "repository_owner_id"],
    others: claims![
        "environment",
        "event_name",
        "job_workflow_ref",
        "ref",
        "ref_protected",
        "ref_type",
        "repository",
        "repository_owner",
        "repository_visibility",
        "runner_environment",
        "workflow_ref",
    ],
    // Apart from pull requests, these events run on the default branch, so `ref` does not exclude them. An outsider's
    // pull request can trigger checks, statuses and `workflow_run`; `gollum` is a wiki edit.
    named: Some((
        "event_name",
        &[
            "check_run",
            "check_suite",
            "discussion",
            "fork",
            "gollum",
            "issue_comment",
            "issues",
            "pull_request",
            "status",
            "watch",
            "workflow_run",
        ],
    )),
};

const GITLAB: PlatformClaims = PlatformClaims {
    kind: "gitlab",
    owners: claims!["project_id", "namespace_id"],
    others: claims![
        "ci_config_ref_uri",
        "deployment_tier",
        "environment",
        "environment_protected",
        "namespace_path",
        "pipeline_source",
        "project_path",
        "project_visibility",
        "ref",
        "ref_protected",
        "ref_type",
        "runner_environment",
    ],
    named: Some((
        "pipeline_source",
        &["merge_request_event", "external_pull_request_event"],
    )),
};

// The tables above are part of format 5, and must not change.
const GITHUB_ADDED: PlatformClaims = PlatformClaims {
    kind: GITHUB.kind,
    owners: claims!["enterprise_id"],
    others: claims!["enterprise"],
    // Dependabot update jobs, which can execute code from dependencies.
    named: Some(("event_name", &["dynamic"])),
};

const GITLAB_ADDED: PlatformClaims = PlatformClaims {
    kind: GITLAB.kind,
    owners: claims!["job_project_id", "job_namespace_id"],
    others: claims!["job_namespace_path", "job_project_path", "ref_path"],
    // A child pipeline's token does not indicate whether the parent pipeline was triggered by a merge request.
    named: Some(("pipeline_source", &["parent_pipeline"])),
};

const KUBERNETES: PlatformClaims = PlatformClaims {
    kind: "k8s_sa",
    owners: &[
        ("ns", "kubernetes.io.namespace"),
        ("uid", "kubernetes.io.serviceaccount.uid"),
    ],
    others: &[("name", "kubernetes.io.serviceaccount.name")],
    named: None,
};

/// The selector kind for all other issuers.
const OTHER_KIND: &str = "jwt";

/// All selector kinds that are derived from tokens.
pub const TOKEN_SELECTOR_KINDS: [&str; 4] = [GITHUB.kind, GITLAB.kind, KUBERNETES.kind, OTHER_KIND];

/// Version of the claim rules. `apply()` must use the older version as long as the cluster may contain servers running
/// release 0.3.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimRules {
    /// The rules of release 0.3.
    Release03,
    /// Adds GitHub Enterprise and GitLab claims, and restricts GitLab tags and child pipelines.
    Current,
}

/// The platform that issues the tokens, which determines their claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenPlatform {
    /// GitHub Actions.
    GitHub,
    /// GitLab CI.
    GitLab,
    /// Service accounts of a Kubernetes cluster.
    Kubernetes,
    /// Any other issuer.
    Other {
        /// Claims that identify the token's owner.
        owner_claims: BTreeSet<String>,
        /// Further claims that entries can select on.
        claims: BTreeSet<String>,
    },
}

/// An issuer whose tokens are accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenIssuer {
    /// The name chosen by the operator. It is part of the entries' parent ID.
    pub name: String,
    /// The platform, which determines the claims.
    pub platform: TokenPlatform,
    /// The exact value of `iss`.
    pub url: String,
    /// The required value of `aud`.
    pub audience: String,
    /// The issuer's keys as a JWK Set, or empty if the issuer publishes them.
    pub keys: Vec<u8>,
}

/// An error validating a token issuer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenIssuerError {
    /// The name is not valid in a SPIFFE ID.
    #[error(
        "name of an issuer is 1 to 64 letters, digits, '.', '-' and '_', and begins with a letter or digit"
    )]
    InvalidName,
    /// The URL is empty, too long, or contains whitespace or control characters.
    #[error("URL of an issuer is a text of 1 to 2048 bytes without spaces")]
    InvalidUrl,
    /// The audience is empty, too long, or contains whitespace or control characters.
    #[error("audience of an issuer is a text of 1 to 2048 bytes without spaces")]
    InvalidAudience,
    /// Tokens with this audience are intended for the issuer itself.
    #[error(
        "tokens with the audience {audience} are for the issuer itself; choose one that is used for nothing else"
    )]
    SharedAudience {
        /// The rejected audience.
        audience: String,
    },
    /// The key set is too large.
    #[error("key set of an issuer has at most 65536 bytes")]
    KeySetTooLarge,
    /// There is no owner claim, there are too many claims, or a claim name is invalid.
    #[error("issuer has 1 to 32 claims, each a text of at most 255 bytes without spaces")]
    InvalidClaims,
    /// Two claims could produce the same selector.
    #[error("claims {prefix_claim:?} and {longer_claim:?} cannot be told apart in selectors")]
    AmbiguousClaims {
        /// The shorter claim name.
        prefix_claim: String,
        /// The claim name that starts with it.
        longer_claim: String,
    },
}

/// An error from validating the selectors of a token entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenEntryError {
    /// No selector identifies the token's owner.
    #[error("entry needs one of the selectors {owner_selectors}")]
    MissingOwnerSelector {
        /// The owner selectors, one of which is required.
        owner_selectors: String,
    },
    /// No token of this issuer has such a selector.
    #[error("no token has the selector {selector}; there are {known_selectors}")]
    UnknownSelector {
        /// The rejected selector.
        selector: Selector,
        /// The valid selector prefixes.
        known_selectors: String,
    },
}

fn is_text(text: &str, length_max: usize) -> bool {
    let is_odd = |c: char| c.is_whitespace() || c.is_control();
    (1..=length_max).contains(&text.len()) && !text.contains(is_odd)
}

impl TokenPlatform {
    const fn known_claims(&self, rules: ClaimRules) -> &'static [PlatformClaims] {
        match (self, rules) {
            (Self::GitHub, ClaimRules::Release03) => &[GITHUB],
            (Self::GitHub, ClaimRules::Current) => &[GITHUB, GITHUB_ADDED],
            (Self::GitLab, ClaimRules::Release03) => &[GITLAB],
            (Self::GitLab, ClaimRules::Current) => &[GITLAB, GITLAB_ADDED],
            (Self::Kubernetes, _) => &[KUBERNETES],
            (Self::Other { .. }, _) => &[],
        }
    }

    /// The kind of its selectors, such as `github`.
    #[must_use]
    pub fn selector_kind(&self) -> &'static str {
        let known = self.known_claims(ClaimRules::Current).first();
        known.map_or(OTHER_KIND, |known| known.kind)
    }

    /// Returns the claims that identify a token's owner, as pairs of selector name and claim name.
    fn owners(&self, rules: ClaimRules) -> Vec<(&str, &str)> {
        match self {
            Self::Other { owner_claims, .. } => {
                owner_claims.iter().map(|name| (&**name, &**name)).collect()
            }
            platform => {
                let tables = platform.known_claims(rules).iter();
                tables.flat_map(|known| known.owners.to_vec()).collect()
            }
        }
    }

    fn others(&self, rules: ClaimRules) -> Vec<(&str, &str)> {
        match self {
            Self::Other { claims, .. } => claims.iter().map(|name| (&**name, &**name)).collect(),
            platform => {
                let tables = platform.known_claims(rules).iter();
                tables.flat_map(|known| known.others.to_vec()).collect()
            }
        }
    }

    /// Lists the prefixes of the owner selectors, for display.
    #[must_use]
    pub fn describe_owner_selectors(&self) -> String {
        self.list(&self.owners(ClaimRules::Current))
    }

    fn list(&self, claims: &[(&str, &str)]) -> String {
        let kind = self.selector_kind();
        let prefixes = claims.iter().map(|(name, _)| format!("{kind}:{name}:…"));
        prefixes.collect::<Vec<_>>().join(", ")
    }

    /// Derives the selectors of a token.
    #[must_use]
    pub fn selectors(&self, token: &IdToken) -> Selectors {
        let kind = self.selector_kind();
        let rules = ClaimRules::Current;
        let claims = [self.owners(rules), self.others(rules)].concat();
        let of_claim = |(name, claim): (&str, &str)| {
            let values = token
                .claim_values_as_strings(claim)
                .into_iter()
                .take(VALUES_MAX);
            let values = values.filter(|value| !value.trim().is_empty());
            let selectors = values.map(|value| Selector::new(kind, format!("{name}:{value}")));
            // Skipping an invalid selector is safe, because no entry can contain it.
            selectors.filter_map(Result::ok).collect::<Vec<_>>()
        };
        claims.into_iter().flat_map(of_claim).collect()
    }

    /// Validates the selectors of an entry for this platform's tokens.
    ///
    /// # Errors
    /// Fails if a selector is unknown, or if no selector identifies the owner.
    pub fn check_entry(
        &self,
        selectors: &Selectors,
        rules: ClaimRules,
    ) -> Result<(), TokenEntryError> {
        let (owners, others) = (self.owners(rules), self.others(rules));
        let is_of = |selector: &Selector, claims: &[(&str, &str)]| {
            let kind = self.selector_kind();
            let names = |(name, _): &(&str, &str)| {
                let value = selector.value().strip_prefix(name);
                let value = value.and_then(|rest| rest.strip_prefix(':'));
                value.is_some_and(|value| !value.trim().is_empty())
            };
            selector.kind() == kind && claims.iter().any(names)
        };
        let all = [owners.clone(), others].concat();
        if let Some(unknown) = selectors.iter().find(|one| !is_of(one, &all)) {
            return Err(TokenEntryError::UnknownSelector {
                selector: unknown.clone(),
                known_selectors: self.list(&all),
            });
        }
        match selectors.iter().any(|one| is_of(one, &owners)) {
            true => Ok(()),
            false => Err(TokenEntryError::MissingOwnerSelector {
                owner_selectors: self.list(&owners),
            }),
        }
    }

    /// Returns true if a token with `token_selectors` matches an entry with `entry_selectors`.
    #[must_use]
    pub fn admits(
        &self,
        entry_selectors: &Selectors,
        token_selectors: &Selectors,
        rules: ClaimRules,
    ) -> bool {
        let is_selected = |one: &Selector| {
            !self.requires_explicit_match(one, rules) || entry_selectors.contains(one)
        };
        let mistakes_tag_for_branch = rules == ClaimRules::Current
            && self.is_tag_with_bare_name(token_selectors)
            && has_claim(entry_selectors, "ref")
            && !has_claim(entry_selectors, "ref_type")
            && !has_claim(entry_selectors, "ref_path");
        self.check_entry(entry_selectors, rules).is_ok()
            && entry_selectors.is_subset(token_selectors)
            && token_selectors.iter().all(is_selected)
            && !mistakes_tag_for_branch
    }

    /// Returns true if the token was issued for a tag but its `ref` claim looks the same as for a branch. GitLab
    /// protects tags and branches separately, so a user who cannot push to `main` may still be able to create a tag
    /// with that name.
    #[must_use]
    pub fn is_tag_with_bare_name(&self, token_selectors: &Selectors) -> bool {
        let is_tag = |one: &Selector| claim_value(one, "ref_type") == Some("tag");
        *self == Self::GitLab && token_selectors.iter().any(is_tag)
    }

    /// Returns true if the selector denotes an event that outsiders can trigger, such as a pull request.
    #[must_use]
    pub fn requires_explicit_match(&self, selector: &Selector, rules: ClaimRules) -> bool {
        let tables = self.known_claims(rules).iter();
        let mut events = tables.filter_map(|known| known.named);
        events.any(|(claim, prefixes)| {
            let value = claim_value(selector, claim);
            value.is_some_and(|value| prefixes.iter().any(|prefix| value.starts_with(prefix)))
        })
    }
}

fn claim_value<'a>(selector: &'a Selector, claim: &str) -> Option<&'a str> {
    selector.value().strip_prefix(claim)?.strip_prefix(':')
}

fn has_claim(selectors: &Selectors, claim: &str) -> bool {
    selectors
        .iter()
        .any(|one| claim_value(one, claim).is_some())
}

/// Explains why this selector is unlikely to match a GitHub or GitLab token, and suggests a correction.
#[must_use]
pub fn describe_unlikely_selector(selector: &str) -> Option<String> {
    let (kind, rest) = selector.split_once(':')?;
    let (claim, value) = rest.split_once(':')?;
    let is_full_ref = value.starts_with("refs/");
    let is_number = value.bytes().all(|byte| byte.is_ascii_digit());
    let why = match (kind, claim) {
        ("gitlab", "ref")
            if value.starts_with("refs/heads/") || value.starts_with("refs/tags/") =>
        {
            format!("GitLab's `ref` is the bare name; did you mean gitlab:ref_path:{value}?")
        }
        ("github", "ref") | ("gitlab", "ref_path") if !is_full_ref => {
            format!("the claim is a full ref; did you mean {kind}:{claim}:refs/heads/{value}?")
        }
        ("github" | "gitlab", _) if claim.ends_with("_id") && !is_number => {
            "the claim is a numeric ID, not a name".to_owned()
        }
        ("github" | "gitlab", _) if value.contains('*') && claim.contains("ref") => {
            "selectors have no wildcards; create an entry for each value".to_owned()
        }
        _ => return None,
    };
    Some(format!("no job is expected to match {selector}: {why}"))
}

impl TokenIssuer {
    /// Validates the issuer without consulting other issuers.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), TokenIssuerError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let begins = self.name.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !begins || self.name.len() > ISSUER_NAME_MAX || !self.name.chars().all(is_allowed) {
            return Err(TokenIssuerError::InvalidName);
        }
        if !is_text(&self.url, ISSUER_URL_OR_AUDIENCE_BYTES_MAX) {
            return Err(TokenIssuerError::InvalidUrl);
        }
        if !is_text(&self.audience, ISSUER_URL_OR_AUDIENCE_BYTES_MAX) {
            return Err(TokenIssuerError::InvalidAudience);
        }
        let is_own = self.platform == TokenPlatform::Kubernetes
            && self.audience.starts_with(KUBERNETES_API_AUDIENCE);
        if is_own || self.audience == self.url {
            let audience = self.audience.clone();
            return Err(TokenIssuerError::SharedAudience { audience });
        }
        if self.keys.len() > ISSUER_JWKS_BYTES_MAX {
            return Err(TokenIssuerError::KeySetTooLarge);
        }
        self.validate_claims()
    }

    fn validate_claims(&self) -> Result<(), TokenIssuerError> {
        let TokenPlatform::Other {
            owner_claims,
            claims,
        } = &self.platform
        else {
            return Ok(());
        };
        let all: Vec<&String> = owner_claims.iter().chain(claims).collect();
        let are_names = all.iter().all(|name| is_text(name, 255));
        if owner_claims.is_empty() || all.len() > CLAIMS_MAX || !are_names {
            return Err(TokenIssuerError::InvalidClaims);
        }
        for one in &all {
            let begins = |other: &&&String| other.starts_with(&format!("{one}:"));
            if let Some(other) = all.iter().find(begins) {
                let (prefix_claim, longer_claim) = ((*one).clone(), (*other).clone());
                return Err(TokenIssuerError::AmbiguousClaims {
                    prefix_claim,
                    longer_claim,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::clock::Timestamp;
    use serde_json::{Value, json};

    use super::ClaimRules::{Current, Release03};
    use super::*;
    use crate::id_token::ProviderKeys;
    use crate::testing::TokenSigner;

    fn token_selectors(platform: &TokenPlatform, claims: Value) -> Selectors {
        let signer = TokenSigner::new("k");
        let mut all =
            json!({ "iss": "https://ci", "aud": "us", "sub": "s", "iat": 1_000, "exp": 2_000 });
        let more = claims.as_object().unwrap().clone();
        all.as_object_mut().unwrap().extend(more);
        let keys = ProviderKeys::parse(&signer.key_set()).unwrap();
        let now = Timestamp::from_unix_secs(1_000);
        let token =
            IdToken::verify_machine_token(&signer.sign(&all), &keys, "https://ci", "us", now);
        platform.selectors(&token.unwrap())
    }

    fn selectors(texts: &[&str]) -> Selectors {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn other(owners: &[&str], claims: &[&str]) -> TokenPlatform {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        TokenPlatform::Other {
            owner_claims: set(owners),
            claims: set(claims),
        }
    }

    #[test]
    fn an_entry_says_whose_tokens_it_is_for() {
        for (platform, good, unbound) in [
            (
                TokenPlatform::GitHub,
                "github:repository_id:7",
                "github:ref:refs/heads/main",
            ),
            // The next owner of the name would match.
            (
                TokenPlatform::GitHub,
                "github:repository_owner_id:7",
                "github:repository:acme/web",
            ),
            (
                TokenPlatform::GitLab,
                "gitlab:project_id:7",
                "gitlab:ref_protected:true",
            ),
            (
                TokenPlatform::Kubernetes,
                "k8s_sa:ns:ci",
                "k8s_sa:name:default",
            ),
            (other(&["sub"], &["team"]), "jwt:sub:a", "jwt:team:b"),
        ] {
            assert_eq!(
                platform.check_entry(&selectors(&[good, unbound]), Current),
                Ok(())
            );
            let refused = platform
                .check_entry(&selectors(&[unbound]), Current)
                .unwrap_err();
            assert!(
                matches!(refused, TokenEntryError::MissingOwnerSelector { .. }),
                "{unbound}"
            );
        }
        for unknown in [
            "github:repository_id: ",
            "github:repository_ids:7",
            "github:sha:7",
            "gitlab:project_id:7",
            "unix:uid:0",
        ] {
            let refused = TokenPlatform::GitHub
                .check_entry(&selectors(&["github:repository_id:7", unknown]), Current);
            assert!(
                matches!(refused, Err(TokenEntryError::UnknownSelector { .. })),
                "{unknown}"
            );
        }
    }

    #[test]
    fn what_a_pull_request_caused_counts_only_for_entries_that_name_it() {
        let platform = TokenPlatform::GitHub;
        let token = |event: &str| {
            token_selectors(
                &platform,
                json!({ "repository_id": "7", "event_name": event, "actor": "eve", "sha": "c0ffee" }),
            )
        };
        let (plain, naming) = (
            selectors(&["github:repository_id:7"]),
            selectors(&["github:repository_id:7", "github:event_name:pull_request"]),
        );
        assert_eq!(
            token("push"),
            selectors(&["github:repository_id:7", "github:event_name:push"])
        );
        assert!(platform.admits(&plain, &token("push"), Current));
        assert!(!platform.admits(&naming, &token("push"), Current));
        assert!(platform.admits(&naming, &token("pull_request"), Current));
        for event in ["pull_request", "pull_request_target", "pull_request_review"] {
            assert!(!platform.admits(&plain, &token(event), Current), "{event}");
        }
        let gitlab = TokenPlatform::GitLab;
        let merge = json!({ "project_id": "7", "pipeline_source": "merge_request_event" });
        assert!(!gitlab.admits(
            &selectors(&["gitlab:project_id:7"]),
            &token_selectors(&gitlab, merge),
            Current
        ));
        // An entry that was stored before these rules existed.
        assert!(!platform.admits(
            &selectors(&["github:ref:main"]),
            &selectors(&["github:ref:main"]),
            Current
        ));
    }

    #[test]
    fn what_an_outsider_starts_on_the_default_branch_counts_only_for_entries_that_name_it() {
        let platform = TokenPlatform::GitHub;
        let token = |event: &str| {
            let claims =
                json!({ "repository_id": "7", "ref": "refs/heads/main", "event_name": event });
            token_selectors(&platform, claims)
        };
        let (repository, branch) = ("github:repository_id:7", "github:ref:refs/heads/main");
        let plain = selectors(&[repository, branch]);
        for event in [
            "check_run",
            "check_suite",
            "discussion",
            "discussion_comment",
            "dynamic",
            "fork",
            "gollum",
            "issue_comment",
            "issues",
            "status",
            "watch",
            "workflow_run",
        ] {
            assert!(!platform.admits(&plain, &token(event), Current), "{event}");
            let named = format!("github:event_name:{event}");
            let naming = selectors(&[repository, branch, named.as_str()]);
            assert!(platform.admits(&naming, &token(event), Current), "{event}");
        }
        for event in ["push", "release", "schedule", "workflow_dispatch"] {
            assert!(platform.admits(&plain, &token(event), Current), "{event}");
        }
    }

    fn gitlab_token(ref_type: &str, source: &str) -> Selectors {
        let directory = if ref_type == "tag" { "tags" } else { "heads" };
        let claims = json!({
            "project_id": "7", "job_project_id": "7", "ref": "main", "ref_type": ref_type,
            "ref_path": format!("refs/{directory}/main"), "pipeline_source": source,
        });
        token_selectors(&TokenPlatform::GitLab, claims)
    }

    #[test]
    fn a_gitlab_tag_does_not_match_an_entry_for_the_branch_of_that_name() {
        let (branch, tag) = (gitlab_token("branch", "push"), gitlab_token("tag", "push"));
        for (more, expected) in [
            (&[][..], [true, true]),
            (&["gitlab:ref:main"], [true, false]),
            (
                &["gitlab:ref:main", "gitlab:ref_type:branch"],
                [true, false],
            ),
            (&["gitlab:ref:main", "gitlab:ref_type:tag"], [false, true]),
            (&["gitlab:ref_path:refs/heads/main"], [true, false]),
            (&["gitlab:ref_path:refs/tags/main"], [false, true]),
            (
                &["gitlab:ref:main", "gitlab:ref_path:refs/tags/main"],
                [false, true],
            ),
        ] {
            let entry = selectors(&[&["gitlab:project_id:7"][..], more].concat());
            let admits = |token| TokenPlatform::GitLab.admits(&entry, token, Current);
            assert_eq!([&branch, &tag].map(admits), expected, "{more:?}");
        }
    }

    #[test]
    fn a_child_pipeline_matches_only_entries_that_select_it() {
        let (gitlab, child) = (
            TokenPlatform::GitLab,
            gitlab_token("branch", "parent_pipeline"),
        );
        let plain = selectors(&["gitlab:project_id:7"]);
        assert!(!gitlab.admits(&plain, &child, Current));
        assert!(gitlab.admits(&plain, &child, Release03));
        let explicit = [
            "gitlab:job_project_id:7",
            "gitlab:pipeline_source:parent_pipeline",
        ];
        assert!(gitlab.admits(&selectors(&explicit), &child, Current));
    }

    #[test]
    fn an_enterprise_is_identified_by_its_id_and_not_by_its_name() {
        let github = TokenPlatform::GitHub;
        let token = token_selectors(
            &github,
            json!({ "enterprise_id": "2", "enterprise": "acme" }),
        );
        let by_id = selectors(&["github:enterprise_id:2"]);
        assert!(github.admits(&by_id, &token, Current));
        assert!(!github.admits(&by_id, &token, Release03));
        assert!(!github.admits(&selectors(&["github:enterprise:acme"]), &token, Current));
    }

    #[test]
    fn selectors_that_platforms_do_not_send_are_flagged() {
        for (selector, advice) in [
            (
                "gitlab:ref:refs/heads/main",
                "gitlab:ref_path:refs/heads/main?",
            ),
            ("gitlab:ref_path:main", "gitlab:ref_path:refs/heads/main?"),
            ("github:ref:main", "github:ref:refs/heads/main?"),
            ("github:repository_id:acme/web", "numeric ID"),
            ("github:ref:refs/tags/v*", "no wildcards"),
        ] {
            let why = describe_unlikely_selector(selector).unwrap();
            assert!(why.contains(advice), "{why}");
        }
        for good in [
            "gitlab:ref:main",
            "github:ref:refs/tags/v1",
            "gitlab:project_id:7",
            "jwt:org_id:a",
        ] {
            assert_eq!(describe_unlikely_selector(good), None);
        }
    }

    #[test]
    fn nested_claims_numbers_and_lists_become_selectors() {
        let account = json!({ "kubernetes.io": { "namespace": "ci", "serviceaccount": { "name": "deploy", "uid": "1-2" } } });
        let expected = selectors(&["k8s_sa:ns:ci", "k8s_sa:name:deploy", "k8s_sa:uid:1-2"]);
        assert_eq!(
            token_selectors(&TokenPlatform::Kubernetes, account),
            expected
        );
        let platform = other(&["org"], &["https://example.org/roles"]);
        let token = json!({ "org": 7, "https://example.org/roles": ["a", "", "b"], "other": "x" });
        let expected = [
            "jwt:org:7",
            "jwt:https://example.org/roles:a",
            "jwt:https://example.org/roles:b",
        ];
        assert_eq!(token_selectors(&platform, token), selectors(&expected));
    }

    #[test]
    fn an_issuer_has_a_name_and_an_audience_of_its_own() {
        let good = TokenIssuer {
            name: "github".to_owned(),
            platform: TokenPlatform::GitHub,
            url: "https://token.actions.githubusercontent.com".to_owned(),
            audience: "mintmark:example.org".to_owned(),
            keys: Vec::new(),
        };
        assert_eq!(good.validate(), Ok(()));
        let fault = |change: &dyn Fn(&mut TokenIssuer)| {
            let mut changed = good.clone();
            change(&mut changed);
            changed.validate().unwrap_err()
        };
        for name in ["", "a/b", "..", "a b", &*"a".repeat(65)] {
            assert_eq!(
                fault(&|one| one.name = name.to_owned()),
                TokenIssuerError::InvalidName,
                "{name:?}"
            );
        }
        assert_eq!(
            fault(&|one| one.audience.clear()),
            TokenIssuerError::InvalidAudience
        );
        let shared = fault(&|one| one.audience = one.url.clone());
        assert!(matches!(shared, TokenIssuerError::SharedAudience { .. }));
        let of_pods = fault(&|one| {
            one.platform = TokenPlatform::Kubernetes;
            one.audience = "https://kubernetes.default.svc.cluster.local".to_owned();
        });
        assert!(matches!(of_pods, TokenIssuerError::SharedAudience { .. }));
        assert_eq!(
            fault(&|one| one.platform = other(&[], &["a"])),
            TokenIssuerError::InvalidClaims
        );
        let same = fault(&|one| one.platform = other(&["a"], &["a:b"]));
        assert!(matches!(same, TokenIssuerError::AmbiguousClaims { .. }));
    }
}
