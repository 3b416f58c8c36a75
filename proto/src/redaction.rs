//! Hides secret fields from `Debug` output, and does so for the Workload API. `redacted.rs` covers the other protocols.

use std::fmt::{Debug, Formatter, Result};

use crate::spiffe::workload;

/// Prints the length of a secret in place of its value.
pub(crate) struct Redacted(pub(crate) usize);

impl Debug for Redacted {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "({} bytes)", self.0)
    }
}

macro_rules! redact {
    ($($type:ty as $name:literal { $($shown:ident),* ; $($secret:ident),* })*) => {$(
        impl Debug for $type {
            fn fmt(&self, f: &mut Formatter<'_>) -> Result {
                f.debug_struct($name)
                    $(.field(stringify!($shown), &self.$shown))*
                    $(.field(stringify!($secret), &Redacted(self.$secret.len())))*
                    .finish()
            }
        }
    )*};
}

#[cfg(feature = "all-protocols")]
pub(crate) use redact;

redact! {
    workload::X509svid as "X509svid" { spiffe_id, hint, x509_svid, bundle; x509_svid_key }
    workload::Jwtsvid as "Jwtsvid" { spiffe_id, hint; svid }
    workload::Witsvid as "Witsvid" { spiffe_id, hint; wit_svid, wit_svid_key }
    workload::ValidateJwtsvidRequest as "ValidateJwtsvidRequest" { audience; svid }
}
