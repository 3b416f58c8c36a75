//! Chooses where to create private temporary directories.
//!
//! `XDG_RUNTIME_DIR` and `TMPDIR` are treated only as hints. After `su`, `sudo` or `ssh`, they may be empty or point to
//! a directory that is missing, read-only or owned by another user.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use mintmark_client::failure::{Failure, write_error};
use mintmark_identity::entropy::draw_bytes;
use mintmark_runtime::disk::MODE_DIRECTORY;
use mintmark_runtime::host::Host;
use nix::unistd::{AccessFlags, Uid, access};

/// The fallback directory for files that are allowed to be stored on disk.
pub const SHARED_TEMPORARY: &str = "/tmp";
/// Linux's in-memory file system shared by all users.
pub const SHARED_MEMORY: &str = "/dev/shm";

/// Returns the directories in which this user can create files, in order of preference.
pub fn parent_directories() -> Vec<PathBuf> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the environment names the directory for temporary files"
    )]
    let named = ["XDG_RUNTIME_DIR", "TMPDIR"].map(std::env::var_os);
    let named = named.into_iter().flatten().map(PathBuf::from);
    let shared = [SHARED_TEMPORARY, SHARED_MEMORY].map(PathBuf::from);
    let mut usable: Vec<_> = named.chain(shared).filter(|one| is_usable(one)).collect();
    // Try other users' directories last: root can write to them, but their owners could replace the contents.
    usable.sort_by_key(|parent| belongs_to_another_user(parent));
    usable
}

fn is_usable(parent: &Path) -> bool {
    let needed = AccessFlags::W_OK | AccessFlags::X_OK;
    parent.is_absolute() && parent.is_dir() && access(parent, needed).is_ok()
}

fn belongs_to_another_user(parent: &Path) -> bool {
    let trusted = [0, Uid::effective().as_raw()];
    std::fs::metadata(parent).is_ok_and(|found| !trusted.contains(&found.uid()))
}

/// Creates a directory with a random name that only this user can access.
pub(crate) fn create_private_directory(parent: &Path, host: &Host) -> Result<PathBuf, Failure> {
    let name = hex::encode(draw_bytes::<16>(&*host.entropy));
    let directory = parent.join(format!("mintmark-{name}"));
    let created = host.disk.create_dir_all(&directory, MODE_DIRECTORY);
    created.map_err(|e| write_error(&directory, &e))?;
    Ok(directory)
}
