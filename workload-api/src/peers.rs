//! The allowlist of peers for a connection.
//!
//! [`AllowedPeers`] denies all peers by default, and allows a whole trust domain only if explicitly configured to. It
//! is consulted after the peer's certificate has been verified.

use std::collections::BTreeSet;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::tls::Authorizer;
use mintmark_identity::trust_domain::TrustDomain;

/// The identities that are allowed on the other end of a connection.
///
/// ```
/// use mintmark_workload_api::AllowedPeers;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (web, orders) = ("spiffe://example.org/web".parse()?, "spiffe://example.org/orders".parse()?);
/// let both = AllowedPeers::any_of([web, orders]);
/// assert!(both.admits(&"spiffe://example.org/web".parse()?));
/// assert!(!both.admits(&"spiffe://example.org/web/admin".parse()?));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedPeers(Allowlist);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Allowlist {
    Ids(BTreeSet<SpiffeId>),
    MembersOf(TrustDomain),
    Under(SpiffeId),
    Matching(Callback),
    Union(Vec<AllowedPeers>),
}

type Predicate = dyn Fn(&SpiffeId) -> bool + Send + Sync;

/// Keeps [`AllowedPeers`] comparable and unwind-safe. A callback equals only its clones.
#[derive(Clone)]
struct Callback(Arc<AssertUnwindSafe<Box<Predicate>>>);

impl PartialEq for Callback {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Callback {}

impl fmt::Debug for Callback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}

impl AllowedPeers {
    /// Allows only this identity.
    #[must_use]
    pub fn only(id: SpiffeId) -> Self {
        Self::any_of([id])
    }

    /// Allows each of these identities. An empty list allows none.
    #[must_use]
    pub fn any_of(ids: impl IntoIterator<Item = SpiffeId>) -> Self {
        Self(Allowlist::Ids(ids.into_iter().collect()))
    }

    /// Allows every identity in this trust domain.
    #[must_use]
    pub const fn members_of(trust_domain: TrustDomain) -> Self {
        Self(Allowlist::MembersOf(trust_domain))
    }

    /// Allows every identity in these trust domains. An empty list allows none.
    #[must_use]
    pub fn members_of_any(trust_domains: impl IntoIterator<Item = TrustDomain>) -> Self {
        Self(Allowlist::Union(
            trust_domains.into_iter().map(Self::members_of).collect(),
        ))
    }

    /// Allows `prefix` and every identity under it, by whole path segments: `/ns/payments` matches
    /// `/ns/payments/sa/api`, but not `/ns/payments-test`.
    #[must_use]
    pub const fn under(prefix: SpiffeId) -> Self {
        Self(Allowlist::Under(prefix))
    }

    /// Allows the identities for which `is_allowed` returns true. It is called for each handshake or token, and must
    /// not block. It also receives identities of federated trust domains, so check more than the path.
    #[must_use]
    pub fn matching(is_allowed: impl Fn(&SpiffeId) -> bool + Send + Sync + 'static) -> Self {
        let callback = Callback(Arc::new(AssertUnwindSafe(Box::new(is_allowed))));
        Self(Allowlist::Matching(callback))
    }

    /// Also allows the identities that `other` allows.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        let mut rules = match self.0 {
            Allowlist::Union(rules) => rules,
            rule => vec![Self(rule)],
        };
        rules.push(other);
        Self(Allowlist::Union(rules))
    }

    /// Returns true if this identity is allowed.
    #[must_use]
    pub fn admits(&self, id: &SpiffeId) -> bool {
        match &self.0 {
            Allowlist::Ids(ids) => ids.contains(id),
            Allowlist::MembersOf(trust_domain) => id.is_member_of(trust_domain),
            Allowlist::Under(prefix) => id
                .as_str()
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Allowlist::Matching(Callback(is_allowed)) => (is_allowed.0)(id),
            Allowlist::Union(rules) => rules.iter().any(|rule| rule.admits(id)),
        }
    }

    pub(crate) fn log_refusal(&self, id: &SpiffeId) {
        tracing::warn!(peer = %id, admitted = %self, "rejected a peer whose identity is valid but not authorized");
    }

    /// Builds an authorizer for a TLS configuration. `on_refused` is called for each authenticated peer that is not
    /// allowed.
    pub(crate) fn authorizer(
        &self,
        on_refused: impl Fn(&SpiffeId) + Send + Sync + 'static,
    ) -> Authorizer {
        let peers = self.clone();
        Authorizer::new(move |id| {
            let admitted = peers.admits(id);
            if !admitted {
                on_refused(id);
            }
            admitted
        })
    }
}

