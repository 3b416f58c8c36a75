//! Registration entries and their validation.
//!
//! A [`RegistrationEntry`] assigns an identity to the workloads that match its selectors under a given parent. An entry
//! that passes [`RegistrationEntry::validate`] refers only to its own trust domain, and does not assign an identity
//! that is reserved for servers and agents.

mod fixed_claims;
mod fixed_subject;
mod key_type;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Timestamp;
use crate::selector::{AGENT_ID_SELECTOR, Selector, Selectors};
use crate::spiffe_id::SpiffeId;
use crate::trust_domain::TrustDomain;

pub use fixed_claims::{FIXED_CLAIMS_BYTES_MAX, FixedClaims, FixedClaimsError};
pub use fixed_subject::{FixedSubject, FixedSubjectError};
pub use key_type::{KeyType, KeyTypeError};

/// Maximum length of an entry ID in bytes.
pub const ENTRY_ID_BYTES_MAX: usize = 255;
/// Maximum length of a hint (SPIFFE Workload API section 5.2.1), measured in bytes (decision A-27).
pub const HINT_BYTES_MAX: usize = 1_024;
/// Maximum TTL of an entry. SPIRE's API represents TTLs as `int32` seconds.
pub const ENTRY_TTL_MAX: Duration = Duration::from_secs(i32::MAX as u64);
/// Maximum number of selectors, DNS names or federated trust domains per entry. This bounds each entry's cost in
/// matching, certificate issuance and bundle pushes.
pub const ENTRY_LIST_ITEMS_MAX: usize = 256;

/// Maximum number of DNS names in a certificate, and therefore in a new entry. Existing entries that exceed it can only
/// be issued JWT-SVIDs.
pub const DNS_NAMES_MAX: usize = 64;

/// The ID of a registration entry, unique in the trust domain. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId(Arc<str>);

/// The string is not a valid entry ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("entry id must be 1 to 255 bytes of A-Z, a-z, 0-9, '.', '-' and '_'")]
pub struct EntryIdError;

/// ID of the entry for a development cluster's user. The entry matches all of that user's processes, so agents list it
/// last.
pub const DEVELOPMENT_USER_ENTRY_ID: &str = "development-user";

impl EntryId {
    /// Parses an entry ID.
    ///
    /// # Errors
    /// Fails if `text` is empty, is longer than 255 bytes or contains a disallowed character.
    pub fn parse(text: impl AsRef<str>) -> Result<Self, EntryIdError> {
        let text = text.as_ref();
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        if text.is_empty() || text.len() > ENTRY_ID_BYTES_MAX || !text.bytes().all(allowed) {
            return Err(EntryIdError);
        }
        Ok(Self(text.into()))
    }

    /// Returns the ID as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryId({self})")
    }
}

