//! Replaces a set of related files atomically.
//!
//! If a key and its certificate were replaced one after the other, a service could load a mismatched pair. Each set is
//! therefore written to its own directory. One symlink points to the current set, and the public file names are
//! symlinks that resolve through it, so switching sets is atomic.
//!
//! A reader that sees the same key before and after reading the certificate has a matching pair. File names are stable.
//! Obsolete files, including keys, are removed, and no other files are touched.
//!
//! After each switch, inotify reports an event for the directory, for each name in it, and for each old file.

use std::path::{Path, PathBuf};

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::shell::quote_path;
use mintmark_proto::code;
use mintmark_runtime::disk::{FileOwner, MODE_PARENT_DIRECTORY, MODE_SECRET, READ_LEN_MAX};
use nix::unistd::Uid;

/// The file in a set's directory which records that the service was notified of the set.
const RECEIPT_NAME: &str = ".notified";

#[derive(Debug, Clone)]
pub struct FileSetEntry {
    /// File name within the directory.
    pub name: String,
    pub content: Vec<u8>,
    /// Unix permission bits.
    pub mode: u32,
}

/// The location and ownership of a file set.
#[derive(Clone, Copy)]
pub struct FileSetLocation<'a> {
    pub directory: &'a Path,
    /// Name of the symlink to the current set, and prefix of the sets' directory names.
    pub current_link_name: &'static str,
    /// Mode of the directory if it has to be created.
    pub directory_mode: u32,
    /// The owner of the files, if not this process's user.
    pub owner: Option<FileOwner>,
    /// Returns true if a file name belongs to this file set.
    pub is_managed_name: fn(&str) -> bool,
    /// Whether to also remove regular files with managed names, as written by the first release.
    pub removes_legacy_files: bool,
}

/// Replaces the current set and returns the paths of the new files.
pub fn replace_file_set(
    location: FileSetLocation<'_>,
    files: &[FileSetEntry],
    context: &Context,
) -> Result<Vec<String>, Failure> {
    let directory = location.directory;
    location.check(context)?;
    context.make_directory(directory, location.directory_mode)?;
    // Check again: another user may have created the directory concurrently.
    let is_private = location.check(context)?;
    if is_private && location.active_set(context)?.is_none() {
        take_over(location, files, context)?;
    }
    // Clean up first, so that old sets do not accumulate if later steps fail.
    remove_old_sets(location, context)?;
    let previous = location.active_set(context)?;
    let folder = write(location, files, context)?;
    activate_set(location, &folder, context)?;
    let mut paths = Vec::with_capacity(files.len());
    for file in files {
        let path = directory.join(&file.name);
        // Replace even a correct symlink, for watchers that ignore events about other names.
        context.replace_with_symlink(&path, &location.through(&file.name))?;
        paths.push(path.display().to_string());
    }
    remove_names(location, files, context)?;
    // Root must not copy files that another user may have planted.
    if let Some(previous) = previous
        && !(is_private && replace_with_copies(location, &previous, files, context).is_ok())
    {
        remove_old_sets(location, context)?;
    }
    Ok(paths)
}

/// Gives the files of the previous set new inodes. A watch on a file follows the symlinks, and reports nothing until
/// the old inode is deleted. The contents remain for readers that resolved the old set just before the switch.
fn replace_with_copies(
    location: FileSetLocation<'_>,
    folder: &str,
    files: &[FileSetEntry],
    context: &Context,
) -> Result<(), Failure> {
    for file in files {
        let path = location.directory.join(folder).join(&file.name);
        if let Ok(old) = context
            .host
            .disk
            .read_untrusted_file(&path, READ_LEN_MAX, false)
        {
            // The new owner must not get the key of the previous one.
            let owner = location.owner.filter(|owner| owner.uid == old.owner_uid);
            context.write_with_owner(owner, &path, &old.content, file.mode)?;
        }
    }
    Ok(())
}

