//! A key in AWS KMS.

use std::borrow::Cow;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_cloud::Endpoint;
use mintmark_cloud::aws::{Arn, AwsClient, Region, Service};
use mintmark_identity::secret::SecretBytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::key::KeyErrors as _;
use crate::{
    ErrorKind, KeyContext, KeyService, KeyServiceError, PublicKey, SignatureAlgorithm, Wrapped,
};

/// KMS hashes messages up to this size itself.
const RAW_MESSAGE_MAX: usize = 4096;

/// `service = "aws_kms"`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AwsKmsConfig {
    /// The ARN or ID of a key, or the ARN or name (`alias/…`) of an alias.
    pub key: String,
    /// Defaults to the region in the ARN, and then to `AWS_REGION`.
    pub region: Option<String>,
    /// The URL of a FIPS or VPC endpoint.
    pub endpoint: Option<String>,
}

impl AwsKmsConfig {
    /// Validates the settings without contacting AWS.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<AwsKmsKey, KeyServiceError> {
        let invalid = |detail: &str| {
            KeyServiceError::new(ErrorKind::Misconfigured, name_of(&self.key), detail)
        };
        let arn = Arn::parse(&self.key).filter(|arn| arn.service == "kms");
        let id = arn.map_or(self.key.as_str(), |arn| {
            arn.resource.trim_start_matches("key/")
        });
        let is_alias = id
            .strip_prefix("alias/")
            .is_some_and(|name| !name.is_empty());
        let digits = id.trim_start_matches("mrk-").replace('-', "");
        if !is_alias && (digits.len() != 32 || hex::decode(digits).is_err()) {
            return Err(invalid("`key` must be an ARN, a key ID, or alias/NAME"));
        }
        let region = match (arn.map(|arn| arn.region), self.region.as_deref()) {
            (Some(one), Some(other)) if one != other => {
                return Err(invalid("`region` differs from the region in the ARN"));
            }
            (Some(name), _) | (None, Some(name)) => Region::parse(name),
            (None, None) => Region::from_environment(&context.environment),
        };
        let region =
            region.ok_or_else(|| invalid("`region` must name a region, such as eu-west-1"))?;
        let endpoint = match &self.endpoint {
            Some(url) => Endpoint::api(url).map_err(|error| format!("`endpoint`: {error}")),
            None => Service::Kms
                .endpoint(&region, &context.environment)
                .map_err(|error| error.to_string()),
        };
        Ok(AwsKmsKey {
            client: AwsClient::new(&context.host, &context.environment),
            endpoint: endpoint.map_err(|error| invalid(&error))?,
            region,
            key: self.key.clone(),
            is_alias,
        })
    }
}

fn name_of(key: &str) -> String {
    format!("AWS KMS key {key}")
}

/// A client for one key.
#[derive(Debug)]
pub struct AwsKmsKey {
    client: AwsClient,
    endpoint: Endpoint,
    region: Region,
    key: String,
    is_alias: bool,
}

/// The fields that we use from the four response types.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response<'a> {
    key_id: String,
    key_usage: Option<String>,
    #[serde(
        borrow,
        alias = "CiphertextBlob",
        alias = "Plaintext",
        alias = "PublicKey",
        alias = "Signature"
    )]
    data: Cow<'a, str>,
}

/// A decoded response.
struct Output {
    key_arn: String,
    key_usage: Option<String>,
    data: SecretBytes,
}

impl AwsKmsKey {
    async fn call(
        &self,
        operation: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<Output, KeyServiceError> {
        let request = Zeroizing::new(serde_json::to_vec(request).unwrap_or_default());
        let calling = self
            .client
            .kms(&self.endpoint, &self.region, operation, &request);
        let body = Box::pin(calling).await;
        let body = body.map_err(|error| self.cloud_error(&error, |_, code, _| kind_of(code)))?;
        let output = serde_json::from_slice(&body)
            .ok()
            .and_then(|response: Response<'_>| {
                Some(Output {
                    data: STANDARD.decode(&*response.data).ok()?.into(),
                    key_arn: response.key_id,
                    key_usage: response.key_usage,
                })
            });
        output.ok_or_else(|| {
            self.error(
                ErrorKind::InvalidResponse,
                format!("the response to {operation} is malformed"),
            )
        })
    }

