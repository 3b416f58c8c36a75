//! The local TPM: reads its endorsement key, and decrypts challenges with it.
//!
//! Nothing is stored in the TPM, and no handle outlives an operation. Operations run one at a time on a blocking
//! thread, and run to completion even if the caller is cancelled. None of the authorizations used count towards a
//! dictionary attack lockout.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::text::decode_text;
use mintmark_runtime::host::Host;
use tokio::sync::Mutex;
use tpm2_protocol::basic::TpmHandle;
use tpm2_protocol::data::{
    Tpm2bAuth, Tpm2bPublic, TpmRcBase, TpmRh, TpmSe, TpmaNv, TpmaSession, TpmlDigest,
    TpmsAuthCommand, TpmsContext, TpmtPublic,
};
use tpm2_protocol::frame::{
    TpmActivateCredentialCommand, TpmActivateCredentialResponse, TpmContextLoadCommand,
    TpmContextLoadResponse, TpmContextSaveCommand, TpmContextSaveResponse, TpmCreatePrimaryCommand,
    TpmCreatePrimaryResponse, TpmNvReadCommand, TpmNvReadPublicCommand, TpmNvReadPublicResponse,
    TpmNvReadResponse, TpmPolicyOrCommand, TpmPolicyOrResponse, TpmPolicySecretCommand,
    TpmPolicySecretResponse, TpmStartAuthSessionCommand, TpmStartAuthSessionResponse,
};

use crate::certificate::{CERTIFICATES_MAX, chain_in_file, split_certificates};
use crate::connection::{Connection, marshal};
use crate::error::TpmError;
use crate::key::{AttestationKey, EndorsementKey, KeyType, no_cipher};
use crate::message::{Challenge, Evidence};

/// The kernel's resource manager, which lets several programs share the TPM.
pub const DEFAULT_DEVICE: &str = "/dev/tpmrm0";

/// The NV indices that store the EK certificate's intermediates, as used by Intel's firmware TPMs. Their contents are
/// concatenated.
const CHAIN_INDICES: std::ops::Range<u32> = 0x01c0_0100..0x01c0_0108;
/// The number of bytes that every TPM can read from an NV index in one command.
const NV_CHUNK: u16 = 512;
/// Maximum number of bytes to read from NV indices. The limit applies separately to the EK certificate and to its
/// intermediates.
const NV_BYTES_MAX: usize = 8 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TpmSettings {
    /// A character device, or the Unix socket of an emulator.
    pub device: PathBuf,
    pub key_type: KeyType,
    pub endorsement_password_file: Option<PathBuf>,
    /// A file whose certificates are presented instead of those in NV storage.
    pub ek_certificate_path: Option<PathBuf>,
}

/// The TPM of this node. It is opened for each operation.
#[derive(Debug)]
pub struct Tpm(Arc<Mutex<BlockingTpm>>, Host);

impl Tpm {
    #[must_use]
    pub fn new(host: &Host, settings: TpmSettings) -> Self {
        let blocking = BlockingTpm {
            host: host.clone(),
            settings,
            saved_key: None,
        };
        Self(Arc::new(Mutex::new(blocking)), host.clone())
    }

    /// Reads the public keys and the certificates.
    ///
    /// # Errors
    /// If the TPM is unavailable, or fails to derive the keys.
    pub async fn evidence(&self) -> Result<Evidence, TpmError> {
        self.run(BlockingTpm::evidence).await
    }

    /// Decrypts the secret in a challenge.
    ///
    /// # Errors
    /// If the TPM is unavailable, or the challenge was created for different keys.
    pub async fn activate(&self, challenge: Challenge) -> Result<SecretBytes, TpmError> {
        self.run(move |tpm| tpm.activate(&challenge)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut BlockingTpm) -> Result<T, TpmError> + Send + 'static,
    ) -> Result<T, TpmError> {
        // Take the lock before spawning, so that an unresponsive TPM does not tie up one thread per attempt.
        let mut tpm = Arc::clone(&self.0).lock_owned().await;
        let result = self.1.disk.run(move || operation(&mut tpm)).await;
        result.map_err(TpmError::Io)?
    }
}