impl FromStr for EntryId {
    type Err = EntryIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

impl std::borrow::Borrow<str> for EntryId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A rule that assigns an identity to matching workloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationEntry {
    /// The ID of the entry.
    pub id: EntryId,
    /// Incremented on every change.
    pub revision: u64,
    /// The identity that the entry assigns.
    pub spiffe_id: SpiffeId,
    /// The agent, node alias or server that is authorized to serve this entry.
    pub parent_id: SpiffeId,
    /// A workload must have all of these selectors to match.
    pub selectors: Selectors,
    /// Lifetime of its X.509-SVIDs; `None` for the trust domain's default.
    pub x509_svid_ttl: Option<Duration>,
    /// Lifetime of its JWT-SVIDs; `None` for the trust domain's default.
    pub jwt_svid_ttl: Option<Duration>,
    /// Foreign trust domains whose bundles the workload receives.
    pub federates_with: BTreeSet<TrustDomain>,
    /// Whether the identity may administer the servers.
    pub admin: bool,
    /// Whether the identity may request an intermediate CA certificate.
    pub downstream: bool,
    /// When the entry may be pruned. This is housekeeping, not a security control.
    pub expires_at: Option<Timestamp>,
    /// DNS names of its X.509-SVIDs; the first also becomes the common name.
    pub dns_names: Vec<String>,
    /// Whether agents deliver the SVID to an SVID store instead of serving it over the Workload API.
    pub store_svid: bool,
    /// A label set by the operator to distinguish a workload's identities.
    pub hint: String,
    /// When the entry was created.
    pub created_at: Timestamp,
    /// Whether agents fetch its X.509-SVID only on demand.
    pub disable_x509_svid_prefetch: bool,
    /// Whether its JWT-SVIDs carry a `jti`.
    pub jwt_svid_include_jti: bool,
    /// The key type of its X.509-SVIDs.
    pub key_type: KeyType,
    /// Whether its workloads receive only ML-DSA roots, and therefore reject peers with classical certificates.
    pub require_post_quantum: bool,
    /// The `owner` of the configuration files that manage it, the UID of a Kubernetes resource that took it over, or
    /// empty. It has no effect on authorization.
    pub owner: String,
    /// Additional claims of its JWT-SVIDs.
    pub jwt_claims: FixedClaims,
    /// The organisation and unit of its X.509-SVIDs.
    pub subject: FixedSubject,
}

/// An error validating an entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EntryError {
    /// The SPIFFE ID belongs to another trust domain.
    #[error("SPIFFE ID {id} is not in trust domain {trust_domain}")]
    ForeignSpiffeId {
        /// The rejected ID.
        id: SpiffeId,
        /// The entry's own trust domain.
        trust_domain: TrustDomain,
    },
    /// The SPIFFE ID has no path, but workload IDs require one.
    #[error("SPIFFE ID {id} has no path; a workload's ID needs one")]
    SpiffeIdWithoutPath {
        /// The rejected ID.
        id: SpiffeId,
    },
    /// The SPIFFE ID is reserved for servers and agents.
    #[error("SPIFFE ID {id} is reserved: /spire and all below it belong to servers and agents")]
    ReservedSpiffeId {
        /// The rejected ID.
        id: SpiffeId,
    },
    /// The parent ID belongs to another trust domain.
    #[error("parent ID {id} is not in trust domain {trust_domain}")]
    ForeignParentId {
        /// The rejected ID.
        id: SpiffeId,
        /// The entry's own trust domain.
        trust_domain: TrustDomain,
    },
    /// The parent ID has no path.
    #[error("parent ID {id} has no path; it must be an agent, a node alias or a server")]
    ParentIdWithoutPath {
        /// The rejected ID.
        id: SpiffeId,
    },
    /// There is no selector, so the entry would match everything.
    #[error("entry has no selector; at least one is needed")]
    NoSelector,
    /// An entry with `store_svid` has selectors of more than one kind.
    #[error("selectors of an entry with store_svid must all be of one kind")]
    MixedStoreSelectors,
    /// A list has more than 256 items.
    #[error("entry has {count} {list_name}; at most 256 are allowed")]
    TooManyItems {
        /// The name of the list, for the error message.
        list_name: &'static str,
        /// Number of items in the list.
        count: usize,
    },
    /// A TTL is not a whole number of seconds from 1 to 2147483647.
    #[error("{field_name} must be a whole number of seconds, at least 1 and at most 2147483647")]
    InvalidTtl {
        /// Name of the field.
        field_name: &'static str,
    },
    /// The entry federates with its own trust domain.
    #[error("entry federates with its own trust domain {trust_domain}")]
    FederatesWithSelf {
        /// The entry's own trust domain.
        trust_domain: TrustDomain,
    },
    /// A DNS name is malformed.
    #[error("{name:?} is not a DNS name")]
    InvalidDnsName {
        /// The rejected name.
        name: String,
    },
    /// The hint is longer than 1024 bytes.
    #[error("hint has {length} bytes; at most 1024 are allowed")]
    HintTooLong {
        /// In bytes.
        length: usize,
    },
    /// The workload's own SVID would not chain to the roots that it receives.
    #[error("require_post_quantum needs key type ml-dsa-65, but the entry has {key_type}")]
    RequirementWithClassicalKey {
        /// The entry's key type.
        key_type: KeyType,
    },
    /// A downstream entry has an ML-DSA key.
    #[error(
        "key type ml-dsa-65 cannot be combined with downstream: only the classical authority signs intermediate CAs"
    )]
    PostQuantumDownstream,
    /// A node alias has a key type, although no SVID is issued for it.
    #[error(
        "a node alias has no SVID, so it cannot have a key type; set it on the entries under the alias"
    )]
    AliasWithKeyType,
    /// A node alias has claims or a subject, which its children would not inherit.
    #[error(
        "a node alias has no SVID, so it cannot have JWT claims or a subject; set them on the entries under the alias"
    )]
    AliasWithClaimsOrSubject,
    /// The owner's name is malformed.
    #[error(
        "an owner has at most 255 letters, digits, dots, hyphens and underscores, and starts with a letter or digit"
    )]
    InvalidOwner,
}

