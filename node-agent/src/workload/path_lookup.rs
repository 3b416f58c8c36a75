//! Resolves an untrusted path in the agent's mount namespace, and identifies files and mounts for `executable`.
//!
//! A lookup never follows symbolic links, triggers automounts, or blocks on a device other than the given one.

use std::{ffi::OsStr, io, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::{
        AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags, openat, openat2,
        statx,
    },
    io::Errno,
};

/// Opens a handle for inspection only, which does not trigger an automount of the last component.
const PATH_ONLY_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The major and minor numbers of a device.
pub type Device = (u32, u32);

/// Identifies a file for as long as it exists, even if its contents change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inode {
    /// The device that contains the file.
    pub device: Device,
    /// The inode number, which a later file may reuse.
    pub number: u64,
    /// The creation time in seconds and nanoseconds, if the file system records it. The owner cannot set it.
    pub birth_time: Option<(i64, u32)>,
}

/// A file and the mount through which it was reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileLocation {
    pub inode: Inode,
    pub hard_link_count: u32,
    /// The mount's ID, which is unique across all namespaces. `None` before Linux 5.8.
    pub mount_id: Option<u64>,
}

/// The result of resolving a path from the agent's root, as far as possible.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ResolvedPath {
    /// The mounts whose roots are on the path.
    pub mount_ids: Vec<u64>,
    /// The final component of the path, which may be a symbolic link. `None` if it does not exist, or if reaching it
    /// would require following a link, automounting, or blocking on another device.
    pub final_file: Option<FileLocation>,
}

/// Returns the location of an open file.
///
/// # Errors
/// If `statx` fails.
pub fn locate_file(file: &OwnedFd) -> io::Result<FileLocation> {
    Ok(look(file)?.0)
}

/// Returns true if the path is a mount point. Always false before Linux 5.8, which cannot report this.
///
/// # Errors
/// Fails with `NotFound`, or if the agent lacks permission.
pub fn is_mount_root(path: &Path) -> io::Result<bool> {
    Ok(look(&openat(CWD, path, PATH_ONLY_FLAGS, Mode::empty())?)?.1)
}

/// Resolves a path, blocking only on `device`.
///
/// # Errors
/// If the agent lacks permission.
pub fn resolve_path(path: &Path, device: Device) -> io::Result<ResolvedPath> {
    let mut way = ResolvedPath::default();
    let mut names = path.iter().skip(1);
    let mut here = openat(CWD, c"/", PATH_ONLY_FLAGS, Mode::empty())?;
    loop {
        let (place, is_mount_root) = look(&here)?;
        way.mount_ids
            .extend(place.mount_id.filter(|_| is_mount_root));
        let Some(name) = names.next() else {
            way.final_file = Some(place);
            return Ok(way);
        };
        here = match step(&here, name, place.inode.device == device) {
            Ok(next) => next,
            Err(Errno::AGAIN | Errno::NOENT | Errno::NOTDIR) => return Ok(way),
            Err(error) => return Err(error.into()),
        };
    }
}

/// Opens one path component. The paths of executables running from a local disk are in the kernel's cache, so in
/// practice only network file systems need to block.
fn step(folder: &OwnedFd, name: &OsStr, may_wait: bool) -> Result<OwnedFd, Errno> {
    match openat2(
        folder,
        name,
        PATH_ONLY_FLAGS,
        Mode::empty(),
        ResolveFlags::CACHED,
    ) {
        Err(Errno::AGAIN) if !may_wait => Err(Errno::AGAIN),
        // Errors other than `EAGAIN` occur before Linux 5.12, or under a seccomp filter that does not recognize
        // `openat2`.
        Err(Errno::AGAIN | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
            openat(folder, name, PATH_ONLY_FLAGS, Mode::empty())
        }
        opened => opened,
    }
}

