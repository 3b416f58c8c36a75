//! Building and verifying JWT-SVIDs.
//!
//! A token is verified against the bundle of its subject's trust domain, and its algorithm is checked before anything
//! else. The verifier must specify an audience, and the type system rules out an empty audience.
//!
//! This module does not handle private keys. The caller signs the output of [`jwt_signing_input`] and passes the
//! signature to [`JwtSigningInput::into_signed_token`].

mod audience;
mod issue;
mod verify;

pub use self::audience::{AUDIENCE_VALUE_BYTES_MAX, AUDIENCE_VALUES_MAX, Audience, AudienceError};
pub use self::issue::{
    JwtClaims, JwtIssueError, JwtSigningInput, jwt_signing_input, jwt_signing_input_with,
    svid_hash_of_token,
};
pub use self::verify::{
    JWT_LEEWAY_MAX, JWT_SVID_BYTES_MAX, JwtSvidError, UnverifiedJwtSvid, VerifiedJwtSvid,
    verify_jwt_svid,
};
