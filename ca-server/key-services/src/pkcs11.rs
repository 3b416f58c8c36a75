//! A key in a PKCS#11 token, accessed through the `mintmark-pkcs11` helper.
//!
//! The PIN is passed only through the helper's standard input.

mod login_record;
mod public_key;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::secret::SecretBytes;
use mintmark_pkcs11::{
    Cause, Failure, Login, Operation, Output, Request, Response, SERVE_ARGUMENT,
};
use mintmark_runtime::child::run_with_environment;
use serde::Deserialize;
use zeroize::{Zeroize as _, Zeroizing};

use self::login_record::LoginRecord;
pub use self::public_key::spki_of;
use crate::key::KeyErrors as _;
use crate::secret_file::read_secret;
use crate::{
    ErrorKind, KeyContext, KeyService, KeyServiceError, PublicKey, SignatureAlgorithm, Wrapped,
    ecdsa_der_from_fixed,
};

const PROGRAM: &str = "mintmark-pkcs11";
/// Timeout for loading the module, logging in and performing one operation.
const TIMEOUT: Duration = Duration::from_secs(30);
const IV_BYTES: usize = 12;
/// Some tokens generate a longer IV. A suffix of the stored key ID marks such a ciphertext.
const LONG_IV_BYTES: usize = 16;
const LONG_IV_SUFFIX: &str = ",iv=16";
/// The DigestInfo that precedes a SHA-256 digest in an RSA signature (RFC 8017 section 9.2).
const SHA256_DIGEST_INFO: &[u8] =
    b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";

/// The settings of a key in a token.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pkcs11Config {
    module: PathBuf,
    token: String,
    key: String,
    pin_file: PathBuf,
    /// Defaults to the helper in the directory of this program.
    program: Option<PathBuf>,
    /// The helper's whole environment.
    #[serde(default)]
    environment: BTreeMap<String, String>,
}

impl Pkcs11Config {
    /// Validates the settings without starting the helper or reading the PIN.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<Pkcs11Key, KeyServiceError> {
        let name = format!("PKCS#11 key {:?} in token {:?}", self.key, self.token);
        let invalid = |detail: &str| KeyServiceError::new(ErrorKind::Misconfigured, &name, detail);
        if !(1..=32).contains(&self.token.len()) || self.key.is_empty() {
            return Err(invalid(
                "`token` must be a label of 1 to 32 bytes, and `key` a label",
            ));
        }
        let program = match &self.program {
            Some(program) => program.clone(),
            None => std::env::current_exe()
                .map_err(|_| invalid("cannot locate this program; set `program`"))?
                .with_file_name(PROGRAM),
        };
        // A relative path would be resolved through a search path, and the PIN would be passed to whichever file was
        // found.
        if !self.module.is_absolute() || !program.is_absolute() {
            return Err(invalid("`module` and `program` must be absolute paths"));
        }
        Ok(Pkcs11Key {
            name,
            program,
            config: self.clone(),
            context: context.clone(),
        })
    }
}

/// A client for one key in a token.
#[derive(Debug)]
pub struct Pkcs11Key {
    name: String,
    program: PathBuf,
    config: Pkcs11Config,
    context: KeyContext,
}

impl Pkcs11Key {
    fn unexpected(&self) -> KeyServiceError {
        let detail = format!("{} returned no usable result", self.program.display());
        self.error(ErrorKind::InvalidResponse, detail)
    }

    fn read_pin(&self) -> Result<Zeroizing<String>, KeyServiceError> {
        let (disk, path) = (&*self.context.host.disk, &self.config.pin_file);
        if let Ok(Some(mode)) = disk.shared_key_mode_if_exposed(path) {
            let file = path.display();
            let detail =
                format!("{file} has mode {mode:o}, so others may read it: chmod 600 {file}");
            return Err(self.error(ErrorKind::Misconfigured, detail));
        }
        read_secret(disk, path).map_err(|detail| self.error(ErrorKind::WrongCredentials, detail))
    }

