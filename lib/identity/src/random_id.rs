//! Randomly generated IDs.
//!
//! `random_id!` defines a distinct ID type for each kind of resource. An ID is 128 random bits, reveals nothing about
//! its resource, and has exactly one string form.

/// Defines an ID type. The string literal is used as the parse error message. The calling crate must depend on `hex`.
#[macro_export]
macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident, $rule:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name([u8; 16]);

        impl $name {
            /// Creates an ID from its bytes.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// Generates a random ID.
            #[must_use]
            pub fn draw(entropy: &dyn $crate::entropy::Entropy) -> Self {
                Self($crate::entropy::draw_bytes(entropy))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::random_id::RandomIdError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let mut bytes = [0; 16];
                let is_lower = !text.bytes().any(|byte| byte.is_ascii_uppercase());
                match hex::decode_to_slice(text, &mut bytes) {
                    Ok(()) if is_lower => Ok(Self(bytes)),
                    _ => Err($crate::random_id::RandomIdError($rule)),
                }
            }
        }
    };
}

random_id! {
    /// The ID of an operator: 128 random bits, written as 32 hexadecimal digits.
    OperatorId, "an operator's id has 32 hexadecimal digits in lower case"
}

/// The string is not a valid ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RandomIdError(pub &'static str);
