//! Conversions between wire messages and the types of `mintmark-identity`, kept together so that each field's rule is
//! defined once.
//!
//! An invalid message yields a [`ConvertError`] that names the field. Conversion to the wire never fails, and a round
//! trip gives an equal value. Rules that depend on the trust domain or the replicated state are in
//! `RegistrationEntry::validate` and `ca-server`.

use std::time::Duration;

use mintmark_identity::bundle::JwtAuthorityError;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryIdError, FixedClaimsError, FixedSubjectError, KeyTypeError};
use mintmark_identity::federation::{EndpointProfileError, EndpointUrlError};
use mintmark_identity::random_id::RandomIdError;
use mintmark_identity::scope::ScopeError;
use mintmark_identity::selector::SelectorError;
use mintmark_identity::spiffe_id::SpiffeIdError;
use mintmark_identity::svid::x509::anchor::AnchorError;

pub mod agent;
#[cfg(feature = "governance")]
pub mod api_key;
pub mod bundle;
pub mod entry;
pub mod federation;
pub mod ids;
pub mod name_rules;
#[cfg(feature = "governance")]
pub mod operator;
pub mod svid;
#[cfg(feature = "governance")]
mod token_issuer;
#[cfg(feature = "governance")]
mod workload_secret;

/// A message has an invalid field.
#[derive(Debug, thiserror::Error)]
#[error("field {field} is not acceptable")]
pub struct ConvertError {
    /// Path of the field in the message, such as `selectors[2].value`.
    pub field: String,
    /// The reason why the field is invalid.
    #[source]
    pub reason: FieldProblem,
}