/// Validates the name of an owner of configuration files.
///
/// # Errors
/// [`EntryError::InvalidOwner`].
pub fn validate_owner(name: &str) -> Result<(), EntryError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_valid = name.starts_with(char::is_alphanumeric) && name.chars().all(is_allowed);
    if is_valid && name.len() <= 255 {
        Ok(())
    } else {
        Err(EntryError::InvalidOwner)
    }
}

impl RegistrationEntry {
    /// Validates the entry without consulting other state.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self, trust_domain: &TrustDomain) -> Result<(), EntryError> {
        self.validate_ids(trust_domain)?;
        self.validate_lists(trust_domain)?;
        validate_ttl("x509_svid_ttl", self.x509_svid_ttl)?;
        validate_ttl("jwt_svid_ttl", self.jwt_svid_ttl)?;
        if self.hint.len() > HINT_BYTES_MAX {
            return Err(EntryError::HintTooLong {
                length: self.hint.len(),
            });
        }
        if !self.owner.is_empty() {
            validate_owner(&self.owner)?;
        }
        let names_node = |one: &Selector| one.kind() == AGENT_ID_SELECTOR;
        if self.has_claims_or_subject()
            && (self.parent_id.is_server() || self.selectors.iter().any(names_node))
        {
            return Err(EntryError::AliasWithClaimsOrSubject);
        }
        self.validate_key_type()
    }

    fn validate_key_type(&self) -> Result<(), EntryError> {
        let key_type = self.key_type;
        if self.require_post_quantum && !key_type.is_post_quantum() {
            return Err(EntryError::RequirementWithClassicalKey { key_type });
        }
        if self.parent_id.is_server() && key_type != KeyType::default() {
            return Err(EntryError::AliasWithKeyType);
        }
        if self.downstream && key_type.is_post_quantum() {
            return Err(EntryError::PostQuantumDownstream);
        }
        Ok(())
    }

    fn validate_ids(&self, trust_domain: &TrustDomain) -> Result<(), EntryError> {
        let (id, parent) = (self.spiffe_id.clone(), self.parent_id.clone());
        if !id.is_member_of(trust_domain) {
            return Err(EntryError::ForeignSpiffeId {
                id,
                trust_domain: trust_domain.clone(),
            });
        }
        if !id.has_path() {
            return Err(EntryError::SpiffeIdWithoutPath { id });
        }
        if id.is_reserved() {
            return Err(EntryError::ReservedSpiffeId { id });
        }
        if !parent.is_member_of(trust_domain) {
            let trust_domain = trust_domain.clone();
            return Err(EntryError::ForeignParentId {
                id: parent,
                trust_domain,
            });
        }
        if !parent.has_path() {
            return Err(EntryError::ParentIdWithoutPath { id: parent });
        }
        Ok(())
    }

    fn validate_lists(&self, trust_domain: &TrustDomain) -> Result<(), EntryError> {
        for (list_name, count) in [
            ("selectors", self.selectors.len()),
            ("DNS names", self.dns_names.len()),
            ("federated trust domains", self.federates_with.len()),
        ] {
            if count > ENTRY_LIST_ITEMS_MAX {
                return Err(EntryError::TooManyItems { list_name, count });
            }
        }
        let first = self.selectors.first().ok_or(EntryError::NoSelector)?;
        if self.store_svid
            && self
                .selectors
                .iter()
                .any(|other| other.kind() != first.kind())
        {
            return Err(EntryError::MixedStoreSelectors);
        }
        if self.federates_with.contains(trust_domain) {
            return Err(EntryError::FederatesWithSelf {
                trust_domain: trust_domain.clone(),
            });
        }
        match self.dns_names.iter().find(|name| !is_dns_name(name)) {
            Some(name) => Err(EntryError::InvalidDnsName { name: name.clone() }),
            None => Ok(()),
        }
    }

    /// Returns true if its SVIDs have fixed claims or a subject, by which relying parties may grant access.
    #[must_use]
    pub const fn has_claims_or_subject(&self) -> bool {
        !self.jwt_claims.is_empty() || !self.subject.is_empty()
    }

    /// Whether the entry has not expired at `now`.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires_at.is_none_or(|end| now < end)
    }

    /// Returns true if the workload has all of the entry's selectors.
    #[must_use]
    pub fn matches(&self, workload_selectors: &Selectors) -> bool {
        !self.selectors.is_empty() && self.selectors.is_subset(workload_selectors)
    }

    /// Returns the entry's selectors that the workload lacks, to explain why it does not match.
    #[must_use]
    pub fn missing_selectors(&self, workload_selectors: &Selectors) -> Vec<Selector> {
        self.selectors
            .difference(workload_selectors)
            .cloned()
            .collect()
    }
}

