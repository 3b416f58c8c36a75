//! Parsing and construction of SPIFFE IDs.
//!
//! A [`SpiffeId`] consists of `spiffe://`, a trust domain and a path. It is at most 2048 bytes long and must be in the
//! canonical form required by the specification. No decoding or normalisation is performed, so identities can be
//! compared as strings and an ID is displayed exactly as it was parsed.
//!
//! We deliberately avoid a general URI parser. It would resolve dot segments, drop empty ports and apply
//! percent-encoding, each of which can turn one identity into another.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use crate::random_id::OperatorId;
use crate::trust_domain::TrustDomain;

/// Maximum length of a SPIFFE ID in bytes. The specification requires support up to this length (section 2.3), and we
/// reject longer IDs everywhere (decision A-5).
pub const SPIFFE_ID_BYTES_MAX: usize = 2_048;

const SCHEME: &str = "spiffe://";
const SERVER_PATH: &str = "/spire/server";
const AGENT_PREFIX: &str = "/spire/agent";
const RESERVED_ROOT: &str = "/spire";
const ISSUER_PREFIX: &str = "/spire/issuer/";
const OPERATORS_ROOT: &str = "/mintmark";
/// The path prefix of operator IDs.
pub const OPERATOR_PREFIX: &str = "/mintmark/operator/";

/// A SPIFFE ID, such as `spiffe://example.org/web`.
///
/// ```
/// use mintmark_identity::spiffe_id::SpiffeId;
///
/// let id = SpiffeId::parse("spiffe://example.org/web")?;
/// assert_eq!(id.trust_domain().as_str(), "example.org");
/// assert_eq!(id.path(), "/web");
/// # Ok::<(), mintmark_identity::spiffe_id::SpiffeIdError>(())
/// ```
#[derive(Clone)]
pub struct SpiffeId {
    text: Arc<str>,
    trust_domain: TrustDomain,
}

/// An error parsing a SPIFFE ID or a trust domain name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpiffeIdError {
    /// The string does not start with `spiffe://` in lower case.
    #[error("scheme is missing or is not \"spiffe://\" in lower case")]
    WrongScheme,
    /// The trust domain is empty.
    #[error("trust domain is missing")]
    MissingTrustDomain,
    /// The trust domain has more than 255 bytes.
    #[error("trust domain has {length} bytes; at most 255 are allowed")]
    TrustDomainTooLong {
        /// In bytes.
        length: usize,
    },
    /// The trust domain contains upper-case letters.
    #[error("trust domain contains upper-case letters; write it in lower case")]
    TrustDomainUpperCase,
    /// The trust domain contains a character outside `a-z0-9.-_`.
    #[error("trust domain contains {character:?}; only a-z, 0-9, '.', '-' and '_' are allowed")]
    TrustDomainCharacter {
        /// The first such character.
        character: char,
    },
    /// The trust domain is preceded by user information.
    #[error("user information before the trust domain is not allowed")]
    UserInfo,
    /// The trust domain is followed by a port.
    #[error("a port after the trust domain is not allowed")]
    Port,
    /// The ID has a query, even if empty.
    #[error("a query is not allowed")]
    Query,
    /// The ID has a fragment, even if empty.
    #[error("a fragment is not allowed")]
    Fragment,
    /// The ID contains a percent sign.
    #[error("percent-encoding is not allowed")]
    PercentEncoded,
    /// A standalone path does not start with a slash.
    #[error("path does not begin with a slash")]
    PathWithoutSlash,
    /// The path has an empty segment.
    #[error("path contains an empty segment")]
    EmptySegment,
    /// A segment is `.` or `..`.
    #[error("path contains a \".\" or \"..\" segment")]
    DotSegment,
    /// The path ends with a slash.
    #[error("path ends with a slash")]
    TrailingSlash,
    /// A segment contains a character outside `A-Za-z0-9.-_`.
    #[error("path contains {character:?}; only A-Z, a-z, 0-9, '.', '-' and '_' are allowed")]
    PathCharacter {
        /// The first such character.
        character: char,
    },
    /// The ID has more than 2048 bytes.
    #[error("SPIFFE ID has {length} bytes; at most 2048 are allowed")]
    TooLong {
        /// In bytes.
        length: usize,
    },
}

