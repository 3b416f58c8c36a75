//! The operations on a key in a session.

use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::mechanism::dsa::{HedgeType, SignAdditionalContext};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use mintmark_pkcs11::{Cause, Failure, KeyAttributes, Operation, Output};

use crate::failure::classify;

pub fn run(session: &Session, label: &str, operation: Operation) -> Result<Output, Failure> {
    let sign = |mechanism: Mechanism<'_>, input: &[u8]| {
        let key = find(session, ObjectClass::PRIVATE_KEY, label)?;
        let signature = session.sign(&mechanism, key, input).map_err(classify)?;
        Ok(Output::Bytes(signature))
    };
    match operation {
        Operation::Encrypt {
            mut iv,
            associated_data,
            plaintext,
        } => {
            let key = find(session, ObjectClass::SECRET_KEY, label)?;
            let ciphertext = session.encrypt(&gcm(&mut iv, &associated_data)?, key, &plaintext);
            Ok(Output::Encrypted {
                ciphertext: ciphertext.map_err(classify)?,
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
