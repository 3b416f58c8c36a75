//! Looks up the file at a path in the agent's mount namespace.
//!
//! Responsible for: looking a path up that somebody else chose, and telling files and mounts apart. Always holds:
//! such a look-up follows no link, mounts nothing, and waits for no device but the one that it is asked about. Not
//! here: what follows from it for a process (`executable`).

use std::{ffi::OsStr, io, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::{
        AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags, openat, openat2,
        statx,
    },
    io::Errno,
};

/// To look at what is there, not to read it. The last name of a path that is opened so is not mounted on demand.
const PATH_ONLY_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Major and minor number of a device.
pub type Device = (u32, u32);

/// One file, for as long as it exists. Its content may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inode {
    /// Device that contains the file.
    pub device: Device,
    /// Its number there, which a later file may have again.
    pub number: u64,
    /// When it was made, seconds and nanoseconds, if the file system keeps that. Its owner cannot set it.
    pub birth_time: Option<(i64, u32)>,
}

/// A file, and how it was reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileLocation {
    /// Which file it is.
    pub inode: Inode,
    /// How many names it has.
    pub hard_link_count: u32,
    /// The mount through which it was reached. No two have the same number, in whatever namespace. `None` before
    /// Linux 5.8.
    pub mount_id: Option<u64>,
}

/// The way to a path from the agent's root, as far as it goes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ResolvedPath {
    /// The mounts whose roots are on it.
    pub mount_ids: Vec<u64>,
    /// What lies at its end: maybe a link. `None` when there is nothing, and when that could not be told without
    /// following a link, mounting something, or waiting for another device.
    pub final_file: Option<FileLocation>,
}

/// The place of an open file.
///
/// # Errors
/// When the system does not tell.
pub fn locate_file(file: &OwnedFd) -> io::Result<FileLocation> {
    Ok(look(file)?.0)
}

/// Whether something is mounted at a path. Before Linux 5.8 nobody can tell, and the answer is no.
///
/// # Errors
/// `NotFound`, and when the agent may not go there.
pub fn is_mount_root(path: &Path) -> io::Result<bool> {
    Ok(look(&openat(CWD, path, PATH_ONLY_FLAGS, Mode::empty())?)?.1)
}

/// Goes to a path. On the way it may wait for this device.
///
/// # Errors
/// When the agent may not go there.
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

/// Opens what has this name in a folder. The kernel has in memory where programs are that run from a local disk, so a
/// file server is about all that may have to be waited for.
fn step(folder: &OwnedFd, name: &OsStr, may_wait: bool) -> Result<OwnedFd, Errno> {
    match openat2(
        folder,
        name,
        PATH_ONLY_FLAGS,
        Mode::empty(),
        ResolveFlags::CACHED,
    ) {
        Err(Errno::AGAIN) if !may_wait => Err(Errno::AGAIN),
        // The others: before Linux 5.12, or behind a filter of system calls that does not know this one.
        Err(Errno::AGAIN | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
            openat(folder, name, PATH_ONLY_FLAGS, Mode::empty())
        }
        opened => opened,
    }
}

/// The place of an open file, and whether its mount begins there.
fn look(file: &OwnedFd) -> io::Result<(FileLocation, bool)> {
    // What the kernel has in memory will do: no file server is asked.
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

    /// A folder, and its path without links.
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
        // Nobody has asked the disk for it, so the kernel still does not know that it is not there.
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
