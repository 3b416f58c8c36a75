//! Errors from the local TPM, each with a suggested next step.

use std::io;
use std::path::PathBuf;

use tpm2_protocol::data::{TpmCc, TpmRc, TpmRcBase};

use crate::key::KeyType;

#[derive(Debug, thiserror::Error)]
pub enum TpmError {
    #[error("no TPM found at {}", .0.display())]
    DeviceMissing(PathBuf),
    #[error("permission to open the TPM at {} was denied", .0.display())]
    PermissionDenied(PathBuf),
    #[error("the TPM at {} cannot be opened: {}", .0.display(), .1)]
    CannotOpen(PathBuf, io::Error),
    #[error("the connection to the TPM failed: {0}")]
    Io(io::Error),
    #[error("the TPM has an endorsement password, and none is configured")]
    PasswordRequired,
    #[error("the TPM rejected the endorsement password")]
    PasswordWrong,
    #[error("the endorsement password in {} cannot be used: {}", .0.display(), .1)]
    PasswordFile(PathBuf, String),
    #[error("the EK certificate in {} cannot be used: {}", .0.display(), .1)]
    CertificateFile(PathBuf, String),
    #[error("the TPM does not support {0} endorsement keys")]
    KeyTypeUnsupported(KeyType),
    #[error("the TPM rejected {0} with {1} ({code:#x})", code = .1.value())]
    Rejected(TpmCc, TpmRc),
    #[error("a message to or from the TPM is malformed: {0}")]
    Malformed(String),
}

impl From<tpm2_protocol::TpmError> for TpmError {
    fn from(error: tpm2_protocol::TpmError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl TpmError {
    #[must_use]
    pub fn next_step(&self) -> &'static str {
        match self {
            Self::DeviceMissing(_) => {
                "enable TPM 2.0 in the firmware settings, or set its path with `attestation.tpm.device` or `--device`"
            }
            Self::PermissionDenied(_) => {
                "add the user to the device's group, usually tss; for the agent's service, run `systemctl edit \
                 mintmark-agent` and set `SupplementaryGroups=tss`"
            }
            Self::CannotOpen(..) | Self::Io(_) | Self::Malformed(_) => {
                "check that the path is a TPM 2.0 resource manager such as /dev/tpmrm0, or the socket of a running emulator"
            }
            Self::PasswordRequired | Self::PasswordWrong | Self::PasswordFile(..) => {
                "put the TPM's endorsement password in a file with mode 600, and name it with \
                 `attestation.tpm.endorsement_password_file` or `--endorsement-password-file`"
            }
            Self::CertificateFile(..) => {
                "download this key's certificate from the TPM's manufacturer, or remove `attestation.tpm.ek_certificate_path`"
            }
            Self::KeyTypeUnsupported(_) => {
                "choose another type with `attestation.tpm.key_type` or `--key-type`, and enrol that key's hash"
            }
            Self::Rejected(_, code) => match code.base() {
                TpmRcBase::ObjectMemory | TpmRcBase::SessionMemory | TpmRcBase::SessionHandles => {
                    // With both flags in one call, tpm2-tools 5.4 fails if there are objects as well as sessions.
                    "use /dev/tpmrm0, or free the handles that other programs left with `tpm2_flushcontext -t && tpm2_flushcontext -l`"
                }
                TpmRcBase::Hierarchy => "enable the endorsement hierarchy in the firmware settings",
                _ => "try again; `tpm2_rc_decode CODE` explains the code",
            },
        }
    }

    /// Returns the TPM's response code, without the number of the offending argument.
    pub(crate) fn response_code(&self) -> Option<TpmRcBase> {
        match self {
            Self::Rejected(_, code) => Some(code.base()),
            _ => None,
        }
    }
}
