//! The key types that an entry can specify for its X.509-SVIDs.

use std::fmt;
use std::str::FromStr;

use crate::key_manager::KeyAlgorithm;
use crate::svid::x509::csr::AllowedKeyType;

/// The key type of an entry's X.509-SVIDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyType {
    /// ECDSA on P-256.
    #[default]
    EcP256,
    /// ECDSA on P-384.
    EcP384,
    /// RSA with a 2048-bit modulus.
    Rsa2048,
    /// ML-DSA-65 (RFC 9881), certified by the ML-DSA root.
    MlDsa65,
}

/// The string does not name a key type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a key type; use ec-p256, ec-p384, rsa-2048 or ml-dsa-65")]
pub struct KeyTypeError(String);

impl KeyType {
    /// Every key type, starting with the default.
    pub const ALL: [Self; 4] = [Self::EcP256, Self::EcP384, Self::Rsa2048, Self::MlDsa65];

    /// Returns the algorithm with which to generate the key.
    #[must_use]
    pub const fn algorithm(self) -> KeyAlgorithm {
        match self {
            Self::EcP256 => KeyAlgorithm::EcP256,
            Self::EcP384 => KeyAlgorithm::EcP384,
            Self::Rsa2048 => KeyAlgorithm::Rsa2048,
            Self::MlDsa65 => KeyAlgorithm::MlDsa65,
        }
    }

    /// The name used in flags, files and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.algorithm().as_str()
    }

    /// Returns true for ML-DSA.
    #[must_use]
    pub const fn is_post_quantum(self) -> bool {
        matches!(self, Self::MlDsa65)
    }

    /// Returns true if an entry with this key type can be issued an SVID for `key`.
    ///
    /// The default accepts every classical key, because SPIRE's agents, kubelets and mesh proxies choose their own.
    /// `rsa-2048` also accepts longer moduli, because a kubelet generates at least 3072 bits.
    #[must_use]
    pub const fn accepts(self, key: AllowedKeyType) -> bool {
        match key {
            AllowedKeyType::EcP256 => matches!(self, Self::EcP256),
            AllowedKeyType::EcP384 => matches!(self, Self::EcP256 | Self::EcP384),
            AllowedKeyType::Rsa { .. } => matches!(self, Self::EcP256 | Self::Rsa2048),
            AllowedKeyType::MlDsa65 => self.is_post_quantum(),
        }
    }

    /// Returns the value of a `key_type` field. It is empty for the default, so that such entries have the same
    /// encoding as in releases without the field.
    #[must_use]
    pub const fn as_field(self) -> &'static str {
        match self {
            Self::EcP256 => "",
            _ => self.as_str(),
        }
    }

    /// Parses a `key_type` field, in which an empty string means the default.
    ///
    /// # Errors
    /// Fails if `field` is neither empty nor the name of a key type.
    pub fn from_field(field: &str) -> Result<Self, KeyTypeError> {
        if field.is_empty() {
            return Ok(Self::default());
        }
        field.parse()
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for KeyType {
    type Err = KeyTypeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|one| one.as_str() == text);
        found.ok_or_else(|| KeyTypeError(text.chars().take(32).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_accepts_other_keys_and_never_ml_dsa() {
        for (key, expected) in [
            (AllowedKeyType::EcP256, [true, false, false, false]),
            (AllowedKeyType::EcP384, [true, true, false, false]),
            (
                AllowedKeyType::Rsa { bits: 3_072 },
                [true, false, true, false],
            ),
            (AllowedKeyType::MlDsa65, [false, false, false, true]),
        ] {
            assert_eq!(
                KeyType::ALL.map(|one| one.accepts(key)),
                expected,
                "{key:?}"
            );
        }
    }
}