    async fn call(&self, operation: Operation) -> Result<Output, KeyServiceError> {
        let pin = self.read_pin()?;
        let directory = &self.context.state_dir;
        let unrecorded = |error: io::Error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                return self.error(
                    ErrorKind::Unavailable,
                    "another call to the token is still in progress",
                );
            }
            let directory = directory.display();
            let detail = format!(
                "the PIN was not tried, because the attempt cannot be recorded in {directory}: {error}"
            );
            self.error(ErrorKind::Misconfigured, detail)
        };
        let record = LoginRecord::lock(&self.context, &self.config, &pin, TIMEOUT).await;
        let record = record.map_err(unrecorded)?;
        if record.is_rejected() {
            return Err(self.rejected("the token has rejected this PIN", record.path()));
        }
        record.store(Login::Unknown).await.map_err(unrecorded)?;
        let mut request = Request {
            module: self.config.module.clone(),
            token: self.config.token.clone(),
            key: self.config.key.clone(),
            pin: pin.to_string(),
            is_after_interruption: record.is_after_interruption(),
            operation,
        };
        let input = Zeroizing::new(serde_json::to_vec(&request).unwrap_or_default());
        request.pin.zeroize();
        if let Operation::Encrypt { plaintext, .. } = &mut request.operation {
            plaintext.zeroize();
        }
        let Response { login, result } = self.run_helper(&input).await?;
        // If this fails, the record still shows an interrupted attempt, which errs on the safe side.
        if let Err(error) = record.store(login).await {
            tracing::warn!(%error, path = %record.path().display(), "cannot record a PKCS#11 login");
        }
        result.map_err(|Failure(cause, detail)| match login {
            Login::Rejected => self.rejected(&detail, record.path()),
            _ => self.error(kind_of(cause), detail),
        })
    }

    fn rejected(&self, reason: &str, record: &Path) -> KeyServiceError {
        let (file, record) = (self.config.pin_file.display(), record.display());
        let detail = format!(
            "{reason}, so the PIN in {file} will not be tried again (if it is correct, delete {record})"
        );
        self.error(ErrorKind::WrongCredentials, detail)
    }

    async fn run_helper(&self, input: &[u8]) -> Result<Response, KeyServiceError> {
        let variables = &self.config.environment;
        let output =
            run_with_environment(&self.program, &[SERVE_ARGUMENT], variables, input, TIMEOUT);
        let program = self.program.display();
        match output.await.map(Zeroizing::new) {
            Ok(output) => Ok(Response::parse(&output).ok_or_else(|| self.unexpected())?),
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => Ok(Response {
                    login: Login::NotAttempted,
                    result: Err(Failure(
                        Cause::Misconfigured,
                        format!(
                            "cannot start {program}, which comes with Mintmark and needs glibc: {error}"
                        ),
                    )),
                }),
                _ => Err(self.error(ErrorKind::Unavailable, format!("{program}: {error}"))),
            },
        }
    }
}

const fn kind_of(cause: Cause) -> ErrorKind {
    match cause {
        Cause::Unavailable => ErrorKind::Unavailable,
        Cause::WrongCredentials => ErrorKind::WrongCredentials,
        Cause::PermissionDenied => ErrorKind::PermissionDenied,
        Cause::KeyNotFound => ErrorKind::KeyNotFound,
        Cause::KeyDisabled => ErrorKind::KeyDisabled,
        Cause::KeyChanged => ErrorKind::KeyChanged,
        Cause::WrongKeyType => ErrorKind::WrongKeyType,
        Cause::InvalidCiphertext => ErrorKind::InvalidCiphertext,
        Cause::Misconfigured => ErrorKind::Misconfigured,
    }
}

#[async_trait]
impl KeyService for Pkcs11Key {
    fn name(&self) -> String {
        self.name.clone()
    }

    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError> {
        let operation = Operation::Encrypt {
            iv: draw_bytes::<IV_BYTES>(&*self.context.host.entropy).to_vec(),
            associated_data: associated_data.to_vec(),
            plaintext: plaintext.to_vec(),
        };
        match self.call(operation).await? {
            Output::Encrypted {
                key_id,
                iv,
                ciphertext,
            } => Ok(Wrapped {
                key_id: match iv.len() {
                    IV_BYTES => key_id,
                    LONG_IV_BYTES => key_id + LONG_IV_SUFFIX,
                    _ => return Err(self.unexpected()),
                },
                ciphertext: [iv, ciphertext].concat(),
            }),
            _ => Err(self.unexpected()),
        }
    }

    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let (key_id, iv_bytes) = match wrapped.key_id.strip_suffix(LONG_IV_SUFFIX) {
            Some(key_id) => (key_id, LONG_IV_BYTES),
            None => (wrapped.key_id.as_str(), IV_BYTES),
        };
        let (iv, ciphertext) = (wrapped.ciphertext.split_at_checked(iv_bytes))
            .ok_or_else(|| self.error(ErrorKind::InvalidCiphertext, "it is truncated"))?;
        let operation = Operation::Decrypt {
            key_id: key_id.to_owned(),
            iv: iv.to_vec(),
            associated_data: associated_data.to_vec(),
            ciphertext: ciphertext.to_vec(),
        };
        match self.call(operation).await? {
            Output::Bytes(plaintext) => Ok(plaintext.into()),
            _ => Err(self.unexpected()),
        }
    }

    async fn public_key(&self) -> Result<PublicKey, KeyServiceError> {
        match self.call(Operation::PublicKey).await? {
            Output::PublicKey { id, key } => {
                PublicKey::from_spki(&self.name, id, spki_of(&key).unwrap_or_default())
            }
            _ => Err(self.unexpected()),
        }
    }

    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let operation = match key.algorithm.digest(message) {
            None => Operation::SignMlDsa {
                message: message.to_vec(),
            },
            Some(digest) if key.algorithm == SignatureAlgorithm::RsaPkcs1Sha256 => {
                Operation::SignRsa {
                    digest_info: [SHA256_DIGEST_INFO, &digest].concat(),
                }
            }
            Some(digest) => Operation::SignEcdsa { digest },
        };
        let is_ecdsa = matches!(operation, Operation::SignEcdsa { .. });
        match self.call(operation).await? {
            Output::Bytes(signature) if is_ecdsa => {
                ecdsa_der_from_fixed(&signature).ok_or_else(|| self.unexpected())
            }
            Output::Bytes(signature) => Ok(signature),
            _ => Err(self.unexpected()),
        }
    }
}

#[cfg(test)]
mod tests;
