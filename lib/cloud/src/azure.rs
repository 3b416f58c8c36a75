//! Azure: credentials, the Instance Metadata Service, its certificates, and Resource Manager.

pub mod certificates;
pub mod compute;
mod credentials;
pub mod imds;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::credentials::Credentials;