impl SpiffeId {
    /// Parses a SPIFFE ID without case folding or normalisation.
    ///
    /// # Errors
    /// If `text` is not a valid SPIFFE ID.
    pub fn parse(text: &str) -> Result<Self, SpiffeIdError> {
        let rest = text
            .strip_prefix(SCHEME)
            .ok_or(SpiffeIdError::WrongScheme)?;
        if text.len() > SPIFFE_ID_BYTES_MAX {
            return Err(SpiffeIdError::TooLong { length: text.len() });
        }
        // Check the raw string, so that an empty query or fragment is rejected too.
        if rest.contains('#') {
            return Err(SpiffeIdError::Fragment);
        }
        if rest.contains('?') {
            return Err(SpiffeIdError::Query);
        }
        let path_at = rest.find('/').unwrap_or(rest.len());
        let (name, path) = rest.split_at(path_at);
        let trust_domain = TrustDomain::parse(name)?;
        check_path(path)?;
        Ok(Self {
            text: Arc::from(text),
            trust_domain,
        })
    }

    /// Builds the ID with `path` in `trust_domain`. An empty path yields the ID of the trust domain itself.
    ///
    /// # Errors
    /// If the path is invalid, or [`SpiffeIdError::TooLong`].
    pub fn from_path(trust_domain: &TrustDomain, path: &str) -> Result<Self, SpiffeIdError> {
        check_path(path)?;
        let text = format!("{SCHEME}{trust_domain}{path}");
        if text.len() > SPIFFE_ID_BYTES_MAX {
            return Err(SpiffeIdError::TooLong { length: text.len() });
        }
        Ok(Self {
            text: Arc::from(text),
            trust_domain: trust_domain.clone(),
        })
    }

    /// Builds an ID from path segments. An empty list yields the ID of the trust domain itself.
    ///
    /// # Errors
    /// Fails if a segment is invalid, for example because it contains a slash. Returns [`SpiffeIdError::TooLong`] if
    /// the resulting ID is too long.
    pub fn from_segments(
        trust_domain: &TrustDomain,
        segments: &[&str],
    ) -> Result<Self, SpiffeIdError> {
        let mut path = String::new();
        for segment in segments {
            check_segment(segment)?;
            path.push('/');
            path.push_str(segment);
        }
        Self::from_path(trust_domain, &path)
    }

    /// The identity that every server of a trust domain presents to its agents.
    #[must_use]
    pub fn server_id(trust_domain: &TrustDomain) -> Self {
        Self::with_known_path(trust_domain, SERVER_PATH)
    }

    /// Builds the identity of an attested node: `/spire/agent/<method>/<tail>`.
    ///
    /// # Errors
    /// Fails unless `method` is a single valid segment and `tail` consists of one or more valid segments.
    pub fn agent_id(
        trust_domain: &TrustDomain,
        method: &str,
        tail: &str,
    ) -> Result<Self, SpiffeIdError> {
        check_segment(method)?;
        Self::from_path(trust_domain, &format!("{AGENT_PREFIX}/{method}/{tail}"))
    }

    /// Builds the identity of an operator: `/mintmark/operator/<id>`.
    #[must_use]
    pub fn operator_id(trust_domain: &TrustDomain, operator: &OperatorId) -> Self {
        let text = format!("{SCHEME}{trust_domain}{OPERATOR_PREFIX}{operator}");
        Self {
            text: Arc::from(text),
            trust_domain: trust_domain.clone(),
        }
    }

    /// Builds the parent ID of a token issuer's entries: `/spire/issuer/<name>`. No SVID is ever issued for it.
    ///
    /// # Errors
    /// If `name` is not one valid segment.
    pub fn token_issuer_id(trust_domain: &TrustDomain, name: &str) -> Result<Self, SpiffeIdError> {
        check_segment(name)?;
        Self::from_path(trust_domain, &format!("{ISSUER_PREFIX}{name}"))
    }

    /// Returns the token issuer's name if this ID is an issuer's parent ID.
    #[must_use]
    pub fn token_issuer(&self) -> Option<&str> {
        let name = self.path().strip_prefix(ISSUER_PREFIX)?;
        (!name.contains('/')).then_some(name)
    }

    pub(crate) fn trust_domain_id(trust_domain: &TrustDomain) -> Self {
        Self::with_known_path(trust_domain, "")
    }