#[derive(Debug)]
struct BlockingTpm {
    host: Host,
    settings: TpmSettings,
    /// The cached EK, encrypted by the TPM. It is cached because rederiving an RSA key can take longer than the
    /// server's response timeout.
    saved_key: Option<(TpmsContext, EndorsementKey)>,
}

impl BlockingTpm {
    fn evidence(&mut self) -> Result<Evidence, TpmError> {
        let tpm = &mut self.connect()?;
        let (_, endorsement_key) = self.load_endorsement_key(tpm)?;
        let (_, public) = create_attestation_key(tpm)?;
        let attestation_key = AttestationKey::parse(&marshal(&public)?)
            .map_err(|error| TpmError::Malformed(error.to_string()))?;
        let certificates = match &self.settings.ek_certificate_path {
            Some(path) => {
                let content = self
                    .host
                    .disk
                    .read_credential(path)
                    .map_err(|error| error.to_string());
                let chain = content.and_then(|content| chain_in_file(&content, &endorsement_key));
                chain.map_err(|problem| TpmError::CertificateFile(path.clone(), problem))?
            }
            None => read_certificates(tpm, self.settings.key_type)?,
        };
        Ok(Evidence {
            endorsement_key,
            attestation_key,
            certificates,
        })
    }

    fn activate(&mut self, challenge: &Challenge) -> Result<SecretBytes, TpmError> {
        let tpm = &mut self.connect()?;
        let (endorsement_key, _) = self.load_endorsement_key(tpm)?;
        let (attestation_key, _) = create_attestation_key(tpm)?;
        let policy = self.satisfy_policy(tpm)?;
        let command = TpmActivateCredentialCommand {
            handles: [attestation_key, endorsement_key],
            credential_blob: challenge.credential.as_slice().try_into()?,
            secret: challenge.seed.as_slice().try_into()?,
        };
        let response: TpmActivateCredentialResponse =
            tpm.call(&command, &[empty_password(), policy])?;
        Ok(SecretBytes::new(response.cert_info.to_vec()))
    }

    fn connect(&self) -> Result<Connection, TpmError> {
        let path = self.settings.device.clone();
        match self.host.disk.open_device(&path) {
            Ok(device) => Ok(Connection::new(device)),
            Err(error) => Err(match error.kind() {
                io::ErrorKind::NotFound => TpmError::DeviceMissing(path),
                io::ErrorKind::PermissionDenied => TpmError::PermissionDenied(path),
                _ => TpmError::CannotOpen(path, error),
            }),
        }
    }

    fn load_endorsement_key(
        &mut self,
        tpm: &mut Connection,
    ) -> Result<(TpmHandle, EndorsementKey), TpmError> {
        if let Some((context, key)) = self.saved_key.clone() {
            let handles = [];
            let command = TpmContextLoadCommand { handles, context };
            // A reset of the TPM invalidates the context.
            if let Some(loaded) =
                unless_rejected::<TpmContextLoadResponse>(tpm.call(&command, &[]))?
            {
                return Ok((loaded.handles[0], key));
            }
        }
        let key_type = self.settings.key_type;
        let session = self.endorsement_password()?;
        let created = create_primary(tpm, TpmRh::Endorsement, session, key_type.template()?);
        let (handle, public) = created.map_err(|error| match error.response_code() {
            Some(TpmRcBase::Curve | TpmRcBase::Hash | TpmRcBase::KeySize | TpmRcBase::Value) => {
                TpmError::KeyTypeUnsupported(key_type)
            }
            _ => self.explain_password(error),
        })?;
        let key = EndorsementKey::from_public(key_type, &public)
            .ok_or_else(|| TpmError::Malformed(format!("the key is not of type {key_type}")))?;
        let saved = tpm.call(&TpmContextSaveCommand { handles: [handle] }, &[]);
        let saved = unless_rejected::<TpmContextSaveResponse>(saved)?;
        self.saved_key = saved.map(|saved| (saved.context, key.clone()));
        Ok((handle, key))
    }

