//! Reads a credential from a file.

use std::path::Path;

use mintmark_identity::text::decode_text;
use mintmark_runtime::disk::Disk;
use zeroize::Zeroizing;

/// Maximum size of a token, secret ID or PIN file.
const FILE_BYTES_MAX: usize = 64 * 1024;

/// Reads a single-line file and trims surrounding whitespace. The error message includes the file name.
pub(crate) fn read_secret(disk: &dyn Disk, path: &Path) -> Result<Zeroizing<String>, String> {
    let file = path.display();
    let content = disk.read(path).map(Zeroizing::new);
    let content = content.map_err(|error| format!("cannot read {file}: {error}"))?;
    if content.len() > FILE_BYTES_MAX {
        return Err(format!("{file} is larger than 64 KiB"));
    }
    let text = decode_text(&content).map_err(|error| format!("{file}: {error}"))?;
    match text.trim() {
        "" => Err(format!("{file} is empty")),
        secret if secret.contains(['\r', '\n']) => Err(format!("{file} has more than one line")),
        secret => Ok(Zeroizing::new(secret.to_owned())),
    }
}
