//! The files of an externally renewed certificate.

use std::path::PathBuf;

/// The files of a Web PKI certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebCertificateFiles {
    /// PEM: the certificate, followed by its chain.
    pub certificate: PathBuf,
    /// PEM: its private key.
    pub key: PathBuf,
}
