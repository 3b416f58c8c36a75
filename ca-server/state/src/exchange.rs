//! Tokens that are issued in exchange for an external token, or on behalf of a user.

pub(crate) mod delegations;
pub(crate) mod token_exchanges;
