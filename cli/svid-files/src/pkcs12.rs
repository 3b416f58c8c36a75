//! Writes PKCS#12 (RFC 7292) key stores and trust stores for Java.
//!
//! The private key is encrypted with AES-256 under PBKDF2 (PBES2), and an HMAC-SHA-256 covers the whole store.
//! Certificates are public and are not encrypted.

use std::num::NonZeroU32;

use aws_lc_rs::cipher::{AES_256, EncryptionContext, PaddedBlockEncryptingKey, UnboundCipherKey};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::{digest, hmac, pbkdf2};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use yasna::models::ObjectIdentifier;
use yasna::{DERWriter, Tag, construct_der};

/// The default password that Java applications expect. The store is protected by its file permissions rather than by
/// this password.
pub const JAVA_DEFAULT_PASSWORD: &str = "changeit";

/// The default name of the key's entry in a key store.
pub const DEFAULT_ALIAS: &str = "svid";

/// The iteration count that Java uses.
const ITERATIONS: u32 = 10_000;
/// SHA-256 block size in bytes, which the MAC key derivation depends on.
const BLOCK: usize = 64;

const DATA: [u64; 7] = [1, 2, 840, 113_549, 1, 7, 1];
const SHROUDED_KEY_BAG: [u64; 9] = [1, 2, 840, 113_549, 1, 12, 10, 1, 2];
const CERTIFICATE_BAG: [u64; 9] = [1, 2, 840, 113_549, 1, 12, 10, 1, 3];
const X509_CERTIFICATE: [u64; 8] = [1, 2, 840, 113_549, 1, 9, 22, 1];
const FRIENDLY_NAME: [u64; 7] = [1, 2, 840, 113_549, 1, 9, 20];
const LOCAL_KEY_ID: [u64; 7] = [1, 2, 840, 113_549, 1, 9, 21];
/// The attribute that Java uses to mark a certificate as a trusted CA.
const TRUSTED_KEY_USAGE: [u64; 8] = [2, 16, 840, 1, 113_894, 746_875, 1, 1];
const ANY_EXTENDED_KEY_USAGE: [u64; 5] = [2, 5, 29, 37, 0];
const PBES2: [u64; 7] = [1, 2, 840, 113_549, 1, 5, 13];
const PBKDF2: [u64; 7] = [1, 2, 840, 113_549, 1, 5, 12];
const HMAC_SHA256: [u64; 6] = [1, 2, 840, 113_549, 2, 9];
const AES_256_CBC: [u64; 9] = [2, 16, 840, 1, 101, 3, 4, 1, 42];
const SHA256: [u64; 9] = [2, 16, 840, 1, 101, 3, 4, 2, 1];

/// An error encoding a store.
#[derive(Debug, thiserror::Error)]
pub enum Pkcs12Error {
    /// Implementations disagree on how to encode non-ASCII passwords.
    #[error("the PKCS#12 password must be ASCII")]
    NonAsciiPassword,
    /// The cryptographic library returned an error.
    #[error("failed to encrypt the key")]
    Encryption,
}

/// Encodes a store with a PKCS#8 private key and its certificate chain, leaf first.
pub fn encode_key_store(
    pkcs8: &[u8],
    chain: &[Vec<u8>],
    alias: &str,
    password: &str,
    entropy: &dyn Entropy,
) -> Result<Vec<u8>, Pkcs12Error> {
    let encrypted = encrypt(pkcs8, password, entropy)?;
    let id = digest::digest(&digest::SHA256, chain.first().map_or(&[], Vec::as_slice));
    let contents = construct_der(|writer| {
        writer.write_sequence_of(|bags| {
            let name = |attributes: &mut yasna::DERWriterSet<'_>| {
                attribute(attributes, &FRIENDLY_NAME, |it| it.write_bmp_string(alias));
                let id = id.as_ref();
                attribute(attributes, &LOCAL_KEY_ID, |it| it.write_bytes(id));
            };
            bag(
                bags.next(),
                &SHROUDED_KEY_BAG,
                |it| it.write_der(&encrypted),
                name,
            );
            for (position, certificate) in chain.iter().enumerate() {
                bag(
                    bags.next(),
                    &CERTIFICATE_BAG,
                    |it| tagged(it, &X509_CERTIFICATE, certificate),
                    |attributes| {
                        if position == 0 {
                            name(attributes);
                        }
                    },
                );
            }
        });
    });
    sealed(&contents, password, entropy)
}

/// Encodes a store of trusted CA certificates.
pub fn encode_trust_store(
    authorities: &[Vec<u8>],
    password: &str,
    entropy: &dyn Entropy,
) -> Result<Vec<u8>, Pkcs12Error> {
    let contents = construct_der(|writer| {
        writer.write_sequence_of(|bags| {
            for (number, certificate) in authorities.iter().enumerate() {
                let name = format!("authority-{number}");
                bag(
                    bags.next(),
                    &CERTIFICATE_BAG,
                    |it| tagged(it, &X509_CERTIFICATE, certificate),
                    |attributes| {
                        attribute(attributes, &FRIENDLY_NAME, |it| it.write_bmp_string(&name));
                        attribute(attributes, &TRUSTED_KEY_USAGE, |it| {
                            it.write_oid(&oid(&ANY_EXTENDED_KEY_USAGE));
                        });
                    },
                );
            }
        });
    });
    sealed(&contents, password, entropy)
}

