//! The private keys of an authority.
//!
//! An [`AuthorityKey`] is the signing key of an X.509 authority, a JWT authority or the trust domain itself, and can be
//! serialized for sealing. With hybrid signatures, the P-256 and ML-DSA-65 keys are treated as a unit. They are
//! generated, sealed, activated, tainted and dropped together, and are never used for anything else. The corresponding
//! certificate is defined in `svid::x509::authority`.

use zeroize::Zeroizing;

use crate::key_manager::{KeyAlgorithm, KeyError, SigningKey};

/// The format version that [`AuthorityKey::to_bytes`] writes.
const FORMAT_VERSION: u8 = 1;
/// The version for a key that has an ML-DSA root but is not hybrid, whose second part would otherwise be ambiguous.
const ROOT_ONLY_VERSION: u8 = 2;

/// A P-256 key, paired with an ML-DSA-65 key for hybrid signatures. A JWT authority may have an RSA key instead.
#[derive(Debug)]
pub struct AuthorityKey {
    native: SigningKey,
    alternative: Option<SigningKey>,
    post_quantum: Option<SigningKey>,
}

impl AuthorityKey {
    /// Generates a P-256 key, and also an ML-DSA-65 key if `hybrid` is set.
    ///
    /// # Errors
    /// [`KeyError::Failed`] if the cryptographic library cannot obtain randomness.
    pub fn generate(hybrid: bool) -> Result<Self, KeyError> {
        let alternative = if hybrid {
            Some(SigningKey::generate(KeyAlgorithm::MlDsa65)?)
        } else {
            None
        };
        Ok(Self {
            native: SigningKey::generate(KeyAlgorithm::EcP256)?,
            alternative,
            post_quantum: None,
        })
    }

    /// Generates an RSA key, for tokens sent to services that accept only RSA.
    ///
    /// # Errors
    /// [`KeyError::Failed`] if the cryptographic library cannot obtain randomness.
    pub fn generate_rsa() -> Result<Self, KeyError> {
        Ok(Self {
            native: SigningKey::generate(KeyAlgorithm::Rsa2048)?,
            alternative: None,
            post_quantum: None,
        })
    }

    /// Combines keys that were generated or stored separately.
    ///
    /// # Errors
    /// [`KeyError::Malformed`] unless the keys are P-256 and ML-DSA-65.
    pub fn from_keys(
        native: SigningKey,
        alternative: Option<SigningKey>,
    ) -> Result<Self, KeyError> {
        let alternative_fits = alternative
            .as_ref()
            .is_none_or(|key| key.algorithm() == KeyAlgorithm::MlDsa65);
        if native.algorithm() != KeyAlgorithm::EcP256 || !alternative_fits {
            return Err(KeyError::Malformed);
        }
        Ok(Self {
            native,
            alternative,
            post_quantum: None,
        })
    }

    /// Adds a separate ML-DSA-65 key for the authority's pure ML-DSA root.
    ///
    /// # Errors
    /// [`KeyError::Malformed`] for an RSA key, or [`KeyError::Failed`].
    pub fn with_post_quantum_key(mut self) -> Result<Self, KeyError> {
        if self.native.algorithm() == KeyAlgorithm::Rsa2048 {
            return Err(KeyError::Malformed);
        }
        self.post_quantum = Some(SigningKey::generate(KeyAlgorithm::MlDsa65)?);
        Ok(self)
    }

    /// Returns the key of the pure ML-DSA root, if the authority has one.
    #[must_use]
    pub const fn post_quantum(&self) -> Option<&SigningKey> {
        self.post_quantum.as_ref()
    }

    /// Returns the native and alternative keys for a certificate with this signature algorithm.
    pub(crate) const fn keys_for(
        &self,
        algorithm: KeyAlgorithm,
    ) -> (&SigningKey, Option<&SigningKey>) {
        match (algorithm, self.post_quantum()) {
            (KeyAlgorithm::MlDsa65, Some(key)) => (key, None),
            _ => (self.native(), self.alternative()),
        }
    }

    /// Returns the classical key, whose signatures every verifier supports.
    #[must_use]
    pub const fn native(&self) -> &SigningKey {
        &self.native
    }

    /// Returns the key for alternative signatures, if this is a hybrid key.
    #[must_use]
    pub const fn alternative(&self) -> Option<&SigningKey> {
        self.alternative.as_ref()
    }

    /// Whether signatures are hybrid.
    #[must_use]
    pub const fn is_hybrid(&self) -> bool {
        self.alternative.is_some()
    }

