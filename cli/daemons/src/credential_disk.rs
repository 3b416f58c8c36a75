//! Lets a command read `/run/credentials/UNIT/NAME`, which exists only while the unit runs.
//!
//! A read returns what the unit's next start would receive. If this user cannot open that source, the read falls back to
//! the path itself. Secrets are never copied to a file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_cli_common::context::Context;
use mintmark_runtime::disk::{
    Device, Disk, DiskLock, DiskSpace, FileOwner, FileStatus, InsecureFolder, StoreBackend,
    UntrustedFile,
};
use zeroize::Zeroizing;

use crate::systemd_unit::{Credential, Unit, split_credential_path};

/// systemd's copy is private, regardless of the mode of its source.
const MODE_CREDENTIAL: u32 = 0o400;

/// Returns a context whose disk resolves the paths of systemd credentials.
pub fn with_credentials(context: &Context) -> Box<Context> {
    let mut context = Box::new(context.clone());
    context.client.host.disk = Arc::new(CredentialDisk(Arc::clone(&context.host.disk)));
    context
}

#[derive(Debug)]
struct CredentialDisk(Arc<dyn Disk>);

impl CredentialDisk {
    fn source<'a>(&self, path: &'a Path) -> Option<(Credential, &'a str)> {
        let (unit, name) = split_credential_path(path)?;
        let source = Unit::load(unit).find_credential(name, &*self.0)?;
        self.0.open_read(&source.file).ok().map(|_| (source, name))
    }
}

/// Adds the file that the operator has to provide to the error for a missing credential.
fn name_source(path: &Path, error: io::Error) -> io::Error {
    let places = match split_credential_path(path) {
        Some((unit, name)) => Unit::load(unit).credential_places(name),
        None => Vec::new(),
    };
    let Some(place) = places.first() else {
        return error;
    };
    let file = place.file.display();
    let message = format!("its source {file} is missing, or not readable by this user");
    io::Error::new(error.kind(), message)
}

macro_rules! delegate {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $result {
            self.0.$name($($argument),*)
        })*
    };
}

#[async_trait]
#[warn(
    clippy::missing_trait_methods,
    reason = "the default methods are for simulated disks"
)]
impl Disk for CredentialDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.source(path) {
            Some((source, name)) => source.read(name, &*self.0),
            None => self.0.read(path).map_err(|error| name_source(path, error)),
        }
    }

    fn read_credential(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read(path)
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>> {
        let Some((source, name)) = self.source(path) else {
            return self.0.open_read(path);
        };
        let content = Zeroizing::new(source.read(name, &*self.0)?);
        Ok(Box::new(io::Cursor::new(content)))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.source(path).is_some() || self.0.exists(path)?)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.0.is_file(path) || self.source(path).is_some()
    }

    fn permission_bits(&self, path: &Path) -> io::Result<u32> {
        match self.source(path) {
            Some(_) => Ok(MODE_CREDENTIAL),
            None => self.0.permission_bits(path),
        }
    }

    fn mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        match self.source(path) {
            Some(_) => Ok(None),
            None => self.0.mode_if_exposed(path),
        }
    }

    fn shared_key_mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        match self.source(path) {
            Some(_) => Ok(None),
            None => self.0.shared_key_mode_if_exposed(path),
        }
    }

    fn warn_if_exposed(&self, path: &Path) {
        self.0.warn_if_exposed(path);
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.run_blocking(work).await;
    }

    delegate! {
        check_writable(path: &Path) -> io::Result<()>;
        open_device(path: &Path) -> io::Result<Box<dyn Device>>;
        write_atomic(path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        create_atomic(path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        write_atomic_with_owner(owner: FileOwner, path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        append(path: &Path, content: &[u8]) -> io::Result<()>;
        length(path: &Path) -> io::Result<u64>;
        allocated_bytes(path: &Path) -> io::Result<u64>;
        read_from(path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>>;
        truncate(path: &Path, length: u64) -> io::Result<()>;
        rename(from: &Path, to: &Path) -> io::Result<()>;
        replace_with_link(path: &Path, target: &Path) -> io::Result<()>;
        link_target(path: &Path) -> io::Result<Option<PathBuf>>;
        find_insecure_folder(path: &Path) -> Option<InsecureFolder>;
        is_volume_root(folder: &Path) -> bool;
        read_untrusted_file(path: &Path, length_max: u64, follow_symlinks: bool) -> io::Result<UntrustedFile>;
        file_status(path: &Path) -> io::Result<FileStatus>;
        owner(path: &Path) -> io::Result<FileOwner>;
        change_owner(folder: &Path, owner: FileOwner) -> io::Result<()>;
        label_for_containers(folder: &Path) -> io::Result<()>;
        create_dir_all(path: &Path, mode: u32) -> io::Result<()>;
        remove_folder(path: &Path) -> io::Result<()>;
        remove_file(path: &Path) -> io::Result<()>;
        list(path: &Path) -> io::Result<Vec<String>>;
        has_trusted_owner(path: &Path) -> io::Result<bool>;
        space(path: &Path) -> io::Result<DiskSpace>;
        lock_exclusive(path: &Path) -> io::Result<Box<dyn DiskLock>>;
        open_store(path: &Path) -> io::Result<Box<dyn StoreBackend>>;
    }
}