impl fmt::Display for AllowedPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Allowlist::Ids(ids) => write_alternatives(f, ids.iter()),
            Allowlist::Union(rules) => write_alternatives(f, rules.iter()),
            Allowlist::Under(prefix) => write!(f, "an ID under {prefix}"),
            Allowlist::Matching(_) => f.write_str("an ID that the application's callback allows"),
            Allowlist::MembersOf(trust_domain) => {
                write!(f, "a member of trust domain {trust_domain}")
            }
        }
    }
}

fn write_alternatives(
    f: &mut fmt::Formatter<'_>,
    mut alternatives: impl Iterator<Item: fmt::Display>,
) -> fmt::Result {
    let Some(first) = alternatives.next() else {
        return f.write_str("nobody");
    };
    write!(f, "{first}")?;
    alternatives.try_for_each(|next| write!(f, " or {next}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> SpiffeId {
        text.parse().unwrap()
    }

    #[test]
    fn nobody_is_admitted_who_is_not_named() {
        let web = id("spiffe://example.org/web");
        let others = [
            "spiffe://example.org/web2",
            "spiffe://example.org/web/a",
            "spiffe://example.org/Web",
            "spiffe://example.org",
            "spiffe://partner.test/web",
        ];
        let only = AllowedPeers::only(web.clone());
        let members = AllowedPeers::members_of(web.trust_domain().clone());
        assert!(only.admits(&web) && members.admits(&web));
        assert!(!AllowedPeers::any_of([]).admits(&web));
        for other in others.map(id) {
            assert!(!only.admits(&other), "{other}");
        }
        assert!(!members.admits(&id("spiffe://partner.test/web")));
        assert!(!members.admits(&id("spiffe://sub.example.org/web")));
    }

    #[test]
    fn a_prefix_matches_whole_segments_in_its_own_trust_domain() {
        for (prefix, peer, expected) in [
            ("a.test/ns/pay", "a.test/ns/pay", true),
            ("a.test/ns/pay", "a.test/ns/pay/sa/api", true),
            ("a.test/ns/pay", "a.test/ns/pay-test", false),
            ("a.test/ns/pay", "a.test/ns", false),
            ("a.test/ns/pay", "b.test/ns/pay/sa/api", false),
            ("a.test", "a.test/web", true),
            ("a.test", "a.test.b.test/web", false),
        ] {
            let peers = AllowedPeers::under(id(&format!("spiffe://{prefix}")));
            assert_eq!(
                peers.admits(&id(&format!("spiffe://{peer}"))),
                expected,
                "{peers}: {peer}"
            );
        }
    }

    #[test]
    fn trust_domains_and_callbacks_can_be_combined() {
        let domains = ["a.test", "b.test"].map(|name| name.parse().unwrap());
        let peers = AllowedPeers::members_of_any(domains)
            .or(AllowedPeers::matching(|id| id.path() == "/probe"));
        let ids = ["a.test/web", "b.test/web", "c.test/probe", "c.test/web"];
        let ids = ids.map(|text| id(&format!("spiffe://{text}")));
        assert!(!AllowedPeers::members_of_any([]).admits(&ids[0]));
        let admitted = std::panic::catch_unwind(|| ids.map(|id| peers.admits(&id)));
        assert_eq!(admitted.unwrap(), [true, true, true, false]);
        assert_eq!(peers, peers.clone());
    }

    #[test]
    fn peers_are_printed_as_a_sentence_names_them() {
        let (a, b) = (id("spiffe://example.org/a"), id("spiffe://example.org/b"));
        let members = AllowedPeers::members_of(a.trust_domain().clone());
        assert_eq!(AllowedPeers::any_of([]).to_string(), "nobody");
        assert_eq!(AllowedPeers::only(a.clone()).to_string(), a.to_string());
        let both = AllowedPeers::any_of([b, a]).to_string();
        assert_eq!(both, "spiffe://example.org/a or spiffe://example.org/b");
        assert_eq!(members.to_string(), "a member of trust domain example.org");
    }
}
