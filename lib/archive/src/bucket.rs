//! An archive under a prefix of an S3 bucket.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_cloud::CloudError;
use mintmark_cloud::aws::AwsClient;
use mintmark_cloud::aws::s3::{S3Bucket, S3Error};
use mintmark_runtime::Host;

use crate::layout::{is_name, join};
use crate::{ArchiveConfig, ArchiveUrl, Created, OBJECT_BYTES_MAX, ObjectError, ObjectStore};

#[derive(Debug)]
pub(crate) struct BucketStore {
    bucket: S3Bucket,
    prefix: String,
    url: ArchiveUrl,
    /// Set once the server has rejected `If-None-Match`.
    lacks_conditions: AtomicBool,
}

impl BucketStore {
    pub(crate) fn new(
        host: &Host,
        config: &ArchiveConfig,
        bucket: &str,
        prefix: &str,
    ) -> Result<Self, ObjectError> {
        let location = config.location(bucket).map_err(ObjectError::Unavailable)?;
        let client = AwsClient::new(host, &config.environment);
        Ok(Self {
            bucket: S3Bucket::new(
                client,
                location,
                config.ca_file.clone(),
                config.encryption.clone(),
                OBJECT_BYTES_MAX,
            ),
            prefix: prefix.to_owned(),
            url: config.url.clone(),
            lacks_conditions: AtomicBool::new(false),
        })
    }

    fn error(&self, verb: &str, path: &str, error: &S3Error) -> ObjectError {
        let text = format!("cannot {verb} {}/{path}: {error}", self.url);
        match error {
            // Without the permission to list, S3 also returns 403 for an object that does not exist.
            S3Error::Cloud(CloudError::Rejected { code, .. }) if code == "AccessDenied" => {
                let advice = match verb {
                    "write" => {
                        "servers need s3:PutObject, and `audit.archive.sse` if the bucket's policy requires an encryption header"
                    }
                    "delete" => "servers need s3:DeleteObject",
                    _ => "readers need s3:GetObject and s3:ListBucket",
                };
                ObjectError::Refused(format!("{text}; {advice}"))
            }
            S3Error::Cloud(CloudError::Rejected { .. }) | S3Error::Exists => {
                ObjectError::Refused(text)
            }
            _ => ObjectError::Unavailable(text),
        }
    }
}

#[async_trait]
impl ObjectStore for BucketStore {
    async fn get(&self, path: &str) -> Result<Option<Bytes>, ObjectError> {
        match self.bucket.get(&join(&self.prefix, path)).await {
            Ok(content) => Ok(Some(content)),
            Err(S3Error::NoSuchKey) => Ok(None),
            Err(S3Error::TooLarge) => Ok(Some(Bytes::new())),
            Err(error) if error.is_unreadable_object() => Err(ObjectError::Unreadable {
                path: path.to_owned(),
                message: format!("cannot read {}/{path}: {error}", self.url),
            }),
            Err(error) => Err(self.error("read", path, &error)),
        }
    }

    async fn create(&self, path: &str, content: Bytes) -> Result<Created, ObjectError> {
        if !self.lacks_conditions.load(Ordering::Relaxed) {
            match self
                .bucket
                .put(&join(&self.prefix, path), content.clone(), true)
                .await
            {
                Ok(()) => return Ok(Created::New),
                Err(S3Error::Exists) => return Ok(Created::Exists),
                Err(error) if error.may_reject_a_header() => {}
                Err(error) => return Err(self.error("write", path, &error)),
            }
        }
        if self.get(path).await?.is_some() {
            return Ok(Created::Exists);
        }
        self.replace(path, content).await?;
        self.lacks_conditions.store(true, Ordering::Relaxed);
        Ok(Created::New)
    }

    async fn replace(&self, path: &str, content: Bytes) -> Result<(), ObjectError> {
        let written = self
            .bucket
            .put(&join(&self.prefix, path), content, false)
            .await;
        written.map_err(|error| self.error("write", path, &error))
    }

    async fn delete(&self, path: &str) -> Result<(), ObjectError> {
        let deleted = self.bucket.delete(&join(&self.prefix, path)).await;
        deleted.map_err(|error| self.error("delete", path, &error))
    }

    async fn list_after(
        &self,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, ObjectError> {
        let prefix = join(&self.prefix, &join(directory, ""));
        let listed = self.bucket.list(&prefix, after, limit).await;
        let mut names = listed.map_err(|error| self.error("list", directory, &error))?;
        names.retain(|name| is_name(name) && name.as_str() > after);
        Ok(names)
    }
}
