//! The operating system's disk.
//!
//! An acknowledged write is durable, including its directory entry, because every call that creates, renames or removes
//! a file also syncs the directory. Files are created with their final mode, so they are never temporarily exposed.
//! `redb` is responsible for its own durability.

use std::ffi::OsString;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{
    DirBuilderExt, FileTypeExt as _, MetadataExt, OpenOptionsExt, PermissionsExt,
};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use nix::fcntl::{Flock, FlockArg, OFlag};
use rustix::fs::{XattrFlags, setxattr, statvfs};

use super::{
    Device, Disk, DiskLock, DiskSpace, FileOwner, FileStatus, InsecureFolder,
    MODE_PARENT_DIRECTORY, MODE_SECRET, READ_LEN_MAX, StoreBackend, UntrustedFile,
};
use crate::platform;

/// The write permission bits for group and others.
const MODE_WRITABLE: u32 = 0o022;
/// The sticky bit, which stops users from replacing each other's files in a shared directory.
const MODE_STICKY: u32 = 0o1000;
/// The set-group-ID bit, which gives new files the group of their directory.
const MODE_SET_GROUP: u32 = 0o2000;

/// The file that holds this process's security label.
const OWN_LABEL: &str = "/proc/self/attr/current";
/// The extended attribute that holds a file's SELinux label.
const LABEL_ATTRIBUTE: &str = "security.selinux";
/// A label that containers of every level may access. The kernel requires the trailing NUL.
const CONTAINER_LABEL: &[u8] = b"system_u:object_r:container_file_t:s0\0";

/// The [`Disk`] of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