    /// Serializes the keys for sealing: a version byte, then each key in PKCS#8 with a two-byte big-endian length
    /// prefix.
    ///
    /// # Errors
    /// [`KeyError::Failed`].
    pub fn to_bytes(&self) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        let keys = std::iter::once(&self.native)
            .chain(&self.alternative)
            .chain(&self.post_quantum);
        let keys: Vec<_> = keys.map(SigningKey::to_pkcs8).collect::<Result<_, _>>()?;
        // Allocate once: growing the buffer would leave copies of the key in memory that is never zeroized.
        let length = keys.iter().map(|key| key.len().saturating_add(2)).sum();
        let mut bytes = Zeroizing::new(Vec::with_capacity(1_usize.saturating_add(length)));
        let is_root_only = self.post_quantum.is_some() && !self.is_hybrid();
        bytes.push(if is_root_only {
            ROOT_ONLY_VERSION
        } else {
            FORMAT_VERSION
        });
        for pkcs8 in keys {
            let length = u16::try_from(pkcs8.len());
            let length = length.map_err(|_| KeyError::Failed("key is too long".to_owned()))?;
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(&pkcs8);
        }
        Ok(bytes)
    }

    /// Parses the output of [`AuthorityKey::to_bytes`] from this or any earlier release.
    ///
    /// # Errors
    /// [`KeyError::Malformed`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        let Some((version @ (&FORMAT_VERSION | &ROOT_ONLY_VERSION), mut rest)) =
            bytes.split_first()
        else {
            return Err(KeyError::Malformed);
        };
        let native = take(&mut rest)?;
        let native = SigningKey::from_pkcs8(KeyAlgorithm::EcP256, native)
            .or_else(|_| SigningKey::from_pkcs8(KeyAlgorithm::Rsa2048, native))?;
        let mut next_ml_dsa = || {
            if rest.is_empty() {
                Ok(None)
            } else {
                SigningKey::from_pkcs8(KeyAlgorithm::MlDsa65, take(&mut rest)?).map(Some)
            }
        };
        let (alternative, post_quantum) = if *version == ROOT_ONLY_VERSION {
            (None, Some(next_ml_dsa()?.ok_or(KeyError::Malformed)?))
        } else {
            (next_ml_dsa()?, next_ml_dsa()?)
        };
        let is_rsa = native.algorithm() == KeyAlgorithm::Rsa2048;
        if rest.is_empty() && !(is_rsa && (alternative.is_some() || post_quantum.is_some())) {
            Ok(Self {
                native,
                alternative,
                post_quantum,
            })
        } else {
            Err(KeyError::Malformed)
        }
    }
}

fn take<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], KeyError> {
    let (length, behind) = rest.split_first_chunk().ok_or(KeyError::Malformed)?;
    let length = usize::from(u16::from_be_bytes(*length));
    let (key, behind) = behind.split_at_checked(length).ok_or(KeyError::Malformed)?;
    *rest = behind;
    Ok(key)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn bytes_hold_both_halves() {
        let kinds = [
            AuthorityKey::generate(false),
            AuthorityKey::generate(true),
            AuthorityKey::generate_rsa(),
            AuthorityKey::generate(true).and_then(AuthorityKey::with_post_quantum_key),
            AuthorityKey::generate(false).and_then(AuthorityKey::with_post_quantum_key),
        ];
        for key in kinds.map(Result::unwrap) {
            let again = AuthorityKey::from_bytes(&key.to_bytes().unwrap()).unwrap();
            assert_eq!(again.is_hybrid(), key.is_hybrid());
            assert_eq!(
                again.post_quantum().map(SigningKey::spki_der),
                key.post_quantum().map(SigningKey::spki_der)
            );
            assert_eq!(again.native().spki_der(), key.native().spki_der());
            assert_eq!(
                again.alternative().map(SigningKey::spki_der),
                key.alternative().map(SigningKey::spki_der)
            );
        }
    }

    #[test]
    fn other_versions_cut_and_longer_bytes_are_refused() {
        let bytes = AuthorityKey::generate(true).unwrap().to_bytes().unwrap();
        for end in 0..bytes.len() {
            let cut = AuthorityKey::from_bytes(&bytes[..end]);
            // Truncating exactly between the two keys yields a valid non-hybrid key. Sealing detects that case.
            assert!(
                cut.is_err() || cut.is_ok_and(|key| !key.is_hybrid()),
                "{end}"
            );
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(AuthorityKey::from_bytes(&longer).is_err());
        let mut newer = bytes.to_vec();
        newer[0] = ROOT_ONLY_VERSION + 1;
        assert!(AuthorityKey::from_bytes(&newer).is_err());
    }

    #[test]
    fn only_p256_and_ml_dsa_65_make_a_pair() {
        let key = |kind| SigningKey::generate(kind).unwrap();
        let p256 = KeyAlgorithm::EcP256;
        assert!(AuthorityKey::from_keys(key(p256), None).is_ok());
        assert!(AuthorityKey::from_keys(key(p256), Some(key(KeyAlgorithm::MlDsa65))).is_ok());
        assert!(AuthorityKey::from_keys(key(KeyAlgorithm::EcP384), None).is_err());
        assert!(AuthorityKey::from_keys(key(p256), Some(key(p256))).is_err());
    }
}
