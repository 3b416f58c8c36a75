//! A P-256 endorsement key in software. It shares its key derivation with the server's side, so only the tests with
//! swtpm show that both follow the specification.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "tests")]

use aws_lc_rs::agreement::{ECDH_P256, PrivateKey, UnparsedPublicKey, agree};
use aws_lc_rs::cipher::{DecryptingKey, DecryptionContext};
use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::iv::FixedLength;

use crate::connection::marshal;
use crate::credential::{kdf_e, protect, storage_key};
use crate::{AttestationKey, Challenge, EndorsementKey, Evidence, KeyType};

#[derive(Debug)]
pub struct SoftwareTpm {
    key: PrivateKey,
    pub evidence: Evidence,
}

impl SoftwareTpm {
    /// Creates a TPM without certificates. The same `seed`, from 1 to 254, gives the same key.
    #[must_use]
    pub fn new(seed: u8) -> Self {
        let key = PrivateKey::from_private_key(&ECDH_P256, &[seed; 32]).unwrap();
        let public = key.compute_public_key().unwrap();
        let spki = AsDer::<PublicKeyX509Der<'static>>::as_der(&public).unwrap();
        let template = marshal(&AttestationKey::template()).unwrap();
        let evidence = Evidence {
            endorsement_key: EndorsementKey::from_spki(spki.as_ref()).unwrap(),
            attestation_key: AttestationKey::parse(&template).unwrap(),
            certificates: Vec::new(),
        };
        Self { key, evidence }
    }

    /// Decrypts a challenge, unless it is for other keys.
    #[must_use]
    pub fn activate(&self, challenge: &[u8]) -> Option<Vec<u8>> {
        let Challenge { credential, seed } = Challenge::parse(challenge).ok()?;
        let (x, y) = (seed.get(2..34)?, seed.get(36..68)?);
        let peer = UnparsedPublicKey::new(&ECDH_P256, [&[4][..], x, y].concat());
        let derive = |shared: &[u8]| Ok(kdf_e(&self.evidence.endorsement_key, shared, x));
        let seed = agree(&self.key, peer, (), derive).ok()?;
        let name = self.evidence.attestation_key.name();
        let key = storage_key(KeyType::EcP256, &seed, &name).unwrap();
        let mut buffer = credential.get(34..)?.to_vec();
        let iv = DecryptionContext::Iv128(FixedLength::from([0_u8; 16]));
        let key = DecryptingKey::cfb128(key).unwrap();
        let secret = key.decrypt(&mut buffer, iv).ok()?.get(2..)?.to_vec();
        let expected = protect(KeyType::EcP256, &seed, &name, &secret).ok()?;
        (expected == credential).then_some(secret)
    }
}