fn oid(parts: &[u64]) -> ObjectIdentifier {
    ObjectIdentifier::from_slice(parts)
}

/// Writes a sequence of an object identifier and a value of that type.
fn identified(writer: DERWriter<'_>, kind: &[u64], value: impl FnOnce(DERWriter<'_>)) {
    writer.write_sequence(|it| {
        it.next().write_oid(&oid(kind));
        value(it.next());
    });
}

/// Writes an object identifier and explicitly tagged bytes.
fn tagged(writer: DERWriter<'_>, kind: &[u64], bytes: &[u8]) {
    identified(writer, kind, |it| {
        it.write_tagged(Tag::context(0), |it| it.write_bytes(bytes));
    });
}

fn bag(
    writer: DERWriter<'_>,
    kind: &[u64],
    value: impl FnOnce(DERWriter<'_>),
    attributes: impl FnOnce(&mut yasna::DERWriterSet<'_>),
) {
    writer.write_sequence(|it| {
        it.next().write_oid(&oid(kind));
        it.next().write_tagged(Tag::context(0), value);
        it.next().write_set(attributes);
    });
}

fn attribute(
    attributes: &mut yasna::DERWriterSet<'_>,
    kind: &[u64],
    value: impl FnOnce(DERWriter<'_>),
) {
    identified(attributes.next(), kind, |it| {
        it.write_set(|it| value(it.next()));
    });
}

/// Encrypts the key as an `EncryptedPrivateKeyInfo`.
fn encrypt(pkcs8: &[u8], password: &str, entropy: &dyn Entropy) -> Result<Vec<u8>, Pkcs12Error> {
    let refused = |_| Pkcs12Error::Encryption;
    let (salt, iv) = (draw_bytes::<16>(entropy), draw_bytes::<16>(entropy));
    let mut key = [0; 32];
    let iterations = NonZeroU32::new(ITERATIONS).unwrap_or(NonZeroU32::MIN);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        iterations,
        &salt,
        password.as_bytes(),
        &mut key,
    );
    let key = UnboundCipherKey::new(&AES_256, &key).map_err(refused)?;
    let key = PaddedBlockEncryptingKey::cbc_pkcs7(key).map_err(refused)?;
    let mut text = pkcs8.to_vec();
    let context = EncryptionContext::Iv128(FixedLength::from(iv));
    key.less_safe_encrypt(&mut text, context).map_err(refused)?;
    let derivation = construct_der(|writer| {
        identified(writer, &PBKDF2, |it| {
            it.write_sequence(|it| {
                it.next().write_bytes(&salt);
                it.next().write_u32(ITERATIONS);
                identified(it.next(), &HMAC_SHA256, |it| it.write_null());
            });
        });
    });
    let cipher = construct_der(|writer| identified(writer, &AES_256_CBC, |it| it.write_bytes(&iv)));
    Ok(construct_der(|writer| {
        writer.write_sequence(|it| {
            identified(it.next(), &PBES2, |it| {
                it.write_sequence(|it| {
                    it.next().write_der(&derivation);
                    it.next().write_der(&cipher);
                });
            });
            it.next().write_bytes(&text);
        });
    }))
}

/// Wraps the contents in a complete store with its MAC.
fn sealed(contents: &[u8], password: &str, entropy: &dyn Entropy) -> Result<Vec<u8>, Pkcs12Error> {
    if !password.is_ascii() {
        return Err(Pkcs12Error::NonAsciiPassword);
    }
    let safe =
        construct_der(|writer| writer.write_sequence_of(|it| tagged(it.next(), &DATA, contents)));
    let salt = draw_bytes::<16>(entropy);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &mac_key(password, &salt));
    let mac = hmac::sign(&key, &safe);
    Ok(construct_der(|writer| {
        writer.write_sequence(|it| {
            it.next().write_u8(3);
            tagged(it.next(), &DATA, &safe);
            it.next().write_sequence(|it| {
                it.next().write_sequence(|it| {
                    identified(it.next(), &SHA256, |it| it.write_null());
                    it.next().write_bytes(mac.as_ref());
                });
                it.next().write_bytes(&salt);
                it.next().write_u32(ITERATIONS);
            });
        });
    }))
}

/// Derives the MAC key as in RFC 7292, appendix B. The key is as long as one hash, so one block is enough.
fn mac_key(password: &str, salt: &[u8]) -> Vec<u8> {
    let wide: Vec<u8> = password
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_be_bytes)
        .collect();
    let whole = |bytes: &[u8]| -> Vec<u8> {
        let length = bytes.len().next_multiple_of(BLOCK);
        bytes.iter().copied().cycle().take(length).collect()
    };
    // ID 3 selects MAC key derivation.
    let first = [vec![3; BLOCK], whole(salt), whole(&wide)].concat();
    let mut hash = digest::digest(&digest::SHA256, &first);
    for _ in 1..ITERATIONS {
        hash = digest::digest(&digest::SHA256, hash.as_ref());
    }
    hash.as_ref().to_vec()
}
