//! Stable error codes, such as `MM-1203`, which the `code` modules of `ca-server` and `node-agent` define.
//!
//! A code is never reused. Each is documented in `docs/errors.md`, which a test in each defining crate checks.

use std::fmt;

/// A stable error code, displayed as `MM-1203`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Code(u16);

impl Code {
    /// Creates the code with this number. Used by [`codes`](crate::codes).
    #[must_use]
    pub const fn new(number: u16) -> Self {
        Self(number)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MM-{:04}", self.0)
    }
}

/// Defines error codes as constants, plus an `ALL` slice that lists them in order.
#[macro_export]
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal;)*) => {
        $($(#[$doc])* pub const $name: $crate::code::Code = $crate::code::Code::new($number);)*
        /// All codes, in order.
        pub const ALL: &[$crate::code::Code] = &[$($name),*];
    };
}
