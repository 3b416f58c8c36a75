//! The allowlist of peers for a connection.
//!
//! [`AllowedPeers`] denies all peers by default, and allows a whole trust domain only if explicitly configured to. It
//! is consulted after the peer's certificate has been verified.

use std::collections::BTreeSet;
use std::fmt;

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

    /// Returns true if this identity is allowed.
    #[must_use]
    pub fn admits(&self, id: &SpiffeId) -> bool {
        match &self.0 {
            Allowlist::Ids(ids) => ids.contains(id),
            Allowlist::MembersOf(trust_domain) => id.is_member_of(trust_domain),
        }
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
            Allowlist::Ids(ids) if ids.is_empty() => f.write_str("nobody"),
            Allowlist::Ids(ids) => {
                for (index, id) in ids.iter().enumerate() {
                    let between = if index == 0 { "" } else { " or " };
                    write!(f, "{between}{id}")?;
                }
                Ok(())
            }
            Allowlist::MembersOf(trust_domain) => {
                write!(f, "a member of trust domain {trust_domain}")
            }
        }
    }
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