/// Removes the sets before the current one. Other processes may be writing newer ones.
pub(crate) fn remove_old_sets(
    location: FileSetLocation<'_>,
    context: &Context,
) -> Result<(), Failure> {
    let active_set = location.active_set(context)?;
    let active_set = active_set.and_then(|folder| location.number(&folder));
    for folder in location.folders(context) {
        if location.number(&folder) < active_set
            && let Err(failure) = remove_folder(location, &folder, context)
        {
            // This does not affect the current set.
            print_note(&format!(
                "warning: failed to remove an old key or certificate: {failure}"
            ));
        }
    }
    Ok(())
}

/// Stores a receipt with the current set, if this process wrote it.
pub(crate) fn write_receipt(
    location: FileSetLocation<'_>,
    receipt: &[u8],
    context: &Context,
) -> Result<(), Failure> {
    let own = location
        .active_set(context)?
        .filter(|folder| folder.ends_with(&unique_suffix()));
    own.map_or(Ok(()), |folder| {
        let path = location.directory.join(folder).join(RECEIPT_NAME);
        context.write_with_owner(None, &path, receipt, MODE_SECRET)
    })
}

/// Returns the current set's receipt, unless one of its public names has been removed or replaced.
pub(crate) fn read_receipt(location: FileSetLocation<'_>, context: &Context) -> Option<Vec<u8>> {
    let (disk, directory) = (&context.host.disk, location.directory);
    let folder = directory.join(location.active_set(context).ok()??);
    for name in disk.list(&folder).ok()? {
        if name != RECEIPT_NAME
            && disk.link_target(&directory.join(&name)).ok()?? != location.through(&name)
        {
            return None;
        }
    }
    let receipt = disk.read_untrusted_file(&folder.join(RECEIPT_NAME), READ_LEN_MAX, false);
    receipt.ok().map(|file| file.content)
}

/// Returns true if the current set has these files with the same contents.
pub(crate) fn contains(
    location: FileSetLocation<'_>,
    files: &[FileSetEntry],
    context: &Context,
) -> bool {
    let Ok(Some(folder)) = location.active_set(context) else {
        return false;
    };
    let (disk, folder) = (&context.host.disk, location.directory.join(folder));
    files.iter().all(|file| {
        let found = disk.read_untrusted_file(&folder.join(&file.name), READ_LEN_MAX, false);
        found.is_ok_and(|found| found.content == file.content)
    })
}

/// Returns true if another process wrote the current set.
pub(crate) fn is_maintained_by_other_process(
    location: FileSetLocation<'_>,
    context: &Context,
) -> Result<bool, Failure> {
    let active_set = location.active_set(context)?;
    Ok(active_set.is_some_and(|folder| !folder.ends_with(&unique_suffix())))
}

/// Removes all files published in this directory, including private keys. Returns true if any files existed.
pub(crate) fn remove_file_set(
    location: FileSetLocation<'_>,
    context: &Context,
) -> Result<bool, Failure> {
    let is_own = |folder: &String| folder.ends_with(&unique_suffix());
    let active_set = location.active_set(context)?;
    // Another process may maintain files here for a different identity.
    let is_shared = is_maintained_by_other_process(location, context)?;
    let mut found = !is_shared && remove_names(location, &[], context)?;
    let mut failure = None;
    for folder in location.folders(context) {
        if !is_shared || is_own(&folder) {
            match remove_folder(location, &folder, context) {
                Ok(removed) => found |= removed,
                Err(error) => failure = Some(error),
            }
        }
    }
    if let Some(failure) = failure {
        return Err(failure);
    }
    if active_set.is_some() && !is_shared {
        context.remove(&location.directory.join(location.current_link_name))?;
    }
    Ok(found)
}

/// Returns a directory suffix unique to this process, since other processes may write to the same location
/// concurrently.
fn unique_suffix() -> String {
    format!("-{}", std::process::id())
}