    async fn decrypt(
        &self,
        key: &str,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let request = json!({
            "KeyId": key,
            "CiphertextBlob": STANDARD.encode(&wrapped.ciphertext),
            "EncryptionContext": encryption_context(associated_data),
        });
        Ok(self.call("Decrypt", &request).await?.data)
    }
}

#[async_trait]
impl KeyService for AwsKmsKey {
    fn name(&self) -> String {
        name_of(&self.key)
    }

    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Request<'a> {
            key_id: &'a str,
            plaintext: &'a str,
            encryption_context: Value,
        }
        let plaintext = Zeroizing::new(STANDARD.encode(plaintext));
        let request = Request {
            key_id: &self.key,
            plaintext: &plaintext,
            encryption_context: encryption_context(associated_data),
        };
        let output = self.call("Encrypt", &request).await?;
        Ok(Wrapped {
            key_id: output.key_arn,
            ciphertext: output.data.expose().to_vec(),
        })
    }

    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let error = match self.decrypt(&self.key, wrapped, associated_data).await {
            Ok(plaintext) => return Ok(plaintext),
            Err(error) => error,
        };
        // If the policy allows only the original key, an alias that now points to a different key results in an access
        // denial.
        let has_moved = error.kind == ErrorKind::KeyChanged
            || error.kind == ErrorKind::PermissionDenied
                && self.is_alias
                && self
                    .decrypt(&wrapped.key_id, wrapped, associated_data)
                    .await
                    .is_ok();
        if has_moved {
            let detail = format!("the data was encrypted with {}", wrapped.key_id);
            return Err(self.error(ErrorKind::KeyChanged, detail));
        }
        Err(error)
    }

    async fn public_key(&self) -> Result<PublicKey, KeyServiceError> {
        let output = self
            .call("GetPublicKey", &json!({ "KeyId": self.key }))
            .await?;
        if output.key_usage.as_deref() != Some("SIGN_VERIFY") {
            return Err(self.error(ErrorKind::WrongKeyType, "its key usage is not SIGN_VERIFY"));
        }
        PublicKey::from_spki(&self.name(), output.key_arn, output.data.expose().to_vec())
    }

    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let algorithm = match key.algorithm {
            SignatureAlgorithm::EcdsaP256Sha256 => "ECDSA_SHA_256",
            SignatureAlgorithm::EcdsaP384Sha384 => "ECDSA_SHA_384",
            SignatureAlgorithm::RsaPkcs1Sha256 => "RSASSA_PKCS1_V1_5_SHA_256",
            SignatureAlgorithm::MlDsa65 => "ML_DSA_SHAKE_256",
        };
        // Only the classical signature of a hybrid certificate has input that exceeds the limit, because that input
        // includes the ML-DSA signature.
        let (message_type, message) = match key.algorithm.digest(message) {
            _ if message.len() <= RAW_MESSAGE_MAX => ("RAW", message.to_vec()),
            Some(digest) => ("DIGEST", digest),
            None => {
                let detail = format!(
                    "KMS signs at most {RAW_MESSAGE_MAX} bytes with ML-DSA, but the certificate has {}: shorten its names",
                    message.len()
                );
                return Err(self.error(ErrorKind::Misconfigured, detail));
            }
        };
        let request = json!({
            "KeyId": key.version,
            "Message": STANDARD.encode(message),
            "MessageType": message_type,
            "SigningAlgorithm": algorithm,
        });
        Ok(self.call("Sign", &request).await?.data.expose().to_vec())
    }
}

/// The encryption context is text and is logged in CloudTrail. Policies can require its context key to be present.
fn encryption_context(associated_data: &[u8]) -> Value {
    json!({ "mintmark": hex::encode(associated_data) })
}

fn kind_of(code: &str) -> ErrorKind {
    match code.trim_end_matches("Exception") {
        "AccessDenied" => ErrorKind::PermissionDenied,
        "NotFound" => ErrorKind::KeyNotFound,
        "Disabled" | "KMSInvalidState" => ErrorKind::KeyDisabled,
        "IncorrectKey" => ErrorKind::KeyChanged,
        "InvalidKeyUsage" | "UnsupportedOperation" => ErrorKind::WrongKeyType,
        "InvalidCiphertext" => ErrorKind::InvalidCiphertext,
        "InvalidArn" => ErrorKind::Misconfigured,
        "KeyUnavailable" | "DependencyTimeout" | "KMSInternal" => ErrorKind::Unavailable,
        _ => ErrorKind::InvalidResponse,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests;