#[async_trait]
impl Disk for OsDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = open(path)?;
        // Without a capacity, reads start at 32 bytes, and a certificate takes seven system calls.
        let mut content = Vec::with_capacity(4096);
        // Read one extra byte to distinguish "too large" from "exactly at the limit".
        file.take(READ_LEN_MAX.saturating_add(1))
            .read_to_end(&mut content)?;
        if u64::try_from(content.len()).unwrap_or(u64::MAX) > READ_LEN_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(content)
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(open(path)?))
    }

    fn write_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        replace(path, content, mode, None)
    }

    fn create_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        let temporary = temporary_beside(path)?;
        let created = write_new(&temporary, content, mode, None).and_then(|()| {
            // Unlike an exclusive rename, a link works on NFS. SMB and FUSE mounts may support neither.
            match std::fs::hard_link(&temporary, path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
                Err(_) if path.try_exists()? => Err(io::ErrorKind::AlreadyExists.into()),
                Err(_) => rename(&temporary, path),
                Ok(()) => Ok(()),
            }
        });
        let _ = remove(&temporary);
        // An existing file is synced too, because its writer may have died before this step.
        sync_parent(path).and(created)
    }

    fn write_atomic_with_owner(
        &self,
        owner: FileOwner,
        path: &Path,
        content: &[u8],
        mode: u32,
    ) -> io::Result<()> {
        replace(path, content, mode, Some(owner))
    }

    fn append(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = open_or_create(OpenOptions::new().append(true), path)?;
        // Sync the directory whenever the file is empty: an earlier append may have created it and then failed.
        let was_empty = file.metadata()?.len() == 0;
        file.write_all(content)?;
        file.sync_data()?;
        if was_empty { sync_parent(path) } else { Ok(()) }
    }

    fn check_writable(&self, path: &Path) -> io::Result<()> {
        Ok(nix::unistd::access(path, nix::unistd::AccessFlags::W_OK)?)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let found = statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(DiskSpace {
            free_bytes: bytes(found.f_bavail),
            total_bytes: bytes(found.f_blocks),
            device: std::fs::metadata(path)?.dev(),
        })
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        Ok(open(path)?.metadata()?.len())
    }

    fn allocated_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(std::fs::metadata(path)?.blocks().saturating_mul(512))
    }

    fn read_from(&self, path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>> {
        let mut file = open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        let mut content = Vec::new();
        file.take(length_max).read_to_end(&mut content)?;
        Ok(content)
    }

    fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        if file.metadata()?.len() > length {
            file.set_len(length)?;
            file.sync_all()?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        rename(from, to)?;
        sync_parent(to)
    }

    fn replace_with_link(&self, path: &Path, target: &Path) -> io::Result<()> {
        let temporary = temporary_beside(path)?;
        std::os::unix::fs::symlink(target, &temporary)?;
        if let Err(error) = rename(&temporary, path) {
            let _ = remove(&temporary);
            return Err(error);
        }
        sync_parent(path)
    }

    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        match std::fs::read_link(path) {
            Ok(target) => Ok(Some(target)),
            // This is how `readlink` reports a file that is not a symbolic link.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn file_status(&self, path: &Path) -> io::Result<FileStatus> {
        let file = std::fs::metadata(path)?;
        let is_other_device = file.dev() != std::fs::metadata(path.with_file_name("."))?.dev();
        let is_mounted = platform::is_mount_point(path).unwrap_or(is_other_device);
        Ok(FileStatus {
            // Not the change time, which the kubelet updates whenever it applies `fsGroup`.
            version: format!("{}.{:09}", file.mtime(), file.mtime_nsec()),
            is_alias: is_mounted || self.link_target(path)?.is_some(),
        })
    }

    fn find_insecure_folder(&self, path: &Path) -> Option<InsecureFolder> {
        // Check both the original path, for the owners of symbolic links, and the canonical path, for the owners of
        // their targets.
        let real = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let mut folders = path.ancestors().chain(real.ancestors());
        folders.find_map(|folder| foreign(folder, folder == path || folder == real))
    }

    fn is_volume_root(&self, folder: &Path) -> bool {
        let device = |folder: &Path| std::fs::metadata(folder).ok().map(|found| found.dev());
        let above = std::fs::canonicalize(folder.join("..")).ok();
        device(folder).is_some() && device(folder) != above.and_then(|above| device(&above))
    }

    fn read_untrusted_file(
        &self,
        path: &Path,
        length_max: u64,
        follow_symlinks: bool,
    ) -> io::Result<UntrustedFile> {
        // Opening a FIFO would otherwise block until it has a writer.
        let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
        let flags = if follow_symlinks {
            flags
        } else {
            flags | OFlag::O_NOFOLLOW
        };
        let mut options = OpenOptions::new();
        let file = options.read(true).custom_flags(flags.bits()).open(path)?;
        let found = file.metadata()?;
        if !found.is_file() || found.nlink() != 1 {
            let problem = "it is not a regular file, or has multiple hard links";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let mut content = Vec::new();
        file.take(length_max).read_to_end(&mut content)?;
        Ok(UntrustedFile {
            content,
            owner_uid: found.uid(),
            modified_unix_secs: Some(found.mtime()),
        })
    }

    fn owner(&self, path: &Path) -> io::Result<FileOwner> {
        let found = std::fs::metadata(path)?;
        Ok(FileOwner {
            uid: found.uid(),
            gid: found.gid(),
        })
    }

    fn change_owner(&self, folder: &Path, owner: FileOwner) -> io::Result<()> {
        change_owner_recursively(folder, owner)
    }

    fn label_for_containers(&self, folder: &Path) -> io::Result<()> {
        let own = self.read(Path::new(OWN_LABEL)).unwrap_or_default();
        if !is_selinux_label(&own) {
            return Ok(());
        }
        let flags = XattrFlags::empty();
        Ok(setxattr(folder, LABEL_ATTRIBUTE, CONTAINER_LABEL, flags)?)
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        create_directories(path, mode)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        remove(path)?;
        sync_parent(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn is_file(&self, path: &Path) -> bool {
        std::fs::metadata(path).is_ok_and(|found| found.is_file())
    }

    fn permission_bits(&self, path: &Path) -> io::Result<u32> {
        Ok(std::fs::metadata(path)?.permissions().mode() & 0o7777)
    }

    fn has_trusted_owner(&self, path: &Path) -> io::Result<bool> {
        Ok(is_trusted(std::fs::metadata(path)?.uid()))
    }

    fn open_device(&self, path: &Path) -> io::Result<Box<dyn Device>> {
        let file_type = std::fs::metadata(path)?.file_type();
        if file_type.is_socket() {
            // The kernel enforces a timeout for real devices, but an emulator needs an explicit timeout.
            let timeout = Some(std::time::Duration::from_secs(60));
            let stream = std::os::unix::net::UnixStream::connect(path)?;
            stream.set_read_timeout(timeout)?;
            stream.set_write_timeout(timeout)?;
            return Ok(Box::new(stream));
        }
        // A mistyped path must not overwrite a file.
        if !file_type.is_char_device() {
            let message = "not a character device or a socket";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let mut options = OpenOptions::new();
        Ok(Box::new(options.read(true).write(true).open(path)?))
    }

    fn lock_exclusive(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = open_secret(path)?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Box::new(FileLock { _lock: lock })),
            Err((_, errno)) => Err(errno.into()),
        }
    }

    fn open_store(&self, path: &Path) -> io::Result<Box<dyn StoreBackend>> {
        let file = open_secret(path)?;
        if file.metadata()?.len() == 0 {
            sync_parent(path)?;
        }
        read_from_device(&file);
        let backend = redb::backends::FileBackend::new(file).map_err(io::Error::other)?;
        Ok(Box::new(backend))
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is where blocking threads enter"
        )]
        let finished = tokio::task::spawn_blocking(work).await;
        if let Err(error) = finished {
            tracing::error!(%error, "blocking task failed");
            if let Ok(panic) = error.try_into_panic() {
                crate::task::record_blocking_panic(&*panic);
            }
        }
    }
}

