//! Trust domain names.
//!
//! A [`TrustDomain`] is 1 to 255 bytes of `a-z`, `0-9`, `.`, `-` and `_` (SPIFFE-ID section 2.1), and names are
//! compared byte for byte. A name is never treated as a DNS name or an address: the specification defines no lookup,
//! IDNA or suffix matching.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::spiffe_id::{SpiffeId, SpiffeIdError};

/// Maximum length of a trust domain name in bytes (SPIFFE-ID section 2.3).
pub const TRUST_DOMAIN_MAX: usize = 255;

/// The name of a trust domain, such as `example.org`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TrustDomain(Arc<str>);

impl TrustDomain {
    /// Parses a bare name.
    ///
    /// # Errors
    /// Fails if the name is invalid. Uppercase letters are rejected rather than lowercased (decision A-1).
    pub fn parse(name: &str) -> Result<Self, SpiffeIdError> {
        check_name(name)?;
        Ok(Self(Arc::from(name)))
    }

    /// Parses user input that is either a bare name or a SPIFFE ID, with or without a path.
    ///
    /// # Errors
    /// If `text` is neither a trust domain name nor a SPIFFE ID.
    pub fn from_id_or_name(text: &str) -> Result<Self, SpiffeIdError> {
        if text.contains(":/") {
            return SpiffeId::parse(text).map(|id| id.trust_domain().clone());
        }
        Self::parse(text)
    }

    /// The bare name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The SPIFFE ID of the trust domain itself, which has no path.
    #[must_use]
    pub fn id(&self) -> SpiffeId {
        SpiffeId::trust_domain_id(self)
    }

    /// Returns a warning if the name is valid in SPIFFE but does not look like a DNS name.
    ///
    /// Go's X.509 parser rejects a certificate whose URI host has an empty or malformed label. Warning when the name is
    /// chosen avoids mesh failures later.
    #[must_use]
    pub fn dns_like_warning(&self) -> Option<String> {
        let fault = self.0.split('.').find_map(|label| match label {
            "" => Some("has an empty label"),
            _ if label.len() > 63 => Some("has a label of more than 63 characters"),
            _ if label.contains('_') => Some("contains an underscore"),
            _ if label.starts_with('-') || label.ends_with('-') => {
                Some("has a label that starts or ends with a hyphen")
            }
            _ => None,
        })?;
        Some(format!(
            "trust domain {self} {fault}: SPIFFE allows it, but software that expects a DNS name \
             in certificates, such as programs written in Go, may refuse its SVIDs"
        ))
    }
}

/// Applies the rules of SPIFFE-ID section 2.1 to the part between `spiffe://` and the path.
pub(crate) fn check_name(name: &str) -> Result<(), SpiffeIdError> {
    if name.is_empty() {
        return Err(SpiffeIdError::MissingTrustDomain);
    }
    if name.len() > TRUST_DOMAIN_MAX {
        return Err(SpiffeIdError::TrustDomainTooLong { length: name.len() });
    }
    let allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-' | '_');
    match name.chars().find(|&c| !allowed(c)) {
        None => Ok(()),
        Some('%') => Err(SpiffeIdError::PercentEncoded),
        Some('@') => Err(SpiffeIdError::UserInfo),
        Some(':') => Err(SpiffeIdError::Port),
        Some('A'..='Z') => Err(SpiffeIdError::TrustDomainUpperCase),
        Some(character) => Err(SpiffeIdError::TrustDomainCharacter { character }),
    }
}

impl fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TrustDomain({self})")
    }
}

impl FromStr for TrustDomain {
    type Err = SpiffeIdError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::parse(name)
    }
}

impl Borrow<str> for TrustDomain {
    fn borrow(&self) -> &str {
        &self.0
    }
}