fn activate_set(
    location: FileSetLocation<'_>,
    folder: &str,
    context: &Context,
) -> Result<(), Failure> {
    let current_link_name = location.directory.join(location.current_link_name);
    let replace_with_symlink =
        || context.replace_with_symlink(&current_link_name, Path::new(folder));
    let Err(failure) = replace_with_symlink() else {
        return Ok(());
    };
    // `cp -rL` turns the symlink into a directory.
    if matches!(context.link_target(&current_link_name), Ok(None))
        && remove_folder(location, location.current_link_name, context).is_ok()
        && replace_with_symlink().is_ok()
    {
        return Ok(());
    }
    if !matches!(location.active_set(context), Ok(Some(active_set)) if active_set == folder) {
        let _ = remove_folder(location, folder, context);
    }
    Err(failure)
}

impl FileSetLocation<'_> {
    /// Returns true if only this user can modify the directory. A non-root process needs no check, since it could only
    /// be redirected to its own files. A container volume may be writable by the other containers that share it.
    ///
    /// # Errors
    ///
    /// Fails if another user could trick root into modifying files elsewhere.
    fn check(&self, context: &Context) -> Result<bool, Failure> {
        if !Uid::effective().is_root() {
            return Ok(true);
        }
        let disk = &context.host.disk;
        let directory = std::path::absolute(self.directory);
        let directory = directory.unwrap_or_else(|_| self.directory.to_owned());
        let mut foreign = disk.find_insecure_folder(&directory);
        let mut is_private = true;
        if let Some(found) = &foreign
            && found.path == directory
            && !found.is_owned_by_other_user
            && disk.is_volume_root(&directory)
        {
            is_private = false;
            foreign = directory
                .parent()
                .and_then(|above| disk.find_insecure_folder(above));
        }
        let Some(foreign) = foreign else {
            return Ok(is_private);
        };
        let folder = foreign.path.display();
        let (why, next) = if foreign.is_owned_by_other_user {
            (
                format!("{folder} belongs to another user, who could redirect these files with links"),
                "use a directory owned by root, such as /etc/mintmark/tls; `mintmark export` with `--owner` \
                 makes another user the owner of the files in it"
                    .to_owned(),
            )
        } else {
            (
                format!(
                    "other users can write to {folder}, and could redirect these files with links"
                ),
                format!("chmod go-w {}", quote_path(&foreign.path)),
            )
        };
        let what = format!("cannot write to {} as root", self.directory.display());
        Err(Failure::new(code::UNSAFE_DIRECTORY, what)
            .with_reason(why)
            .with_next_step(next))
    }

    /// Returns the directory name of the current set.
    fn active_set(&self, context: &Context) -> Result<Option<String>, Failure> {
        let target = context.link_target(&self.directory.join(self.current_link_name))?;
        let name = target.and_then(|target| target.into_os_string().into_string().ok());
        Ok(name.filter(|name| self.number(name).is_some()))
    }

    fn through(&self, name: &str) -> PathBuf {
        Path::new(self.current_link_name).join(name)
    }

    /// Parses the sequence number from a set's directory name. Later sets have higher numbers.
    fn number(&self, name: &str) -> Option<u64> {
        let name = name
            .strip_prefix(self.current_link_name)?
            .strip_prefix('.')?;
        let (number, process) = name.split_once('-')?;
        process.parse::<u32>().ok()?;
        number.parse().ok()
    }

    fn folders(&self, context: &Context) -> Vec<String> {
        let mut names = context.host.disk.list(self.directory).unwrap_or_default();
        names.retain(|name| self.number(name).is_some());
        names
    }
}

