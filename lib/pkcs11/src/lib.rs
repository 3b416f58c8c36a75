//! The protocol between a server and `mintmark-pkcs11`.
//!
//! A statically linked binary cannot load a vendor's library, so the server spawns the helper for each operation. It
//! writes one [`Request`] as JSON to the helper's standard input, and reads one [`Response`] from its standard output.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The helper's only argument, which also identifies the protocol version.
pub const SERVE_ARGUMENT: &str = "serve-v1";
/// Maximum size of a request or a response.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Prefix that marks the response, because some libraries also print to standard output.
const RESPONSE_PREFIX: &str = "mintmark-pkcs11: ";

/// An operation on one key. It does not implement `Debug`, because it contains the PIN.
#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The vendor's library.
    pub module: PathBuf,
    /// The token's label.
    pub token: String,
    /// The key's label.
    pub key: String,
    /// The user PIN.
    pub pin: String,
    /// Whether the outcome of the previous login is unknown. The helper then logs in only if the token reports no
    /// failed attempt.
    pub is_after_interruption: bool,
    /// The operation.
    pub operation: Operation,
}

/// The operations on a key.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the PKCS#11 calls")]
pub enum Operation {
    /// Encrypts with AES-GCM.
    Encrypt {
        iv: Vec<u8>,
        associated_data: Vec<u8>,
        plaintext: Vec<u8>,
    },
    /// Decrypts with AES-GCM. `key_id` is the ID returned on encryption, and is used only to diagnose failures.
    Decrypt {
        key_id: String,
        iv: Vec<u8>,
        associated_data: Vec<u8>,
        ciphertext: Vec<u8>,
    },
    /// Reads the public key of a key pair.
    PublicKey,
    /// Signs with `CKM_ECDSA`.
    SignEcdsa { digest: Vec<u8> },
    /// Signs with `CKM_RSA_PKCS`.
    SignRsa { digest_info: Vec<u8> },
    /// Signs with `CKM_ML_DSA`.
    SignMlDsa { message: Vec<u8> },
}

/// The result of an operation.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the PKCS#11 calls")]
pub enum Output {
    /// The IV is returned because some tokens choose their own.
    Encrypted {
        key_id: String,
        iv: Vec<u8>,
        ciphertext: Vec<u8>,
    },
    /// A plaintext or a signature.
    Bytes(Vec<u8>),
    /// A public key, and its `CKA_ID` in hexadecimal.
    PublicKey { id: String, key: KeyAttributes },
}

/// The attributes of a public key.
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are PKCS#11 attributes")]
pub enum KeyAttributes {
    Ec { parameters: Vec<u8>, point: Vec<u8> },
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    MlDsa { value: Vec<u8> },
}

/// The known status of the PIN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Login {
    /// The PIN was not presented.
    NotAttempted,
    /// The token accepted the PIN.
    Accepted,
    /// The token rejected the PIN.
    Rejected,
    /// The login failed for another reason, and may have counted as an attempt.
    Unknown,
}

/// The cause of a failure. The variants correspond to the server's error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "documented with the error codes")]
pub enum Cause {
    Unavailable,
    WrongCredentials,
    PermissionDenied,
    KeyNotFound,
    KeyDisabled,
    KeyChanged,
    WrongKeyType,
    InvalidCiphertext,
    Misconfigured,
}

/// A cause and its details.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failure(pub Cause, pub String);

/// The helper's response.
#[derive(Serialize, Deserialize)]
pub struct Response {
    /// The outcome of the login.
    pub login: Login,
    /// The outcome of the operation.
    pub result: Result<Output, Failure>,
}

impl Response {
    /// Encodes the response as a line of its own.
    #[must_use]
    pub fn encode(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("\n{RESPONSE_PREFIX}{json}\n")
    }

    /// Finds the response in the helper's output.
    #[must_use]
    pub fn parse(output: &[u8]) -> Option<Self> {
        let mut lines = output.rsplit(|byte| *byte == b'\n');
        let json = lines.find_map(|line| line.strip_prefix(RESPONSE_PREFIX.as_bytes()));
        serde_json::from_slice(json.filter(|json| json.len() <= MESSAGE_BYTES_MAX)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_found_among_the_output_of_a_library() {
        let response = Response {
            login: Login::Accepted,
            result: Ok(Output::Bytes(vec![1])),
        };
        let output = [b"loading\xff", response.encode().as_bytes(), b"bye"].concat();
        let parsed = Response::parse(&output).unwrap();
        assert!(matches!(parsed.result, Ok(Output::Bytes(bytes)) if bytes == [1]));
        assert!(Response::parse(b"loading\n").is_none());
    }
}
