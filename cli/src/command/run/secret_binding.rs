//! `VARIABLE=SECRET`: which secret goes where.

use std::str::FromStr;

use mintmark_identity::workload_secret::{SecretName, SecretNameError};
use thiserror::Error;

/// What a secret in OpenBao or Vault begins with.
const OPENBAO: &str = "bao:";

/// A secret, and the variable by which the command finds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretBinding {
    pub variable: String,
    pub source: SecretSource,
}

/// Where a secret is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    /// The cluster keeps it.
    Cluster(SecretName),
    /// OpenBao or Vault keeps it, or makes it.
    OpenBao {
        /// As `bao read` takes it.
        path: String,
        field: String,
    },
}

/// Why a text says nothing of the kind.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SecretBindingError {
    #[error("write VARIABLE=SECRET, such as PGPASSWORD=db-password")]
    MissingEqualsSign,
    #[error("a variable has letters, digits and _, and does not begin with a digit")]
    InvalidVariableName,
    #[error("{0}")]
    InvalidSecretName(#[from] SecretNameError),
    #[error("write the path and the field, such as bao:database/creds/app#password")]
    InvalidOpenBaoReference,
}

impl FromStr for SecretBinding {
    type Err = SecretBindingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (variable, secret) = text
            .split_once('=')
            .ok_or(SecretBindingError::MissingEqualsSign)?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let begins = variable.starts_with(|first: char| !first.is_ascii_digit());
        if !begins || !variable.chars().all(is_allowed) {
            return Err(SecretBindingError::InvalidVariableName);
        }
        let source = match secret.strip_prefix(OPENBAO) {
            Some(place) => parse_place(place).ok_or(SecretBindingError::InvalidOpenBaoReference)?,
            None => SecretSource::Cluster(secret.parse()?),
        };
        Ok(Self {
            variable: variable.to_owned(),
            source,
        })
    }
}

fn parse_place(text: &str) -> Option<SecretSource> {
    let (path, field) = text.split_once('#')?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~/@+".contains(c);
    let is_segment = |segment: &str| !matches!(segment, "" | "." | "..");
    let is_path = path.chars().all(is_allowed) && path.split('/').all(is_segment);
    (is_path && !field.is_empty()).then(|| SecretSource::OpenBao {
        path: path.to_owned(),
        field: field.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_one_of_the_cluster_or_a_field_in_openbao() {
        let source = |text: &str| text.parse::<SecretBinding>().map(|one| one.source);
        let name = "db-password".parse().unwrap();
        assert_eq!(
            source("PGPASSWORD=db-password"),
            Ok(SecretSource::Cluster(name))
        );
        let dynamic = SecretSource::OpenBao {
            path: "database/creds/app".to_owned(),
            field: "password".to_owned(),
        };
        assert_eq!(source("P=bao:database/creds/app#password"), Ok(dynamic));
        for (wrong, error) in [
            ("db-password", SecretBindingError::MissingEqualsSign),
            ("=db", SecretBindingError::InvalidVariableName),
            ("9A=db", SecretBindingError::InvalidVariableName),
            ("A-B=db", SecretBindingError::InvalidVariableName),
            ("A=", SecretBindingError::InvalidSecretName(SecretNameError)),
            (
                "A=a b",
                SecretBindingError::InvalidSecretName(SecretNameError),
            ),
            (
                "A=bao:database/creds/app",
                SecretBindingError::InvalidOpenBaoReference,
            ),
            (
                "A=bao:secret/../sys/seal#x",
                SecretBindingError::InvalidOpenBaoReference,
            ),
            (
                "A=bao:/secret#x",
                SecretBindingError::InvalidOpenBaoReference,
            ),
            (
                "A=bao:secret/a?b#x",
                SecretBindingError::InvalidOpenBaoReference,
            ),
            (
                "A=bao:secret/a#",
                SecretBindingError::InvalidOpenBaoReference,
            ),
        ] {
            assert_eq!(source(wrong), Err(error), "{wrong}");
        }
    }
}
