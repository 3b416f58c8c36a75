//! Converts the attributes of a token's public key.

use der::asn1::{AnyRef, UintRef};
use der::{Decode as _, Encode as _};
use mintmark_pkcs11::KeyAttributes;
use rustls_pki_types::alg_id;

use crate::key::{encode_spki, ml_dsa_65_spki};

/// The encoded OID `id-ecPublicKey`.
const EC_PUBLIC_KEY: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01";
/// The sizes of uncompressed P-256 and P-384 points.
const POINT_BYTES: [usize; 2] = [65, 97];

/// Returns the DER SubjectPublicKeyInfo, or `None` if the attributes are malformed.
#[must_use]
pub fn spki_of(key: &KeyAttributes) -> Option<Vec<u8>> {
    match key {
        KeyAttributes::Ec { parameters, point } => {
            // The standard wraps the point in an OCTET STRING, but some tokens do not. Both encodings start with 0x04.
            let point = if POINT_BYTES.contains(&point.len()) {
                point.as_slice()
            } else {
                AnyRef::from_der(point).ok()?.value()
            };
            encode_spki(&[EC_PUBLIC_KEY, parameters].concat(), point)
        }
        KeyAttributes::Rsa { modulus, exponent } => {
            let numbers = [UintRef::new(modulus).ok()?, UintRef::new(exponent).ok()?];
            encode_spki(&alg_id::RSA_ENCRYPTION, &numbers.to_der().ok()?)
        }
        KeyAttributes::MlDsa { value } => ml_dsa_65_spki(value),
    }
}
