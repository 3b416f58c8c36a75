//! The location of an archive, and the settings for reaching it.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use mintmark_cloud::aws::s3::{S3Encryption, S3Location};
use mintmark_runtime::environment::Environment;

use crate::layout::{is_name, join};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveUrl {
    Directory(PathBuf),
    /// `prefix` may be empty, and has no leading or trailing slash.
    S3 {
        bucket: String,
        prefix: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveUrlError {
    #[error("an archive URL must be file:///ABSOLUTE/PATH or s3://BUCKET/PREFIX")]
    Form,
    #[error(
        "the bucket and each segment of the prefix must consist of letters, digits, `-`, `_` and `.`, and must not start with `.`"
    )]
    Name,
}

impl FromStr for ArchiveUrl {
    type Err = ArchiveUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim_end_matches('/').split_once("://") {
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            Some(("s3", path)) if path.split('/').all(is_name) => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                Ok(Self::S3 {
                    bucket: bucket.to_owned(),
                    prefix: prefix.to_owned(),
                })
            }
            Some(("s3", _)) => Err(ArchiveUrlError::Name),
            _ => Err(ArchiveUrlError::Form),
        }
    }
}

impl fmt::Display for ArchiveUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "file://{}", path.display()),
            Self::S3 { bucket, prefix } => {
                write!(f, "s3://{}", join(bucket, prefix).trim_end_matches('/'))
            }
        }
    }
}

impl ArchiveUrl {
    /// Splits the URL into its parent and its last segment.
    pub(crate) fn split_last(&self) -> Option<(Self, &str)> {
        match self {
            Self::Directory(path) => Some((
                Self::Directory(path.parent()?.into()),
                path.file_name()?.to_str()?,
            )),
            Self::S3 { bucket, prefix } => {
                let (parent, name) = prefix.rsplit_once('/').unwrap_or(("", prefix));
                Some((
                    Self::S3 {
                        bucket: bucket.clone(),
                        prefix: parent.to_owned(),
                    },
                    name,
                ))
            }
        }
    }
}

/// `[audit.archive]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveConfig {
    pub url: ArchiveUrl,
    /// An S3-compatible server; default: `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, or AWS.
    pub endpoint: Option<String>,
    /// Default: `AWS_REGION`, or the region that the bucket reports.
    pub region: Option<String>,
    /// Replaces the system's root certificates.
    pub ca_file: Option<PathBuf>,
    pub encryption: S3Encryption,
    /// Whether the server only reads, as in a restore drill.
    pub read_only: bool,
    /// The minimum time between two archived checkpoints.
    pub interval: Duration,
    /// Provides the defaults above, and selects the credential source.
    pub environment: Environment,
}

impl ArchiveConfig {
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

    /// Returns a configuration that takes all other settings from this process's environment.
    #[must_use]
    pub fn from_url(url: ArchiveUrl) -> Self {
        Self {
            url,
            endpoint: None,
            region: None,
            ca_file: None,
            encryption: S3Encryption::default(),
            read_only: false,
            interval: Self::DEFAULT_INTERVAL,
            environment: Environment::from_process(),
        }
    }

    /// Validates the settings that apply to buckets.
    ///
    /// # Errors
    /// A description of the invalid setting.
    pub fn check(&self) -> Result<(), String> {
        match &self.url {
            ArchiveUrl::S3 { bucket, .. } => self.location(bucket).map(drop),
            _ if self.endpoint.is_some() || self.region.is_some() || self.ca_file.is_some() || self.encryption != S3Encryption::default() => {
                Err("`endpoint`, `region`, `ca_file`, `sse` and `sse_kms_key_id` apply only to an s3:// URL".to_owned())
            }
            ArchiveUrl::Directory(_) => Ok(()),
        }
    }

    pub(crate) fn location(&self, bucket: &str) -> Result<S3Location, String> {
        let (endpoint, region) = (self.endpoint.as_deref(), self.region.as_deref());
        S3Location::new(bucket, endpoint, region, &self.environment)
    }
}
