//! The configuration table that identifies a key in any backend.

use std::path::PathBuf;
use std::sync::Arc;

use mintmark_runtime::Host;
use mintmark_runtime::environment::Environment;
use serde::Deserialize;

use crate::{KeyService, KeyServiceError, aws, azure, gcp, pkcs11, vault};

/// The resources that a backend needs from its process.
#[derive(Debug, Clone)]
pub struct KeyContext {
    /// The network, disk and clock.
    pub host: Host,
    /// The source of the platform's standard environment variables.
    pub environment: Environment,
    /// A persistent directory in which rejected PINs are recorded.
    pub state_dir: PathBuf,
}

/// A key in a key service. `service` selects the backend.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "service", rename_all = "snake_case")]
pub enum KeyConfig {
    /// The transit engine of Vault or OpenBao.
    #[serde(alias = "openbao")]
    Vault(Box<vault::TransitConfig>),
    /// AWS KMS.
    AwsKms(aws::AwsKmsConfig),
    /// Google Cloud KMS.
    GcpKms(gcp::GcpKmsConfig),
    /// Azure Key Vault or Managed HSM.
    AzureKeyVault(azure::AzureKeyVaultConfig),
    /// A PKCS#11 token.
    Pkcs11(pkcs11::Pkcs11Config),
}

impl KeyConfig {
    /// Validates the settings and returns a client. Does not contact the service or read credentials, which may not
    /// exist yet.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<Arc<dyn KeyService>, KeyServiceError> {
        Ok(match self {
            Self::Vault(config) => Arc::new(config.open(context)?),
            Self::AwsKms(config) => Arc::new(config.open(context)?),
            Self::GcpKms(config) => Arc::new(config.open(context)?),
            Self::AzureKeyVault(config) => Arc::new(config.open(context)?),
            Self::Pkcs11(config) => Arc::new(config.open(context)?),
        })
    }
}
