//! Reads the expiry of the files that a configuration names.
//!
//! A file that cannot be read has no expiry here, because the code that uses it reports that problem.

use std::fmt;
use std::path::{Path, PathBuf};

use mintmark_identity::pem::parse_certificates;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::text::decode_text;

use super::Expiry;
use crate::disk::Disk;

/// The kinds of file that can expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiringContent {
    /// Certificates that are all needed.
    Chain,
    /// CA certificates, of which one suffices.
    Roots,
    /// Text that may contain JWTs, such as a token or HTTP headers.
    Tokens,
}

impl ExpiringContent {
    fn read(self, disk: &dyn Disk, path: &Path) -> Option<Expiry> {
        // Opening a pipe would block.
        disk.is_file(path).then_some(())?;
        let content = SecretBytes::new(disk.read(path).ok()?);
        let bytes = content.expose();
        match self {
            Self::Chain => Expiry::of_chain(path, &parse_certificates(bytes).ok()?),
            Self::Roots => {
                let roots = parse_certificates(bytes).ok()?;
                Expiry::of_roots(&path.display(), roots.iter().map(|der| &**der))
            }
            Self::Tokens => {
                let name = format!("the token in {}", path.display());
                let text = decode_text(bytes).ok()?;
                text.split_whitespace()
                    .filter_map(|word| Expiry::of_jwt(&name, word))
                    .min()
            }
        }
    }
}

type ReadExpiries = Box<dyn Fn(&dyn Disk) -> Vec<Expiry> + Send + Sync>;

/// A configuration key whose files can expire.
pub struct WatchedSetting {
    pub(super) key: String,
    pub(super) read: ReadExpiries,
}

impl WatchedSetting {
    /// Watches the expiries that `read` returns. It may block.
    #[must_use]
    pub fn new(key: &str, read: ReadExpiries) -> Self {
        Self {
            key: key.to_owned(),
            read,
        }
    }

    /// Watches one file.
    #[must_use]
    pub fn file(key: &str, path: PathBuf, content: ExpiringContent) -> Self {
        Self::new(
            key,
            Box::new(move |disk| Vec::from_iter(content.read(disk, &path))),
        )
    }
}

impl fmt::Debug for WatchedSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WatchedSetting").field(&self.key).finish()
    }
}