/// Returns true for an SELinux context, `user:role:type:level`. Other security modules use the same file with other
/// formats.
fn is_selinux_label(label: &[u8]) -> bool {
    label.split(|byte| *byte == b':').count() >= 4
}

/// Returns true for root and this process's user.
fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

/// Checks whether other users can modify a directory or symbolic link. The sticky bit protects existing entries, so it
/// is sufficient for ancestors but not for the last component.
fn foreign(folder: &Path, is_last: bool) -> Option<InsecureFolder> {
    let found = std::fs::symlink_metadata(folder).ok()?;
    let is_owned_by_other_user = !is_trusted(found.uid());
    let is_sticky = found.mode() & MODE_STICKY != 0 && !is_last;
    // A symbolic link's mode is always world-writable and has no effect.
    let is_open = found.is_dir() && found.mode() & MODE_WRITABLE != 0 && !is_sticky;
    (is_owned_by_other_user || is_open).then(|| InsecureFolder {
        path: folder.to_owned(),
        is_owned_by_other_user,
    })
}

/// Changes ownership recursively. Each file is inspected and changed through the same handle, because its new owner may
/// already be able to replace it.
fn change_owner_recursively(path: &Path, owner: FileOwner) -> io::Result<()> {
    let (file, itself) = platform::pin_file(path, OFlag::empty())?;
    let found = file.metadata()?;
    if found.is_dir() {
        for entry in std::fs::read_dir(&itself)? {
            change_owner_recursively(&itself.join(entry?.file_name()), owner)?;
        }
    } else if !found.is_file() || found.nlink() > 1 {
        return Ok(());
    }
    std::os::unix::fs::chown(&itself, Some(owner.uid), Some(owner.gid))
}

fn open_secret(path: &Path) -> io::Result<File> {
    open_or_create(OpenOptions::new().read(true).write(true), path)
}

/// Opens a file, creating it with owner-only access if necessary.
fn open_or_create(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    let file = options.create(true).mode(MODE_SECRET).open(path)?;
    // A umask such as 0277 would keep the owner from opening the file again.
    if file.metadata()?.mode() & MODE_SECRET != MODE_SECRET {
        file.set_permissions(Permissions::from_mode(MODE_SECRET))?;
    }
    Ok(file)
}

/// Evicts a file's clean pages from the page cache. After a failed sync, these pages hold data that never reached the
/// device and will not be written by a later sync, so a reopened store must read from the device.
fn read_from_device(file: &File) {
    if let Err(error) = platform::evict_cached_pages(file) {
        tracing::debug!(%error, "failed to evict the file from the page cache");
    }
}

