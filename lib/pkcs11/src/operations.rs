//! The operations on a key in a session.

use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::mechanism::dsa::{HedgeType, SignAdditionalContext};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use mintmark_pkcs11::{Cause, Failure, KeyAttributes, Operation, Output};

use crate::failure::classify;

const TAG_BYTES: usize = 16;

pub fn run(session: &Session, label: &str, operation: Operation) -> Result<Output, Failure> {
    let sign = |mechanism: Mechanism<'_>, input: &[u8]| {
        let key = find(session, ObjectClass::PRIVATE_KEY, label)?;
        let signature = session.sign(&mechanism, key, input).map_err(classify)?;
        Ok(Output::Bytes(signature))
    };
    match operation {
        Operation::Encrypt {
            iv,
            associated_data,
            plaintext,
        } => {
            let key = find(session, ObjectClass::SECRET_KEY, label)?;
            let (iv, ciphertext) = encrypt(session, key, iv, &associated_data, &plaintext)?;
            Ok(Output::Encrypted {
                ciphertext,
                key_id: secret_key_id(session, key)?,
                iv,
            })
        }
        Operation::Decrypt {
            key_id,
            mut iv,
            associated_data,
            ciphertext,
        } => {
            let key = find(session, ObjectClass::SECRET_KEY, label)?;
            let plaintext = session.decrypt(&gcm(&mut iv, &associated_data)?, key, &ciphertext);
            match plaintext.map_err(classify) {
                Err(Failure(Cause::InvalidCiphertext, _))
                    if secret_key_id(session, key)? != key_id =>
                {
                    let detail = format!("the secret was wrapped by the key with {key_id}");
                    Err(Failure(Cause::KeyChanged, detail))
                }
                result => result.map(Output::Bytes),
            }
        }
        Operation::PublicKey => public_key(session, label),
        Operation::SignEcdsa { digest } => sign(Mechanism::Ecdsa, &digest),
        Operation::SignRsa { digest_info } => sign(Mechanism::RsaPkcs, &digest_info),
        Operation::SignMlDsa { message } => {
            let context = SignAdditionalContext::new(HedgeType::Preferred, None);
            sign(Mechanism::MlDsa(context), &message)
        }
    }
}

/// Returns the IV that the token used, and the ciphertext with its tag.
///
/// A token in FIPS mode may insist on generating the IV, and PKCS#11 2.40 has no standard way to request that. AWS
/// CloudHSM overwrites an IV of zeros. Thales Luna takes an empty IV, and appends its own to the output.
fn encrypt(
    session: &Session,
    key: ObjectHandle,
    random_iv: Vec<u8>,
    associated_data: &[u8],
    plaintext: &[u8],
) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let attempt = |mut iv: Vec<u8>| {
        let output = session.encrypt(&gcm(&mut iv, associated_data)?, key, plaintext);
        let mut output = output.map_err(classify)?;
        if output.len() > plaintext.len() + TAG_BYTES {
            iv = output.split_off(plaintext.len() + TAG_BYTES);
        }
        // A token that took the placeholder literally would repeat its IV, so that output must not leave this process.
        if iv.iter().all(|byte| *byte == 0) {
            let detail = "the token returned no IV".to_owned();
            return Err(Failure(Cause::WrongKeyType, detail));
        }
        Ok((iv, output))
    };
    // The empty IV has capacity, so that the library does not receive a dangling pointer.
    let (zeros, empty) = (vec![0; random_iv.len()], Vec::with_capacity(TAG_BYTES));
    // Vendors refuse an IV with different codes, so any failure leads to the next attempt.
    attempt(random_iv).or_else(|first| {
        let generated = attempt(zeros).or_else(|_| attempt(empty));
        generated.map_err(|_| first)
    })
}

fn gcm<'a>(iv: &'a mut [u8], associated_data: &'a [u8]) -> Result<Mechanism<'a>, Failure> {
    let parameters = GcmParams::new(iv, associated_data, 128.into());
    Ok(Mechanism::AesGcm(parameters.map_err(classify)?))
}

