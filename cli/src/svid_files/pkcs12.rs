//! PKCS#12 (RFC 7292), the form in which Java keeps keys and certificates.
//!
//! Responsible for writing two kinds of stores: one with a key and its chain, and one with the authorities to trust.
//! Always holds: the key is encrypted with AES-256 under PBKDF2 (PBES2), and a MAC of HMAC-SHA-256 covers the whole.
//! Certificates are public and stay as they are.
//! Not here: reading.

use std::num::NonZeroU32;

use aws_lc_rs::cipher::{AES_256, EncryptionContext, PaddedBlockEncryptingKey, UnboundCipherKey};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::{digest, hmac, pbkdf2};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use yasna::models::ObjectIdentifier;
use yasna::{DERWriter, Tag, construct_der};

/// What programs expect that are not told a password. The mode of the file is what protects it.
pub const JAVA_DEFAULT_PASSWORD: &str = "changeit";

/// As many as Java takes.
const ITERATIONS: u32 = 10_000;
/// Bytes that SHA-256 takes in at once, on which the key of the MAC depends.
const BLOCK: usize = 64;

const DATA: [u64; 7] = [1, 2, 840, 113_549, 1, 7, 1];
const SHROUDED_KEY_BAG: [u64; 9] = [1, 2, 840, 113_549, 1, 12, 10, 1, 2];
const CERTIFICATE_BAG: [u64; 9] = [1, 2, 840, 113_549, 1, 12, 10, 1, 3];
const X509_CERTIFICATE: [u64; 8] = [1, 2, 840, 113_549, 1, 9, 22, 1];
const FRIENDLY_NAME: [u64; 7] = [1, 2, 840, 113_549, 1, 9, 20];
const LOCAL_KEY_ID: [u64; 7] = [1, 2, 840, 113_549, 1, 9, 21];
/// By this attribute Java tells an authority from a certificate that merely lies there.
const TRUSTED_KEY_USAGE: [u64; 8] = [2, 16, 840, 1, 113_894, 746_875, 1, 1];
const ANY_EXTENDED_KEY_USAGE: [u64; 5] = [2, 5, 29, 37, 0];
const PBES2: [u64; 7] = [1, 2, 840, 113_549, 1, 5, 13];
const PBKDF2: [u64; 7] = [1, 2, 840, 113_549, 1, 5, 12];
const HMAC_SHA256: [u64; 6] = [1, 2, 840, 113_549, 2, 9];
const AES_256_CBC: [u64; 9] = [2, 16, 840, 1, 101, 3, 4, 1, 42];
const SHA256: [u64; 9] = [2, 16, 840, 1, 101, 3, 4, 2, 1];

/// A store cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum Pkcs12Error {
    /// Programs disagree about how other characters are encoded.
    #[error("the password of a PKCS#12 store has to be ASCII")]
    NonAsciiPassword,
    /// The cryptographic library refused.
    #[error("the key cannot be encrypted")]
    Encryption,
}

/// A store with a private key (PKCS#8) and its certificates, leaf first.
pub fn encode_key_store(
    pkcs8: &[u8],
    chain: &[Vec<u8>],
    password: &str,
    entropy: &dyn Entropy,
) -> Result<Vec<u8>, Pkcs12Error> {
    let encrypted = encrypt(pkcs8, password, entropy)?;
    let id = digest::digest(&digest::SHA256, chain.first().map_or(&[], Vec::as_slice));
    let contents = construct_der(|writer| {
        writer.write_sequence_of(|bags| {
            let name = |attributes: &mut yasna::DERWriterSet<'_>| {
                attribute(attributes, &FRIENDLY_NAME, |it| it.write_bmp_string("svid"));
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

/// A store with authorities that are to be trusted.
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

/// An object identifier, and what it says how to read.
fn identified(writer: DERWriter<'_>, kind: &[u64], value: impl FnOnce(DERWriter<'_>)) {
    writer.write_sequence(|it| {
        it.next().write_oid(&oid(kind));
        value(it.next());
    });
}

/// The same around bytes with an explicit tag.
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

/// The key as an `EncryptedPrivateKeyInfo`.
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

/// The whole store around its contents, with its MAC.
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

/// The key of the MAC, as appendix B of RFC 7292 derives it. One hash is as long as the key, so there is one block.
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
    // 3: the purpose is a MAC.
    let first = [vec![3; BLOCK], whole(salt), whole(&wide)].concat();
    let mut hash = digest::digest(&digest::SHA256, &first);
    for _ in 1..ITERATIONS {
        hash = digest::digest(&digest::SHA256, hash.as_ref());
    }
    hash.as_ref().to_vec()
}