#[derive(Debug)]
struct FileLock {
    _lock: Flock<File>,
}

impl DiskLock for FileLock {}

#[expect(clippy::disallowed_methods, reason = "this is where files enter")]
fn open(path: &Path) -> io::Result<File> {
    File::open(path)
}

#[expect(clippy::disallowed_methods, reason = "this is where files enter")]
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)
}

#[expect(clippy::disallowed_methods, reason = "this is where files enter")]
fn remove(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)
}

/// Durably creates a directory with exactly this mode, and any missing parents. A public directory keeps an inherited
/// set-group-ID bit, which is how Kubernetes applies `fsGroup` to new files.
pub(crate) fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    let mut missing = Vec::new();
    for ancestor in path.ancestors() {
        if ancestor.as_os_str().is_empty() {
            break;
        }
        match std::fs::metadata(ancestor) {
            Ok(found) if found.is_dir() => break,
            Ok(_) if ancestor == path => return Err(io::ErrorKind::AlreadyExists.into()),
            Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(ancestor),
            Err(error) => return Err(error),
        }
    }
    for directory in missing.into_iter().rev() {
        let mode = if directory == path {
            mode
        } else {
            MODE_PARENT_DIRECTORY
        };
        match DirBuilder::new().mode(mode).create(directory) {
            Ok(()) => {
                let inherited = if mode == MODE_PARENT_DIRECTORY {
                    std::fs::metadata(directory)?.mode() & MODE_SET_GROUP
                } else {
                    0
                };
                // The umask applies at creation, so set the exact mode.
                std::fs::set_permissions(directory, Permissions::from_mode(mode | inherited))?;
                sync_parent(directory)?;
            }
            // The directory was created concurrently.
            Err(_) if directory.is_dir() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn replace(path: &Path, content: &[u8], mode: u32, owner: Option<FileOwner>) -> io::Result<()> {
    let temporary = temporary_beside(path)?;
    let written =
        write_new(&temporary, content, mode, owner).and_then(|()| rename(&temporary, path));
    if let Err(error) = written {
        // Report the write error, regardless of whether the cleanup succeeds.
        let _ = remove(&temporary);
        return Err(error);
    }
    sync_parent(path)
}

fn write_new(path: &Path, content: &[u8], mode: u32, owner: Option<FileOwner>) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(if owner.is_some() { MODE_SECRET } else { mode })
        .open(path)?;
    if let Some(owner) = owner {
        // Use the open handle, which cannot be swapped for another file.
        std::os::unix::fs::fchown(&file, None, Some(owner.gid))?;
    }
    // The umask applies at creation, so set the exact mode.
    file.set_permissions(Permissions::from_mode(mode))?;
    if let Some(owner) = owner {
        // This comes last, because changing the mode of another user's file would also require `CAP_FOWNER`.
        std::os::unix::fs::fchown(&file, Some(owner.uid), None)?;
    }
    file.write_all(content)?;
    file.sync_all()
}

/// Returns a temporary path, `.name.<pid>.<n>.tmp`, that no other writer uses. It is in the same directory, because a
/// rename cannot cross file systems.
fn temporary_beside(path: &Path) -> io::Result<PathBuf> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not a file path",
        ));
    };
    let count = COUNTER.fetch_add(1, Ordering::Relaxed);
    let mut temporary = OsString::from(".");
    temporary.push(name);
    temporary.push(format!(".{}.{count}.tmp", std::process::id()));
    let path = path.with_file_name(temporary);
    // An existing file can only be left over from a killed process with the same PID.
    match remove(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(path),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => open(Path::new("."))?.sync_all(),
        Some(parent) => open(parent)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
    use super::*;

    fn folder() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    #[test]
    fn a_failed_replacement_leaves_everything_as_it_was() {
        let folder = folder();
        let path = folder.path().join("in the way");
        OsDisk.create_dir_all(&path.join("x"), 0o700).unwrap();
        // A file cannot replace a directory, which only the rename detects.
        OsDisk.write_atomic(&path, b"new", MODE_SECRET).unwrap_err();
        assert_eq!(OsDisk.list(folder.path()).unwrap(), ["in the way"]);
    }

    #[test]
    fn readers_see_the_old_or_the_new_content_while_many_write() {
        let folder = folder();
        let path = folder.path().join("state");
        OsDisk.write_atomic(&path, &[0; 4096], MODE_SECRET).unwrap();
        std::thread::scope(|scope| {
            for writer in 1..=4_u8 {
                let path = &path;
                scope.spawn(move || {
                    for _ in 0..20 {
                        OsDisk
                            .write_atomic(path, &[writer; 4096], MODE_SECRET)
                            .unwrap();
                    }
                });
            }
            for _ in 0..200 {
                let content = OsDisk.read(&path).unwrap();
                assert_eq!(content.len(), 4096);
                assert!(content.iter().all(|byte| *byte == content[0]));
            }
        });
        assert_eq!(OsDisk.list(folder.path()).unwrap(), ["state"]);
    }

    #[test]
    fn a_link_to_a_folder_counts_as_the_folder() {
        let folder = folder();
        let (real, link) = (folder.path().join("real"), folder.path().join("link"));
        OsDisk.create_dir_all(&real, 0o700).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        OsDisk.create_dir_all(&link.join("a"), 0o750).unwrap();
        assert_eq!(OsDisk.permission_bits(&real.join("a")).unwrap(), 0o750);
    }

    #[test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    fn a_folder_is_given_away_with_its_files_and_without_what_only_links_lead_to() {
        assert!(nix::unistd::geteuid().is_root(), "run this test as root");
        let folder = folder();
        let path = |name: &str| folder.path().join(name);
        OsDisk.create_dir_all(&path("data/raft"), 0o700).unwrap();
        for name in ["data/raft/log", "secret", "other"] {
            OsDisk.write_atomic(&path(name), b"x", MODE_SECRET).unwrap();
        }
        std::os::unix::fs::symlink(path("secret"), path("data/link")).unwrap();
        std::fs::hard_link(path("other"), path("data/name")).unwrap();
        let service = FileOwner {
            uid: 62_000,
            gid: 62_001,
        };
        OsDisk.change_owner(&path("data"), service).unwrap();
        for name in ["data", "data/raft", "data/raft/log"] {
            assert_eq!(OsDisk.owner(&path(name)).unwrap(), service, "{name}");
        }
        for name in ["secret", "other", "."] {
            assert_eq!(OsDisk.owner(&path(name)).unwrap().uid, 0, "{name}");
        }
    }

    #[test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    fn a_group_may_read_a_key_of_root_and_not_one_of_another_user() {
        assert!(nix::unistd::geteuid().is_root(), "run this test as root");
        let folder = folder();
        let key = folder.path().join("key");
        for (uid, mode, exposed) in [
            (0, 0o640, None),
            (0, 0o644, Some(0o644)),
            (62_000, 0o600, None),
            (62_000, 0o640, Some(0o640)),
        ] {
            let owner = FileOwner { uid, gid: 62_001 };
            OsDisk
                .write_atomic_with_owner(owner, &key, b"x", mode)
                .unwrap();
            let found = OsDisk.shared_key_mode_if_exposed(&key).unwrap();
            assert_eq!(found, exposed, "{mode:o} of {uid}");
        }
    }

    #[test]
    fn only_a_machine_with_selinux_labels_folders() {
        assert!(is_selinux_label(b"system_u:system_r:spc_t:s0\0"));
        assert!(is_selinux_label(b"system_u:system_r:spc_t:s0:c1,c2\0"));
        assert!(!is_selinux_label(b"cri-containerd.apparmor.d (enforce)\n"));
        assert!(!is_selinux_label(b"unconfined\n") && !is_selinux_label(b""));
        OsDisk.label_for_containers(folder().path()).unwrap();
    }

    #[test]
    fn an_endless_device_is_not_read_whole() {
        let error = OsDisk.read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }

    #[tokio::test]
    async fn blocking_work_that_panics_is_an_error() {
        let disk: &dyn Disk = &OsDisk;
        disk.run(|| panic!("bad luck")).await.unwrap_err();
        assert_eq!(disk.run(|| 7).await.unwrap(), 7);
    }
}