/// The reason why a field is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FieldProblem {
    /// A required field is not set.
    #[error("it is missing")]
    Missing,
    /// A count or timestamp is negative.
    #[error("it is negative")]
    Negative,
    /// A timestamp is too large to represent.
    #[error("it is too far in the future")]
    TimestampTooLarge,
    /// A byte string is too long.
    #[error("it has {actual} bytes; at most {limit} are allowed")]
    TooLong {
        /// The length in bytes.
        actual: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// A digest has the wrong length.
    #[error("it has {actual} bytes; a digest has 32")]
    WrongDigestLength {
        /// The length in bytes.
        actual: usize,
    },
    /// An earlier element has the same name.
    #[error("it is taken by an earlier element")]
    Duplicate,
    /// An invalid SPIFFE ID or trust domain.
    #[error(transparent)]
    SpiffeId(#[from] SpiffeIdError),
    /// An invalid selector.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// An invalid entry ID.
    #[error(transparent)]
    EntryId(#[from] EntryIdError),
    /// An unknown key type.
    #[error(transparent)]
    KeyType(#[from] KeyTypeError),
    /// Invalid JWT claims.
    #[error(transparent)]
    Claims(#[from] FixedClaimsError),
    /// An invalid X.509 subject.
    #[error(transparent)]
    Subject(#[from] FixedSubjectError),
    /// An invalid operator or grant ID.
    #[error(transparent)]
    RandomId(#[from] RandomIdError),
    /// An invalid scope.
    #[error(transparent)]
    Scope(#[from] ScopeError),
    /// An invalid secret name.
    #[cfg(feature = "governance")]
    #[error(transparent)]
    SecretName(#[from] mintmark_governance::workload_secret::SecretNameError),
    /// A certificate that cannot be used as a trust anchor.
    #[error(transparent)]
    Anchor(#[from] AnchorError),
    /// A key that cannot be used to verify tokens.
    #[error(transparent)]
    JwtAuthority(#[from] JwtAuthorityError),
    /// An invalid bundle endpoint URL.
    #[error("it {0}")]
    EndpointUrl(#[from] EndpointUrlError),
    /// An invalid bundle endpoint profile.
    #[error(transparent)]
    EndpointProfile(#[from] EndpointProfileError),
}

impl ConvertError {
    fn new(field: impl Into<String>, reason: impl Into<FieldProblem>) -> Self {
        Self {
            field: field.into(),
            reason: reason.into(),
        }
    }

    /// Prefixes the field path with `parent_field`, the field of the enclosing message.
    #[must_use]
    pub fn with_parent_field(mut self, parent_field: &str) -> Self {
        self.field = format!("{parent_field}.{}", self.field);
        self
    }

    /// Formats the field, the reason and its causes as one line, for a gRPC status message.
    #[must_use]
    pub fn full_message(&self) -> String {
        let mut line = format!("{}: {}", self.field, self.reason);
        let mut cause = std::error::Error::source(&self.reason);
        while let Some(deeper) = cause {
            line.push_str(": ");
            line.push_str(&deeper.to_string());
            cause = deeper.source();
        }
        line
    }
}

/// Converts a required message field.
fn required<'a, W, T>(field: &str, value: Option<&'a W>) -> Result<T, ConvertError>
where
    T: TryFrom<&'a W, Error = ConvertError>,
{
    let value = value.ok_or_else(|| ConvertError::new(field, FieldProblem::Missing))?;
    T::try_from(value).map_err(|error| error.with_parent_field(field))
}

/// Converts each element of a list. An error includes the element's index.
fn each<'a, W: 'a, T, C>(
    field: &str,
    values: impl IntoIterator<Item = &'a W>,
    convert: impl Fn(&'a W) -> Result<T, ConvertError>,
) -> Result<C, ConvertError>
where
    C: FromIterator<T>,
{
    values
        .into_iter()
        .enumerate()
        .map(|(position, value)| {
            convert(value).map_err(|mut error| {
                let inner = std::mem::take(&mut error.field);
                let dot = if inner.is_empty() { "" } else { "." };
                error.field = format!("{field}[{position}]{dot}{inner}");
                error
            })
        })
        .collect()
}

/// The largest second that [`Timestamp`] can represent.
const LAST_SECOND: i64 = i64::MAX / 1_000;

/// Converts a required timestamp in seconds.
fn seconds(field: &str, value: i64) -> Result<Timestamp, ConvertError> {
    match value {
        ..0 => Err(ConvertError::new(field, FieldProblem::Negative)),
        0..=LAST_SECOND => Ok(Timestamp::from_unix_secs(value)),
        _ => Err(ConvertError::new(field, FieldProblem::TimestampTooLarge)),
    }
}

/// Converts a timestamp in seconds, where 0 means "never".
fn optional_seconds(field: &str, value: i64) -> Result<Option<Timestamp>, ConvertError> {
    let time = seconds(field, value)?;
    Ok((value != 0).then_some(time))
}

/// Converts a required timestamp in milliseconds.
#[cfg(feature = "governance")]
fn millis(field: &str, value: i64) -> Result<Timestamp, ConvertError> {
    match value {
        ..0 => Err(ConvertError::new(field, FieldProblem::Negative)),
        _ => Ok(Timestamp::from_unix_millis(value)),
    }
}

/// Converts a timestamp in milliseconds, where 0 means "never".
#[cfg(feature = "governance")]
fn optional_millis(field: &str, value: i64) -> Result<Option<Timestamp>, ConvertError> {
    let time = millis(field, value)?;
    Ok((value != 0).then_some(time))
}

/// Converts a duration in seconds, where 0 means "the default".
fn optional_ttl(seconds: u64) -> Option<Duration> {
    (seconds != 0).then(|| Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    #[test]
    fn an_error_says_its_own_layer_and_keeps_the_cause() {
        let error =
            ConvertError::new("path", SpiffeIdError::TrailingSlash).with_parent_field("spiffe_id");
        assert_eq!(error.to_string(), "field spiffe_id.path is not acceptable");
        let cause = error.source().unwrap();
        assert_eq!(cause.to_string(), "path ends with a slash");
        assert_eq!(
            error.full_message(),
            "spiffe_id.path: path ends with a slash"
        );
    }

    #[test]
    fn times_are_bounded_on_both_sides() {
        let early = seconds("t", -1).unwrap_err();
        assert!(matches!(early.reason, FieldProblem::Negative), "{early:?}");
        let late = seconds("t", LAST_SECOND + 1).unwrap_err();
        assert!(
            matches!(late.reason, FieldProblem::TimestampTooLarge),
            "{late:?}"
        );
        for good in [0, 1, LAST_SECOND] {
            assert_eq!(seconds("t", good).unwrap().unix_secs(), good);
        }
        assert_eq!(optional_seconds("t", 0).unwrap(), None);
        assert_eq!(
            optional_seconds("t", 1).unwrap(),
            Some(Timestamp::from_unix_secs(1))
        );
    }
}