/// Adopts existing files with these names as the first set, so that readers never see a partial set.
fn take_over(
    location: FileSetLocation<'_>,
    files: &[FileSetEntry],
    context: &Context,
) -> Result<(), Failure> {
    let mut old = Vec::new();
    for file in files {
        let path = location.directory.join(&file.name);
        // Do not follow symlinks, which could expose other files to the set's readers.
        if let Ok(found) = context
            .host
            .disk
            .read_untrusted_file(&path, READ_LEN_MAX, false)
        {
            old.push(FileSetEntry {
                name: file.name.clone(),
                content: found.content,
                mode: file.mode,
            });
        }
    }
    if old.is_empty() {
        return Ok(());
    }
    let folder = write(location, &old, context)?;
    activate_set(location, &folder, context)?;
    for file in &old {
        let path = location.directory.join(&file.name);
        context.replace_with_symlink(&path, &location.through(&file.name))?;
    }
    Ok(())
}

/// Writes a set to a new directory and returns its name. Names are never reused, so a reader that resolved an old name
/// cannot see files from a different set.
fn write(
    location: FileSetLocation<'_>,
    files: &[FileSetEntry],
    context: &Context,
) -> Result<String, Failure> {
    let folders = location.folders(context);
    let last = folders
        .iter()
        .filter_map(|name| location.number(name))
        .max();
    let next = last.unwrap_or(0).wrapping_add(1);
    let folder = format!("{}.{next}{}", location.current_link_name, unique_suffix());
    let path = location.directory.join(&folder);
    if context.link_target(&path)?.is_some() {
        // A symlink here would redirect the files.
        context.remove(&path)?;
    }
    let written = context
        .make_directory(&path, MODE_PARENT_DIRECTORY)
        .and_then(|()| {
            files.iter().try_for_each(|file| {
                let path = path.join(&file.name);
                context.write_with_owner(location.owner, &path, &file.content, file.mode)
            })
        });
    if written.is_err() {
        // Free the space in case the disk is full.
        let _ = remove_folder(location, &folder, context);
    }
    written.map(|()| folder)
}

/// Removes the symlinks for files that are not in this set.
fn remove_names(
    location: FileSetLocation<'_>,
    files: &[FileSetEntry],
    context: &Context,
) -> Result<bool, Failure> {
    let mut found = false;
    for name in context
        .host
        .disk
        .list(location.directory)
        .unwrap_or_default()
    {
        if !(location.is_managed_name)(&name) || files.iter().any(|file| file.name == name) {
            continue;
        }
        let path = location.directory.join(&name);
        let is_ours = match context.link_target(&path)? {
            Some(target) => target == location.through(&name),
            None => location.removes_legacy_files,
        };
        if is_ours {
            found |= context.remove(&path)?;
        }
    }
    Ok(found)
}

/// Removes a set's directory. Deletes only files with managed names, and tries all of them even if one fails.
fn remove_folder(
    location: FileSetLocation<'_>,
    folder: &str,
    context: &Context,
) -> Result<bool, Failure> {
    let path = location.directory.join(folder);
    if context.link_target(&path)?.is_some() {
        // Remove only the symlink, not its target.
        return context.remove(&path);
    }
    let (mut found, mut failure) = (false, None);
    for name in context.host.disk.list(&path).unwrap_or_default() {
        let target = unfinished(&name).unwrap_or(&name);
        if target == RECEIPT_NAME || (location.is_managed_name)(target) {
            match context.remove(&path.join(name)) {
                Ok(removed) => found |= removed,
                Err(error) => failure = Some(error),
            }
        }
    }
    // This fails if the directory contains unrelated files, which must be kept.
    let _ = context.host.disk.remove_folder(&path);
    failure.map_or(Ok(found), Err)
}