/// Returns the location of an open file, and whether it is the root of its mount.
fn look(file: &OwnedFd) -> io::Result<(FileLocation, bool)> {
    // Cached attributes suffice, so no file server is contacted.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME | StatxFlags::MNT_ID;
    let found = statx(file, c"", flags, wanted)?;
    let told = StatxFlags::from_bits_retain(found.stx_mask);
    let birth_time = (found.stx_btime.tv_sec, found.stx_btime.tv_nsec);
    let place = FileLocation {
        inode: Inode {
            device: (found.stx_dev_major, found.stx_dev_minor),
            number: found.stx_ino,
            birth_time: told.contains(StatxFlags::BTIME).then_some(birth_time),
        },
        hard_link_count: found.stx_nlink,
        mount_id: told
            .contains(StatxFlags::MNT_ID)
            .then_some(found.stx_mnt_id),
    };
    let is_mount_root = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    Ok((place, is_mount_root))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use std::path::PathBuf;

    use super::*;

    const NOWHERE: Device = (u32::MAX, u32::MAX);

    /// Returns a temporary directory and its canonical path.
    fn folder() -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().canonicalize().unwrap();
        (folder, path)
    }

    fn place(path: &Path) -> FileLocation {
        locate_file(&openat(CWD, path, PATH_ONLY_FLAGS, Mode::empty()).unwrap()).unwrap()
    }

    #[test]
    fn a_file_is_found_by_each_of_its_names_and_through_no_link() {
        let (_kept, folder) = folder();
        let [file, other, link, through] =
            ["file", "other", "link", "through"].map(|name| folder.join(name));
        std::fs::write(&file, "x").unwrap();
        std::fs::hard_link(&file, &other).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        std::os::unix::fs::symlink(&folder, &through).unwrap();
        let placed = place(&file);
        assert_eq!(placed.hard_link_count, 2);
        let find = |path: &Path| resolve_path(path, placed.inode.device).unwrap().final_file;
        for name in [&file, &other] {
            assert_eq!(find(name), Some(placed));
        }
        assert_eq!(find(&link), Some(place(&link)));
        assert_ne!(find(&link), Some(placed));
        for nothing in [through.join("file"), file.join("x"), folder.join("none")] {
            assert_eq!(find(&nothing), None, "{}", nothing.display());
        }
    }

    #[test]
    fn what_the_kernel_does_not_have_in_memory_is_asked_only_of_the_device_that_may_be_waited_for()
    {
        let (_kept, folder) = folder();
        let (device, unknown) = (place(&folder).inode.device, folder.join("none"));
        assert_eq!(resolve_path(&unknown, NOWHERE).unwrap().final_file, None);
        // The name has never been looked up on disk, so the kernel has no negative cache entry for it.
        let folder = openat(CWD, &folder, PATH_ONLY_FLAGS, Mode::empty()).unwrap();
        let asked = |may_wait| step(&folder, OsStr::new("none"), may_wait).unwrap_err();
        assert_eq!(asked(false), Errno::AGAIN);
        assert_eq!(asked(true), Errno::NOENT);
        assert_eq!(resolve_path(&unknown, device).unwrap().final_file, None);
    }

    #[test]
    fn the_way_to_a_path_names_the_mounts_that_begin_on_it_also_if_nothing_is_at_its_end() {
        let (root, proc) = (place(Path::new("/")), place(Path::new("/proc")));
        let way = resolve_path(Path::new("/proc/none"), NOWHERE).unwrap();
        assert_eq!(way.final_file, None);
        assert_eq!(way.mount_ids.last().copied(), proc.mount_id);
        assert!(
            !resolve_path(Path::new("/"), NOWHERE)
                .unwrap()
                .mount_ids
                .contains(&proc.mount_id.unwrap())
        );
        assert_ne!(root.mount_id, proc.mount_id);
    }

    #[test]
    fn a_folder_at_which_something_is_mounted_is_told_from_others() {
        let (_kept, folder) = folder();
        assert!(is_mount_root(Path::new("/proc")).unwrap());
        assert!(!is_mount_root(&folder).unwrap());
        assert!(is_mount_root(&folder.join("none")).is_err());
    }

    #[test]
    fn a_file_that_takes_the_place_of_another_is_told_from_it() {
        let (_kept, folder) = folder();
        let [file, new] = ["file", "new"].map(|name| folder.join(name));
        std::fs::write(&file, "x").unwrap();
        let before = place(&file);
        std::fs::write(&new, "y").unwrap();
        std::fs::rename(&new, &file).unwrap();
        assert_ne!(place(&file).inode, before.inode);
    }
}
