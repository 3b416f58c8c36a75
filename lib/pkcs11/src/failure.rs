//! Classifies the return values of PKCS#11.

use cryptoki::context::Function;
use cryptoki::error::{Error, RvError};
use mintmark_pkcs11::{Cause, Failure};

pub fn classify(error: Error) -> Failure {
    let Error::Pkcs11(value, function) = error else {
        return Failure(Cause::Misconfigured, error.to_string());
    };
    let cause = match value {
        RvError::PinIncorrect
        | RvError::PinInvalid
        | RvError::PinLenRange
        | RvError::PinExpired
        | RvError::PinLocked
        | RvError::UserPinNotInitialized => Cause::WrongCredentials,
        RvError::ActionProhibited | RvError::FunctionRejected | RvError::UserNotLoggedIn => {
            Cause::PermissionDenied
        }
        RvError::KeyFunctionNotPermitted => Cause::KeyDisabled,
        RvError::KeyTypeInconsistent
        | RvError::KeySizeRange
        | RvError::MechanismInvalid
        | RvError::MechanismParamInvalid => Cause::WrongKeyType,
        RvError::EncryptedDataInvalid | RvError::EncryptedDataLenRange => Cause::InvalidCiphertext,
        // Tokens report an invalid GCM tag with different error codes.
        RvError::GeneralError | RvError::FunctionFailed | RvError::SignatureInvalid
            if matches!(function, Function::Decrypt) =>
        {
            Cause::InvalidCiphertext
        }
        _ => Cause::Unavailable,
    };
    let hint = match function {
        Function::Initialize => " (the module may need variables in `environment`)",
        _ => "",
    };
    Failure(cause, format!("C_{function:?} returned {value:?}{hint}"))
}