    /// Skips validation. Only for this module's constant paths, which fit even with a 255-byte trust domain.
    fn with_known_path(trust_domain: &TrustDomain, path: &'static str) -> Self {
        let text = format!("{SCHEME}{trust_domain}{path}");
        Self {
            text: Arc::from(text),
            trust_domain: trust_domain.clone(),
        }
    }

    /// Returns the ID as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Reuses the allocation of `trust_domain` for this ID's trust domain name, if the two are equal.
    #[must_use]
    pub fn with_shared_trust_domain(self, trust_domain: &TrustDomain) -> Self {
        if self.trust_domain != *trust_domain {
            return self;
        }
        Self {
            trust_domain: trust_domain.clone(),
            ..self
        }
    }

    /// The trust domain that the ID belongs to.
    #[must_use]
    pub const fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// The path with its leading slash, or the empty string.
    #[must_use]
    pub fn path(&self) -> &str {
        let path_at = SCHEME
            .len()
            .saturating_add(self.trust_domain.as_str().len());
        self.text.get(path_at..).unwrap_or_default()
    }

    /// Returns true if the ID has a path, which is required for workload SVIDs.
    #[must_use]
    pub fn has_path(&self) -> bool {
        !self.path().is_empty()
    }

    /// Whether the ID belongs to `trust_domain`.
    #[must_use]
    pub fn is_member_of(&self, trust_domain: &TrustDomain) -> bool {
        self.trust_domain == *trust_domain
    }

    /// Returns true for `/spire` and paths under it, which are reserved for servers and agents.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.is_at_or_below(RESERVED_ROOT)
    }

    /// Returns true for `/mintmark` and paths under it, which are reserved for operators.
    #[must_use]
    pub fn is_for_operators(&self) -> bool {
        self.is_at_or_below(OPERATORS_ROOT)
    }

    fn is_at_or_below(&self, root: &str) -> bool {
        self.path()
            .strip_prefix(root)
            .is_some_and(|below| below.is_empty() || below.starts_with('/'))
    }

    /// Returns the operator's ID if this is the identity of an operator.
    #[must_use]
    pub fn operator(&self) -> Option<OperatorId> {
        self.path().strip_prefix(OPERATOR_PREFIX)?.parse().ok()
    }

    /// Whether this is the ID of an attested node, `/spire/agent/…`.
    #[must_use]
    pub fn is_agent(&self) -> bool {
        self.path()
            .strip_prefix(AGENT_PREFIX)
            .is_some_and(|below| below.starts_with('/'))
    }

    /// Whether this is the SPIFFE ID used by the trust domain's servers.
    #[must_use]
    pub fn is_server(&self) -> bool {
        self.path() == SERVER_PATH
    }
}

/// Validates a possibly empty path against SPIFFE-ID section 2.2.
pub(crate) fn check_path(path: &str) -> Result<(), SpiffeIdError> {
    if path.is_empty() {
        return Ok(());
    }
    let segments = path
        .strip_prefix('/')
        .ok_or(SpiffeIdError::PathWithoutSlash)?;
    let mut rest = segments.split('/').peekable();
    while let Some(segment) = rest.next() {
        if segment.is_empty() && rest.peek().is_none() {
            return Err(SpiffeIdError::TrailingSlash);
        }
        check_segment(segment)?;
    }
    Ok(())
}

fn check_segment(segment: &str) -> Result<(), SpiffeIdError> {
    if segment.is_empty() {
        return Err(SpiffeIdError::EmptySegment);
    }
    if segment == "." || segment == ".." {
        return Err(SpiffeIdError::DotSegment);
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    match segment.chars().find(|&c| !allowed(c)) {
        None => Ok(()),
        Some('%') => Err(SpiffeIdError::PercentEncoded),
        Some(character) => Err(SpiffeIdError::PathCharacter { character }),
    }
}

// Equality, ordering and hashing use only the string, because it determines the trust domain and because `Borrow`
// requires them to be consistent with `str`.
impl PartialEq for SpiffeId {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for SpiffeId {}

impl PartialOrd for SpiffeId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SpiffeId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.text.cmp(&other.text)
    }
}

impl Hash for SpiffeId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl Borrow<str> for SpiffeId {
    fn borrow(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SpiffeId({self})")
    }
}

impl FromStr for SpiffeId {
    type Err = SpiffeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

impl From<&TrustDomain> for SpiffeId {
    fn from(trust_domain: &TrustDomain) -> Self {
        trust_domain.id()
    }
}
