//! The attestation messages. They are JSON objects with base64-encoded binary fields.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::certificate::CERTIFICATES_MAX;
use crate::key::{AttestationKey, EndorsementKey};

const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// The reason why a message is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

/// The agent's first message. It is public, and proves nothing by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    pub endorsement_key: EndorsementKey,
    pub attestation_key: AttestationKey,
    /// The EK certificate, followed by any intermediates stored in the TPM. Empty if the TPM has no certificate.
    pub certificates: Vec<Vec<u8>>,
}

impl Evidence {
    /// # Errors
    /// If the message is too large or malformed, or has unsupported keys.
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        #[derive(Deserialize)]
        struct Fields {
            ek: String,
            ak: String,
            certificates: Vec<String>,
        }
        let fields: Fields = parse_json(bytes)?;
        if fields.certificates.len() > CERTIFICATES_MAX {
            return Err(Malformed("it has too many certificates"));
        }
        let certificates = fields.certificates.iter().map(|text| decode(text));
        Ok(Self {
            endorsement_key: EndorsementKey::from_spki(&decode(&fields.ek)?)?,
            attestation_key: AttestationKey::parse(&decode(&fields.ak)?)?,
            certificates: certificates.collect::<Result<_, _>>()?,
        })
    }

    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let certificates = self.certificates.iter().map(|der| STANDARD.encode(der));
        let message = json!({
            "ek": STANDARD.encode(self.endorsement_key.spki()),
            "ak": STANDARD.encode(self.attestation_key.as_bytes()),
            "certificates": certificates.collect::<Vec<_>>(),
        });
        message.to_string().into_bytes()
    }
}

/// The arguments of `TPM2_ActivateCredential`, without their length prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// The encrypted secret and its HMAC.
    pub(crate) credential: Vec<u8>,
    /// The seed from which the credential's keys are derived, encrypted to the EK.
    pub(crate) seed: Vec<u8>,
}

impl Challenge {
    /// # Errors
    /// If the message is too large or malformed.
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        #[derive(Deserialize)]
        struct Fields {
            credential: String,
            seed: String,
        }
        let fields: Fields = parse_json(bytes)?;
        Ok(Self {
            credential: decode(&fields.credential)?,
            seed: decode(&fields.seed)?,
        })
    }

    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let message = json!({
            "credential": STANDARD.encode(&self.credential),
            "seed": STANDARD.encode(&self.seed),
        });
        message.to_string().into_bytes()
    }
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(Malformed("it is larger than 32 KiB"));
    }
    serde_json::from_slice(bytes).map_err(|_| {
        Malformed("it is not in Mintmark's TPM format; spire-tpm-plugin is not supported")
    })
}

fn decode(text: &str) -> Result<Vec<u8>, Malformed> {
    let bytes = STANDARD.decode(text);
    bytes.map_err(|_| Malformed("a field is not in base64"))
}