/// Finds the unique key with the given class and label.
fn find(session: &Session, class: ObjectClass, label: &str) -> Result<ObjectHandle, Failure> {
    let label = Attribute::Label(label.into());
    let template = [Attribute::Class(class), label.clone()];
    let (cause, detail) = match session.find_objects(&template).map_err(classify)?[..] {
        [key] => return Ok(key),
        [] if session.find_objects(&[label]).map_err(classify)?.is_empty() => {
            (Cause::KeyNotFound, "no object has this label".to_owned())
        }
        [] => (
            Cause::WrongKeyType,
            format!("the object with this label is not a {class}"),
        ),
        _ => (
            Cause::Misconfigured,
            "several keys have this label".to_owned(),
        ),
    };
    Err(Failure(cause, detail))
}

/// Returns the value of a byte string attribute, or an empty value if the object does not have the attribute.
fn bytes(session: &Session, object: ObjectHandle, name: AttributeType) -> Result<Vec<u8>, Failure> {
    let mut found = session.get_attributes(object, &[name]).map_err(classify)?;
    Ok(match found.pop() {
        Some(
            Attribute::Id(bytes)
            | Attribute::CheckValue(bytes)
            | Attribute::EcParams(bytes)
            | Attribute::EcPoint(bytes)
            | Attribute::Modulus(bytes)
            | Attribute::PublicExponent(bytes)
            | Attribute::Value(bytes),
        ) => bytes,
        _ => Vec::new(),
    })
}

fn secret_key_id(session: &Session, key: ObjectHandle) -> Result<String, Failure> {
    let id = hex::encode(bytes(session, key, AttributeType::Id)?);
    let check_value = hex::encode(bytes(session, key, AttributeType::CheckValue)?);
    Ok(format!("id={id},kcv={check_value}"))
}

fn public_key(session: &Session, label: &str) -> Result<Output, Failure> {
    let private = find(session, ObjectClass::PRIVATE_KEY, label)?;
    let wanted = [
        AttributeType::KeyType,
        AttributeType::Sign,
        AttributeType::AlwaysAuthenticate,
    ];
    let attributes = session.get_attributes(private, &wanted).map_err(classify)?;
    let fail = |cause, detail: &str| Err(Failure(cause, detail.to_owned()));
    if attributes.contains(&Attribute::Sign(false)) {
        return fail(Cause::KeyDisabled, "its CKA_SIGN is false");
    }
    if attributes.contains(&Attribute::AlwaysAuthenticate(true)) {
        return fail(
            Cause::WrongKeyType,
            "CKA_ALWAYS_AUTHENTICATE is unsupported",
        );
    }
    // By convention, both keys in a pair have the same ID, but their labels may differ.
    let id = bytes(session, private, AttributeType::Id)?;
    let template = [
        Attribute::Class(ObjectClass::PUBLIC_KEY),
        Attribute::Id(id.clone()),
    ];
    let public = match session.find_objects(&template).map_err(classify)?[..] {
        [public] if !id.is_empty() => public,
        _ => match find(session, ObjectClass::PUBLIC_KEY, label) {
            Err(Failure(Cause::WrongKeyType, _)) => {
                return fail(Cause::KeyNotFound, "the token lacks its public key object");
            }
            found => found?,
        },
    };
    let read = |name| bytes(session, public, name);
    let is = |key_type| attributes.contains(&Attribute::KeyType(key_type));
    let key = if is(KeyType::EC) {
        KeyAttributes::Ec {
            parameters: read(AttributeType::EcParams)?,
            point: read(AttributeType::EcPoint)?,
        }
    } else if is(KeyType::RSA) {
        KeyAttributes::Rsa {
            modulus: read(AttributeType::Modulus)?,
            exponent: read(AttributeType::PublicExponent)?,
        }
    } else if is(KeyType::ML_DSA) {
        KeyAttributes::MlDsa {
            value: read(AttributeType::Value)?,
        }
    } else {
        return fail(Cause::WrongKeyType, "it is not an EC, RSA or ML-DSA key");
    };
    let id = hex::encode(id);
    Ok(Output::PublicKey { id, key })
}