/// Returns the target name of a temporary file left behind by a killed process, such as `svid.key` for
/// `.svid.key.4711.0.tmp`.
fn unfinished(name: &str) -> Option<&str> {
    let name = name.strip_prefix('.')?.strip_suffix(".tmp")?;
    let (name, _count) = name.rsplit_once('.')?;
    Some(name.rsplit_once('.')?.0)
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "the test reads as other programs do"
    )]

    use std::os::unix::fs::PermissionsExt as _;

    use mintmark_cli_common::output::{Output, OutputFormat};
    use mintmark_client::connect::ConnectArgs;
    use mintmark_runtime::host::Host;

    use super::*;

    fn files(content: &str) -> Vec<FileSetEntry> {
        let file = |name: &str, mode| FileSetEntry {
            name: name.to_owned(),
            content: content.as_bytes().to_vec(),
            mode,
        };
        vec![file("svid.0.key", 0o600), file("svid.0.pem", 0o644)]
    }

    fn context() -> Context {
        Context::new(
            Host::os(),
            Output::new(OutputFormat::Table),
            ConnectArgs::default(),
        )
    }

    fn place(directory: &Path, removes_legacy_files: bool) -> FileSetLocation<'_> {
        FileSetLocation {
            directory,
            current_link_name: ".current",
            directory_mode: 0o700,
            owner: None,
            is_managed_name: |name| name.starts_with("svid."),
            removes_legacy_files,
        }
    }

    #[test]
    fn a_renewal_is_visible_to_watchers_and_keeps_the_old_set_readable() {
        use std::os::unix::fs::MetadataExt as _;
        let (context, folder) = (context(), tempfile::tempdir().unwrap());
        let (place, name) = (
            place(folder.path(), false),
            folder.path().join("svid.0.pem"),
        );
        replace_file_set(place, &files("first"), &context).unwrap();
        let watched = std::fs::File::open(&name).unwrap();
        let (link, resolved) = (
            name.symlink_metadata().unwrap(),
            name.canonicalize().unwrap(),
        );
        replace_file_set(place, &files("second"), &context).unwrap();
        assert_eq!(
            watched.metadata().unwrap().nlink(),
            0,
            "inotify reports this"
        );
        assert_ne!(name.symlink_metadata().unwrap().ino(), link.ino());
        assert_eq!(std::fs::read_to_string(resolved).unwrap(), "first");
    }

    #[test]
    fn a_set_takes_the_place_of_another_as_a_whole_and_leaves_no_key_when_it_goes() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let place = place(directory, true);
        let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap();
        // As the first release left them.
        std::fs::write(directory.join("svid.0.key"), "old").unwrap();
        std::fs::write(directory.join("svid.0.pem"), "old").unwrap();
        std::fs::write(directory.join("svid.1.key"), "of one that is gone").unwrap();
        std::fs::write(directory.join("notes"), "of somebody else").unwrap();
        for content in ["first", "second", "third"] {
            // Of a process that was killed.
            if let Some(folder) = place.folders(&context).first() {
                let half = directory.join(folder).join(".svid.0.key.4711.0.tmp");
                std::fs::write(half, "half a key").unwrap();
            }
            let paths = replace_file_set(place, &files(content), &context).unwrap();
            assert_eq!(paths.len(), 2);
            assert_eq!(
                (read("svid.0.key"), read("svid.0.pem")),
                (content.into(), content.into())
            );
            let key = std::fs::metadata(directory.join("svid.0.key")).unwrap();
            assert_eq!(key.permissions().mode() & 0o777, 0o600);
            assert!(place.folders(&context).len() <= 2, "old sets go");
        }
        assert!(!directory.join("svid.1.key").exists());
        assert!(remove_file_set(place, &context).unwrap());
        assert_eq!(place.folders(&context), [""; 0]);
        assert!(
            !remove_file_set(place, &context).unwrap(),
            "nothing is left"
        );
        assert_eq!(read("notes"), "of somebody else");
        replace_file_set(place, &files("again"), &context).unwrap();
        assert_eq!(read("svid.0.key"), "again");
    }

    #[test]
    fn a_file_in_the_place_of_a_name_gives_way_and_other_files_stay() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let place = place(directory, false);
        std::fs::write(directory.join("svid.p12"), "of the operator").unwrap();
        replace_file_set(place, &files("first"), &context).unwrap();
        // As a script that wrote over the name, or a command that was killed while it took files over.
        std::fs::remove_file(directory.join("svid.0.pem")).unwrap();
        std::fs::write(directory.join("svid.0.pem"), "by hand").unwrap();
        replace_file_set(place, &files("second"), &context).unwrap();
        let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap();
        assert_eq!(read("svid.0.pem"), "second");
        assert_eq!(read("svid.p12"), "of the operator");
        remove_file_set(place, &context).unwrap();
        assert_eq!(read("svid.p12"), "of the operator");
    }

    #[test]
    fn files_that_were_copied_without_their_links_are_replaced() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let place = place(directory, false);
        // As `cp -rL` makes them.
        std::fs::create_dir(directory.join(".current")).unwrap();
        for path in ["svid.0.key", "svid.0.pem", ".current/svid.0.key"] {
            std::fs::write(directory.join(path), "copy").unwrap();
        }
        replace_file_set(place, &files("new"), &context).unwrap();
        let key = std::fs::read_to_string(directory.join("svid.0.key"));
        assert_eq!(key.unwrap(), "new");
        assert!(place.active_set(&context).unwrap().is_some());
    }

    #[test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    fn root_does_not_write_where_another_user_can_lead_it_elsewhere() {
        assert!(Uid::effective().is_root(), "run this test as root");
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("tls");
        std::fs::create_dir(&directory).unwrap();
        std::os::unix::fs::chown(&directory, Some(65_534), None).unwrap();
        let secret = folder.path().join("secret");
        std::fs::write(&secret, "of root").unwrap();
        std::os::unix::fs::symlink(&secret, directory.join("svid.0.pem")).unwrap();
        for removes_legacy_files in [false, true] {
            let refused = replace_file_set(
                place(&directory, removes_legacy_files),
                &files("new"),
                &context,
            );
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains("MM-3436"), "{refused}");
            assert!(refused.contains("belongs to another user"), "{refused}");
        }
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "of root");
    }

    #[test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    fn root_does_not_write_where_a_group_can_lead_it_elsewhere() {
        assert!(Uid::effective().is_root(), "run this test as root");
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let above = folder.path().join("above");
        let directory = above.join("tls");
        std::fs::create_dir_all(&directory).unwrap();
        let allow = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        let attempt = || replace_file_set(place(&directory, false), &files("new"), &context);
        for (open, mode) in [(&directory, 0o2775), (&directory, 0o1777), (&above, 0o775)] {
            allow(open, mode);
            let refused = attempt().unwrap_err().to_string();
            let mend = format!("chmod go-w {}", quote_path(open));
            assert!(
                refused.contains("MM-3436") && refused.contains(&mend),
                "{refused}"
            );
            // The fix that the error suggests works.
            allow(open, mode & !0o022);
            attempt().unwrap();
        }
        // As in /tmp, the sticky bit prevents other users from replacing root's files.
        allow(&above, 0o1777);
        attempt().unwrap();
    }

    #[test]
    fn a_link_in_the_place_of_a_set_is_removed_and_what_it_leads_to_stays() {
        let context = context();
        let folder = tempfile::tempdir().unwrap();
        let (directory, other) = (folder.path().join("tls"), folder.path().join("other"));
        for path in [&directory, &other] {
            std::fs::create_dir(path).unwrap();
        }
        std::fs::write(other.join("svid.0.key"), "of another program").unwrap();
        let next = format!(".current.2{}", unique_suffix());
        for name in [".current.0-1", &next] {
            std::os::unix::fs::symlink(&other, directory.join(name)).unwrap();
        }
        replace_file_set(place(&directory, true), &files("new"), &context).unwrap();
        replace_file_set(place(&directory, true), &files("newer"), &context).unwrap();
        remove_file_set(place(&directory, true), &context).unwrap();
        let left = std::fs::read_to_string(other.join("svid.0.key"));
        assert_eq!(left.unwrap(), "of another program");
        assert_eq!(std::fs::read_dir(&other).unwrap().count(), 1);
    }
}
