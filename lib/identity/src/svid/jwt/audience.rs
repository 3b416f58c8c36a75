//! The audience of a token.
//!
//! An [`Audience`] contains at least one value, and no value is empty. This makes "any audience" unrepresentable, so
//! the check cannot be skipped by accident. Values are compared byte for byte.

use sha2::{Digest as _, Sha256};

use crate::spiffe_id::SpiffeId;

/// Maximum number of values in an audience, which bounds the size of a token.
pub const AUDIENCE_VALUES_MAX: usize = 64;
/// Maximum length of a value in bytes, enough for any SPIFFE ID.
pub const AUDIENCE_VALUE_BYTES_MAX: usize = 2_048;

/// One or more distinct recipients of a token, in the order given.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Audience(Vec<String>);

/// An error constructing an audience.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AudienceError {
    /// There is no value.
    #[error("audience is empty; name at least one recipient")]
    Empty,
    /// A value is the empty string.
    #[error("audience contains an empty value")]
    EmptyValue,
    /// There are more than 64 values.
    #[error("audience has {count} values; at most 64 are allowed")]
    TooMany {
        /// How many were given.
        count: usize,
    },
    /// A value has more than 2048 bytes.
    #[error("audience contains a value of {length} bytes; at most 2048 are allowed")]
    TooLong {
        /// In bytes.
        length: usize,
    },
}

impl Audience {
    /// Creates an audience from these values, dropping duplicates.
    ///
    /// # Errors
    /// Fails if there are no values or too many values, or if any value is empty or too long.
    pub fn new<I>(values: I) -> Result<Self, AudienceError>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        let mut audience: Vec<String> = Vec::new();
        for (index, value) in values.into_iter().enumerate() {
            let value = value.into();
            if index >= AUDIENCE_VALUES_MAX {
                return Err(AudienceError::TooMany {
                    count: index.saturating_add(1),
                });
            }
            if value.is_empty() {
                return Err(AudienceError::EmptyValue);
            }
            if value.len() > AUDIENCE_VALUE_BYTES_MAX {
                return Err(AudienceError::TooLong {
                    length: value.len(),
                });
            }
            if !audience.contains(&value) {
                audience.push(value);
            }
        }
        if audience.is_empty() {
            Err(AudienceError::Empty)
        } else {
            Ok(Self(audience))
        }
    }

    /// The values, at least one.
    #[must_use]
    pub fn values(&self) -> &[String] {
        &self.0
    }

    /// Whether `value` is one of the recipients.
    #[must_use]
    pub fn contains(&self, value: &str) -> bool {
        self.0.iter().any(|own| own == value)
    }

    /// Returns the SHA-256 of the length-prefixed values, which commits to the audience without disclosing it.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        for value in &self.0 {
            hasher.update((value.len() as u64).to_be_bytes());
            hasher.update(value.as_bytes());
        }
        hasher.finalize().into()
    }

    /// Returns a warning if the audience is broad enough for one recipient to replay the token to another, or `None`
    /// for a single recipient (JWT-SVID section 3.2).
    #[must_use]
    pub fn scope_warning(&self) -> Option<String> {
        if self.0.len() > 1 {
            let count = self.0.len();
            return Some(format!(
                "audience has {count} recipients: each of them can present the token to the others"
            ));
        }
        let wide = |value: &&String| SpiffeId::parse(value).is_ok_and(|id| !id.has_path());
        let value = self.0.iter().find(wide)?;
        Some(format!(
            "audience {value} is a whole trust domain: any service in it can present the token \
             to any other"
        ))
    }
}