    /// Returns a session that authorizes the use of the EK.
    fn satisfy_policy(&self, tpm: &mut Connection) -> Result<TpmsAuthCommand, TpmError> {
        let key_type = self.settings.key_type;
        let command = TpmStartAuthSessionCommand {
            handles: [handle(TpmRh::Null); 2],
            nonce_caller: draw_bytes::<32>(&*self.host.entropy)[..].try_into()?,
            encrypted_salt: Default::default(),
            session_type: TpmSe::Policy,
            symmetric: no_cipher(),
            auth_hash: key_type.hash(),
        };
        let started: TpmStartAuthSessionResponse = tpm.call(&command, &[])?;
        let [session_handle] = started.handles;
        let command = TpmPolicySecretCommand {
            handles: [handle(TpmRh::Endorsement), session_handle],
            nonce_tpm: Default::default(),
            cp_hash_a: Default::default(),
            policy_ref: Default::default(),
            expiration: 0.into(),
        };
        tpm.call::<TpmPolicySecretResponse>(&command, &[self.endorsement_password()?])
            .map_err(|error| self.explain_password(error))?;
        let mut p_hash_list = TpmlDigest::default();
        for branch in key_type.policy_branches()? {
            p_hash_list.try_push(branch)?;
        }
        if !p_hash_list.is_empty() {
            let command = TpmPolicyOrCommand {
                handles: [session_handle],
                p_hash_list,
            };
            tpm.call::<TpmPolicyOrResponse>(&command, &[])?;
        }
        Ok(TpmsAuthCommand {
            session_handle,
            // The connection flushes the session, whether or not the command succeeds.
            session_attributes: TpmaSession::CONTINUE_SESSION,
            ..TpmsAuthCommand::default()
        })
    }

    fn endorsement_password(&self) -> Result<TpmsAuthCommand, TpmError> {
        let mut session = empty_password();
        if let Some(path) = &self.settings.endorsement_password_file {
            session.hmac = read_password(&self.host, path)
                .map_err(|problem| TpmError::PasswordFile(path.clone(), problem))?;
        }
        Ok(session)
    }

    fn explain_password(&self, error: TpmError) -> TpmError {
        use TpmRcBase::{AuthFail, BadAuth};
        let file = &self.settings.endorsement_password_file;
        match (error.response_code(), file) {
            (Some(AuthFail | BadAuth), None) => TpmError::PasswordRequired,
            (Some(AuthFail | BadAuth), Some(_)) => TpmError::PasswordWrong,
            _ => error,
        }
    }
}

fn read_password(host: &Host, path: &Path) -> Result<Tpm2bAuth, String> {
    let content = SecretBytes::new(
        host.disk
            .read_credential(path)
            .map_err(|error| error.to_string())?,
    );
    if let Ok(Some(mode)) = host.disk.mode_if_exposed(path) {
        return Err(format!("other users can read the file (mode {mode:o})"));
    }
    let text = decode_text(content.expose()).map_err(|error| error.to_string())?;
    let password = text.trim_end_matches(['\r', '\n']).as_bytes();
    Tpm2bAuth::try_from(password).map_err(|_| "it is longer than 64 bytes".to_owned())
}

fn handle(permanent: TpmRh) -> TpmHandle {
    permanent.value().into()
}

fn empty_password() -> TpmsAuthCommand {
    TpmsAuthCommand {
        session_handle: handle(TpmRh::Pw),
        ..TpmsAuthCommand::default()
    }
}

fn unless_rejected<T>(result: Result<T, TpmError>) -> Result<Option<T>, TpmError> {
    match result {
        Err(TpmError::Rejected(..)) => Ok(None),
        other => other.map(Some),
    }
}