/// Checks that approvers, policies and auditors see the same text as relying parties. The ranges are explicit, because
/// Unicode's set of formatting characters changes with the compiler.
fn check_visible_text(text: &str) -> Result<(), &'static str> {
    let is_invisible = |c: char| {
        c.is_control()
            || matches!(u32::from(c), 0xad | 0x61c | 0xfeff)
            || matches!(u32::from(c), 0x200b..=0x200f | 0x2028..=0x202e | 0x2060..=0x206f)
    };
    if text.contains(is_invisible) {
        return Err("contains a control character or an invisible character");
    }
    // The audit log would redact the token.
    if text.contains("/join_token/") {
        return Err("contains the path of a join token; use the node's alias");
    }
    Ok(())
}

fn validate_ttl(field_name: &'static str, ttl: Option<Duration>) -> Result<(), EntryError> {
    let Some(ttl) = ttl else { return Ok(()) };
    let whole = ttl.subsec_nanos() == 0;
    if whole && (Duration::from_secs(1)..=ENTRY_TTL_MAX).contains(&ttl) {
        return Ok(());
    }
    Err(EntryError::InvalidTtl { field_name })
}

/// Returns true if `name` is allowed as a DNS name in a certificate. Labels consist of letters, digits, hyphens and
/// underscores (which Kubernetes and others use), and the first label may be a `*` wildcard.
#[must_use]
pub fn is_dns_name(name: &str) -> bool {
    let labels = match name.strip_prefix("*.") {
        // Wildcards that cover an entire top-level domain are rejected by all verifiers.
        Some(rest) if rest.contains('.') => rest,
        Some(_) => return false,
        None => name,
    };
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && labels.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn domain() -> TrustDomain {
        TrustDomain::parse("example.org").unwrap()
    }

    fn entry() -> RegistrationEntry {
        RegistrationEntry {
            id: EntryId::parse("e-1").unwrap(),
            revision: 0,
            spiffe_id: "spiffe://example.org/web".parse().unwrap(),
            parent_id: "spiffe://example.org/spire/agent/join_token/t"
                .parse()
                .unwrap(),
            selectors: [Selector::parse("unix:uid:1000").unwrap()].into(),
            x509_svid_ttl: None,
            jwt_svid_ttl: None,
            federates_with: BTreeSet::new(),
            admin: false,
            downstream: false,
            expires_at: None,
            dns_names: Vec::new(),
            store_svid: false,
            hint: String::new(),
            created_at: Timestamp::UNIX_EPOCH,
            disable_x509_svid_prefetch: false,
            jwt_svid_include_jti: false,
            key_type: KeyType::default(),
            require_post_quantum: false,
            owner: String::new(),
            jwt_claims: FixedClaims::default(),
            subject: FixedSubject::default(),
        }
    }

    fn fault(change: impl FnOnce(&mut RegistrationEntry)) -> Result<(), EntryError> {
        let mut changed = entry();
        change(&mut changed);
        changed.validate(&domain())
    }

    #[test]
    fn a_plain_entry_is_valid() {
        assert_eq!(entry().validate(&domain()), Ok(()));
    }

    #[test]
    fn id_n4_an_entry_for_another_trust_domain_is_refused() {
        let foreign = fault(|e| e.spiffe_id = "spiffe://other.test/x".parse().unwrap());
        assert!(
            matches!(foreign, Err(EntryError::ForeignSpiffeId { .. })),
            "{foreign:?}"
        );
        let parent = fault(|e| e.parent_id = "spiffe://other.test/node".parse().unwrap());
        assert!(
            matches!(parent, Err(EntryError::ForeignParentId { .. })),
            "{parent:?}"
        );
    }

    #[test]
    fn id_n6_an_entry_for_the_trust_domain_itself_is_refused() {
        let bare = fault(|e| e.spiffe_id = "spiffe://example.org".parse().unwrap());
        assert!(
            matches!(bare, Err(EntryError::SpiffeIdWithoutPath { .. })),
            "{bare:?}"
        );
        let parent = fault(|e| e.parent_id = "spiffe://example.org".parse().unwrap());
        assert!(
            matches!(parent, Err(EntryError::ParentIdWithoutPath { .. })),
            "{parent:?}"
        );
    }

    #[test]
    fn id_n5_an_entry_that_federates_with_its_own_domain_is_refused() {
        let own = fault(|e| e.federates_with = [domain()].into());
        assert_eq!(
            own,
            Err(EntryError::FederatesWithSelf {
                trust_domain: domain()
            })
        );
    }

    #[test]
    fn an_entry_cannot_hand_out_a_reserved_identity() {
        for reserved in [
            "spiffe://example.org/spire",
            "spiffe://example.org/spire/server",
        ] {
            let refused = fault(|e| e.spiffe_id = reserved.parse().unwrap());
            assert!(
                matches!(refused, Err(EntryError::ReservedSpiffeId { .. })),
                "{reserved}"
            );
        }
        assert_eq!(
            fault(|e| e.spiffe_id = "spiffe://example.org/spirea".parse().unwrap()),
            Ok(())
        );
    }

    #[test]
    fn selectors_are_needed_bounded_and_of_one_kind_for_a_store() {
        assert_eq!(fault(|e| e.selectors.clear()), Err(EntryError::NoSelector));
        let many = |count: u32| {
            fault(|e| {
                e.selectors = (0..count)
                    .map(|n| Selector::new("k", n.to_string()).unwrap())
                    .collect();
            })
        };
        assert_eq!(many(256), Ok(()));
        assert_eq!(
            many(257),
            Err(EntryError::TooManyItems {
                list_name: "selectors",
                count: 257
            })
        );
        let mixed = |e: &mut RegistrationEntry| {
            e.selectors
                .insert(Selector::parse("docker:label:a").unwrap());
        };
        assert_eq!(fault(mixed), Ok(()));
        let stored = fault(|e| {
            mixed(e);
            e.store_svid = true;
        });
        assert_eq!(stored, Err(EntryError::MixedStoreSelectors));
    }

    #[test]
    fn ttls_are_whole_seconds_within_bounds() {
        for (ttl, good) in [
            (Duration::from_secs(1), true),
            (Duration::from_secs(30), true),
            (ENTRY_TTL_MAX, true),
            (Duration::ZERO, false),
            (Duration::from_millis(1_500), false),
            (ENTRY_TTL_MAX + Duration::from_secs(1), false),
        ] {
            assert_eq!(
                fault(|e| e.x509_svid_ttl = Some(ttl)).is_ok(),
                good,
                "{ttl:?}"
            );
            assert_eq!(
                fault(|e| e.jwt_svid_ttl = Some(ttl)).is_ok(),
                good,
                "{ttl:?}"
            );
        }
    }

    #[test]
    fn wla_55_a_hint_is_limited_in_bytes() {
        assert_eq!(fault(|e| e.hint = "é".repeat(512)), Ok(()));
        let long = fault(|e| e.hint = "é".repeat(513));
        assert_eq!(long, Err(EntryError::HintTooLong { length: 1_026 }));
    }

    #[test]
    fn only_ml_dsa_entries_can_require_post_quantum_and_they_cannot_be_downstream() {
        for key_type in KeyType::ALL {
            assert_eq!(KeyType::from_field(key_type.as_field()), Ok(key_type));
            let required = fault(|e| (e.key_type, e.require_post_quantum) = (key_type, true));
            assert_eq!(required.is_ok(), key_type == KeyType::MlDsa65);
            let downstream = fault(|e| (e.key_type, e.downstream) = (key_type, true));
            assert_eq!(downstream.is_ok(), key_type != KeyType::MlDsa65);
        }
        let alias = fault(|e| {
            (e.key_type, e.parent_id) = (KeyType::EcP384, SpiffeId::server_id(&domain()))
        });
        assert_eq!(alias, Err(EntryError::AliasWithKeyType));
        assert!("ed25519".parse::<KeyType>().is_err());
    }

    #[test]
    fn dns_names_are_checked() {
        for good in [
            "a",
            "web.example.org",
            "*.example.org",
            "a_b.svc",
            "1.2",
            "WEB",
        ] {
            assert!(is_dns_name(good), "{good}");
        }
        let long = format!("{}.org", "a".repeat(64));
        let longest = [&*"a".repeat(63); 4].join(".");
        for bad in [
            "", ".", "a.", ".a", "a..b", "-a", "a-", "*", "*.org", "a.*.b", "a b", "é", &long,
        ] {
            assert!(!is_dns_name(bad), "{bad}");
        }
        assert_eq!(longest.len(), 255);
        assert!(!is_dns_name(&longest));
        let named = fault(|e| e.dns_names = vec!["ok".into(), "not ok".into()]);
        assert_eq!(
            named,
            Err(EntryError::InvalidDnsName {
                name: "not ok".into()
            })
        );
    }

    #[test]
    fn an_entry_id_is_short_and_plain() {
        for good in ["a", "A.b-c_9", &*"x".repeat(255)] {
            assert_eq!(EntryId::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", "a b", "a/b", "é", "a\n", &*"x".repeat(256)] {
            assert_eq!(EntryId::parse(bad), Err(EntryIdError), "{bad:?}");
        }
    }

    #[test]
    fn an_entry_matches_when_none_of_its_selectors_is_missing() {
        let (uid, gid) = (
            Selector::parse("unix:uid:1000").unwrap(),
            Selector::parse("unix:gid:1").unwrap(),
        );
        let mut entry = entry();
        assert!(entry.matches(&[uid.clone(), gid.clone()].into()));
        entry.selectors.insert(gid.clone());
        assert!(!entry.matches(&[uid.clone()].into()));
        assert_eq!(entry.missing_selectors(&[uid].into()), [gid]);
        entry.selectors.clear();
        assert!(!entry.matches(&Selectors::new()));
    }

    proptest! {
        #[test]
        fn matching_is_having_nothing_missing(workload_selectors in proptest::collection::btree_set("[a-d]", 0..4),
                                              want in proptest::collection::btree_set("[a-d]", 1..4)) {
            let selectors = |values: BTreeSet<String>| -> Selectors {
                values.into_iter().map(|v| Selector::new("k", v).unwrap()).collect()
            };
            let mut entry = entry();
            entry.selectors = selectors(want);
            let workload_selectors = selectors(workload_selectors);
            prop_assert_eq!(entry.matches(&workload_selectors), entry.missing_selectors(&workload_selectors).is_empty());
        }
    }
}
