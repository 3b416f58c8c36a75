//! Reads the framed plaintext of a backup, which `mintmark_signer::backup` writes.
//!
//! Reading verifies the trust-domain key's signature over the contents, and checks the leaves against the state's audit
//! root. Released leaves are represented by their frontier. The length of a frame is checked before the frame is read.

use std::io::{self, Read};

use mintmark_identity::statement::{
    StatementError, StatementSignatures, TrustDomainKeyPin, trust_domain_key_pin, verify_backup,
};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::backup::v1::{Frame, Head, Seal, frame::Part};
use mintmark_signer::backup::MAGIC;
use mintmark_state::erased::stored_hash;
use mintmark_state::{SnapshotError, State};
use mintmark_tlog::Frontier;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::age::AgeError;

/// Maximum frame size. Mintmark writes frames of at most a quarter of this.
const FRAME_MAX: u32 = 4 * 1024 * 1024;

/// An error reading a backup.
#[derive(Debug, Error)]
pub enum BackupContentError {
    /// Decryption failed.
    #[error("cannot decrypt the file")]
    Age(#[from] AgeError),
    /// The file is corrupt or truncated.
    #[error("the file is corrupt or truncated")]
    Io(#[from] io::Error),
    /// The file is not a backup, or was written by a newer release.
    #[error("the file is not in a backup format that this release supports")]
    UnknownFormat,
    /// A frame is out of order, too long or otherwise invalid.
    #[error("the backup is corrupt: {0}")]
    Malformed(&'static str),
    /// The signature is invalid.
    #[error("the backup's seal does not match its trust-domain key")]
    InvalidSignature(#[from] StatementError),
    /// The signing key does not match the expected pin.
    #[error("the backup belongs to the trust domain with the pin {}", hex::encode(.found))]
    PinMismatch {
        /// Pin of the key that signed the backup.
        found: TrustDomainKeyPin,
    },
    /// The state cannot be decoded.
    #[error("cannot load the state in the backup")]
    State(#[from] SnapshotError),
}

/// The contents of a complete, verified backup.
#[derive(Debug)]
pub struct VerifiedBackup {
    /// The backup's metadata.
    pub head: Head,
    /// The decoded state.
    pub state: State,
    /// Pin of the key that signed the backup.
    pub pin: TrustDomainKeyPin,
    /// Total size of the audit leaves.
    pub leaf_bytes: u64,
}

/// Reads and verifies a backup, passing its leaves to `on_leaves` in order. The leaves must not be trusted until this
/// function returns successfully.
///
/// # Errors
/// If the backup is invalid, or `on_leaves` fails.
pub async fn read_backup<E: From<BackupContentError>>(
    input: &mut impl Read,
    expected_pin: Option<&TrustDomainKeyPin>,
    mut on_leaves: impl AsyncFnMut(u64, Vec<Vec<u8>>) -> Result<(), E>,
) -> Result<VerifiedBackup, E> {
    let mut frames = FrameReader::begin(input)?;
    let Part::Head(head) = frames.next()? else {
        return Err(BackupContentError::Malformed("its header is missing").into());
    };
    let (mut state, mut leaf_bytes) = (Vec::new(), 0_u64);
    let (mut tree, mut released) = (Frontier::new(), 0);
    let seal = loop {
        match frames.next()? {
            Part::ReleasedFrontier(frontier) if tree.size() == 0 => {
                tree = Frontier::decode(&frontier)
                    .map_err(|_| BackupContentError::Malformed("its audit frontier is invalid"))?;
                released = tree.size();
            }
            Part::State(piece) if tree.size() == released => {
                state.extend(piece);
                if state.len() as u64 > head.state_length {
                    return Err(BackupContentError::Malformed("its state is too large").into());
                }
            }
            Part::Leaves(part) if part.first_index == tree.size() => {
                for leaf in &part.leaves {
                    tree.push(stored_hash(leaf));
                    leaf_bytes = leaf_bytes.saturating_add(leaf.len() as u64);
                }
                on_leaves(part.first_index, part.leaves).await?;
            }
            Part::Seal(seal) => break seal,
            _ => return Err(BackupContentError::Malformed("a frame is out of order").into()),
        }
    };
    let pin = check_seal(&frames.before, &seal, expected_pin)?;
    frames.end()?;
    let state = State::decode(&state).map_err(BackupContentError::from)?;
    let fits = state.audit_size() == tree.size() && state.audit_root() == tree.root();
    if !fits || tree.size() != head.audit_size || released != state.audit_storage().released {
        return Err(BackupContentError::Malformed("its audit log does not match its state").into());
    }
    Ok(VerifiedBackup {
        head,
        state,
        pin,
        leaf_bytes,
    })
}

fn check_seal(
    sha256: &[u8; 32],
    seal: &Seal,
    pinned: Option<&TrustDomainKeyPin>,
) -> Result<TrustDomainKeyPin, BackupContentError> {
    let certificate = &seal.trust_domain_key_certificate;
    let key = CaCertificate::parse(certificate).map_err(StatementError::from)?;
    let found = trust_domain_key_pin(&key)?;
    if pinned.is_some_and(|pinned| *pinned != found) {
        return Err(BackupContentError::PinMismatch { found });
    }
    let signatures = StatementSignatures {
        native: seal.native_signature.clone(),
        alternative: seal.alternative_signature.clone(),
    };
    verify_backup(&found, certificate, sha256, &signatures)?;
    Ok(found)
}

struct FrameReader<'a, R> {
    input: &'a mut R,
    hash: Sha256,
    /// SHA-256 hash of everything before the most recently read frame.
    before: [u8; 32],
}

impl<'a, R: Read> FrameReader<'a, R> {
    fn begin(input: &'a mut R) -> Result<Self, BackupContentError> {
        let mut magic = [0; MAGIC.len()];
        input.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(BackupContentError::UnknownFormat);
        }
        Ok(Self {
            input,
            hash: Sha256::new_with_prefix(MAGIC),
            before: [0; 32],
        })
    }

    fn next(&mut self) -> Result<Part, BackupContentError> {
        let mut length = [0; 4];
        self.input.read_exact(&mut length)?;
        let bytes = u32::from_be_bytes(length);
        if bytes > FRAME_MAX {
            return Err(BackupContentError::Malformed("a frame is too long"));
        }
        let mut frame = Vec::new();
        (&mut *self.input)
            .take(bytes.into())
            .read_to_end(&mut frame)?;
        if frame.len() as u64 != u64::from(bytes) {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        self.before = self.hash.clone().finalize().into();
        self.hash.update(length);
        self.hash.update(&frame);
        let frame = Frame::decode(frame.as_slice());
        let part = frame.map_err(|_| BackupContentError::Malformed("a frame cannot be decoded"))?;
        part.part.ok_or(BackupContentError::UnknownFormat)
    }

    fn end(self) -> Result<(), BackupContentError> {
        match self.input.read(&mut [0])? {
            0 => Ok(()),
            _ => Err(BackupContentError::Malformed(
                "it has trailing data after its seal",
            )),
        }
    }
}