fn create_primary(
    tpm: &mut Connection,
    hierarchy: TpmRh,
    session: TpmsAuthCommand,
    template: TpmtPublic,
) -> Result<(TpmHandle, TpmtPublic), TpmError> {
    let command = TpmCreatePrimaryCommand {
        handles: [handle(hierarchy)],
        in_sensitive: Default::default(),
        in_public: Tpm2bPublic { inner: template },
        outside_info: Default::default(),
        creation_pcr: Default::default(),
    };
    let response: TpmCreatePrimaryResponse = tpm.call(&command, &[session])?;
    Ok((response.handles[0], response.out_public.inner))
}

/// The null hierarchy has no password, and yields the same key until the TPM is reset.
fn create_attestation_key(tpm: &mut Connection) -> Result<(TpmHandle, TpmtPublic), TpmError> {
    let template = AttestationKey::template();
    create_primary(tpm, TpmRh::Null, empty_password(), template)
}

fn read_certificates(tpm: &mut Connection, key_type: KeyType) -> Result<Vec<Vec<u8>>, TpmError> {
    let stored = read_index(tpm, key_type.certificate_index())?.unwrap_or_default();
    let Some(leaf) = split_certificates(&stored).into_iter().next() else {
        return Ok(Vec::new());
    };
    let mut chain = Vec::new();
    for index in CHAIN_INDICES {
        match read_index(tpm, index)? {
            Some(part) if chain.len() + part.len() <= NV_BYTES_MAX => chain.extend(part),
            _ => break,
        }
    }
    let all = std::iter::once(leaf).chain(split_certificates(&chain));
    Ok(all.take(CERTIFICATES_MAX).map(<[u8]>::to_vec).collect())
}

/// Returns `None` if the index is missing or unreadable, because a TPM enrolled by its key hash must be usable without
/// a certificate.
fn read_index(tpm: &mut Connection, index: u32) -> Result<Option<Vec<u8>>, TpmError> {
    let index = TpmHandle::from(index);
    let public = tpm.call(&TpmNvReadPublicCommand { handles: [index] }, &[]);
    let Some(public) = unless_rejected::<TpmNvReadPublicResponse>(public)? else {
        return Ok(None);
    };
    let public = public.nv_public.inner;
    let size = public.data_size.value();
    if usize::from(size) > NV_BYTES_MAX {
        return Ok(None);
    }
    // Without NO_DA, a wrong password for the index would count towards a lockout. A wrong owner password never counts.
    let is_open = public.attributes.contains(TpmaNv::AUTHREAD | TpmaNv::NO_DA);
    let authority = if is_open { index } else { handle(TpmRh::Owner) };
    let mut content = Vec::new();
    for offset in (0..size).step_by(NV_CHUNK.into()) {
        let command = TpmNvReadCommand {
            handles: [authority, index],
            size: NV_CHUNK.min(size - offset).into(),
            offset: offset.into(),
        };
        match unless_rejected::<TpmNvReadResponse>(tpm.call(&command, &[empty_password()]))? {
            Some(chunk) => content.extend_from_slice(&chunk.data),
            None => return Ok(None),
        }
    }
    Ok(Some(content))
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_PUBLIC, MODE_SECRET};
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    #[tokio::test]
    async fn a_password_is_the_same_however_its_file_was_saved() {
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let (disk, path) = (&host.disk, Path::new("/etc/password"));
        disk.create_dir_all(Path::new("/etc"), MODE_DIRECTORY)
            .unwrap();
        let read = |content: &[u8], mode| {
            disk.write_atomic(path, content, mode).unwrap();
            read_password(&host, path).map(|password| password.to_vec())
        };
        for content in [
            &b"a b"[..],
            b"a b\n",
            b"\xef\xbb\xbfa b\r\n",
            b"\xff\xfea\0 \0b\0\r\0\n\0",
        ] {
            assert_eq!(read(content, MODE_SECRET).unwrap(), b"a b");
        }
        assert!(read(&[b'a'; 65], MODE_SECRET).unwrap_err().contains("64"));
        assert!(read(b"a b", MODE_PUBLIC).unwrap_err().contains("644"));
    }
}
