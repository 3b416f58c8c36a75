//! Determines whether the local key that a server reads now is the key that its next start will read.
//!
//! A credential, an environment variable or a mounted Secret is a copy, which outlives the deletion of its original.

use std::path::{Path, PathBuf};

use mintmark_runtime::disk::Disk;

use super::KekSettings;

/// The kernel's limit on symbolic links in one path.
const LINKS_MAX: usize = 40;

/// How long the key that the server sees is certain to exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyLifetime {
    /// An ordinary file.
    Durable,
    /// Until the server restarts.
    Process,
    /// Until the pod, container or boot with this identifier ends.
    Instance(String),
}

/// A line of `/proc/self/mountinfo`.
#[derive(PartialEq)]
struct Mount<'a> {
    root: &'a str,
    point: PathBuf,
    file_system: &'a str,
}

impl KekSettings {
    pub(crate) fn local_lifetime(&self, disk: &dyn Disk, vault_file: &Path) -> KeyLifetime {
        let Some(key) = self.local.path().map(|path| resolve(disk, path)) else {
            return KeyLifetime::Process;
        };
        let table = read_text(disk, "/proc/self/mountinfo");
        // The kubelet links each file of a Secret into a directory whose name starts with two dots.
        if key.to_string_lossy().contains("/..") {
            return current_instance(disk, &table);
        }
        let is_under = |directory: &Path| key.starts_with(resolve(disk, directory));
        if self.local.credential_name().is_some()
            || is_under(Path::new("/run/credentials"))
            || self.credentials_dir.as_deref().is_some_and(is_under)
        {
            return KeyLifetime::Process;
        }
        // A key on the vault's own file system lasts as long as the vault.
        let vault_mount = find_mount(&table, &resolve(disk, vault_file));
        let Some(mount) =
            find_mount(&table, &key).filter(|mount| Some(mount) != vault_mount.as_ref())
        else {
            return KeyLifetime::Durable;
        };
        if matches!(
            mount.file_system,
            "tmpfs" | "ramfs" | "devtmpfs" | "overlay"
        ) || mount.root.contains("kubernetes.io~empty-dir")
        {
            current_instance(disk, &table)
        } else if mount.point == key || mount.root.contains("/systemd-private-") {
            KeyLifetime::Process
        } else {
            KeyLifetime::Durable
        }
    }
}

/// Container runtimes mount `/etc/hosts` from a directory that is named after the pod or container.
fn current_instance(disk: &dyn Disk, table: &str) -> KeyLifetime {
    let hosts = Path::new("/etc/hosts");
    KeyLifetime::Instance(match find_mount(table, hosts) {
        Some(mount) if mount.point == hosts => mount.root.to_owned(),
        _ => read_text(disk, "/proc/sys/kernel/random/boot_id"),
    })
}

fn find_mount<'a>(table: &'a str, path: &Path) -> Option<Mount<'a>> {
    let mounts = table.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        Some(Mount {
            root: fields.nth(3)?,
            point: fields.next()?.replace("\\040", " ").into(),
            file_system: fields.skip_while(|field| *field != "-").nth(1)?,
        })
    });
    let above = mounts.filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len())
}

fn read_text(disk: &dyn Disk, path: &str) -> String {
    String::from_utf8_lossy(&disk.read(Path::new(path)).unwrap_or_default()).into_owned()
}

/// Resolves symbolic links and `..` in a path that need not exist.
fn resolve(disk: &dyn Disk, path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    follow(disk, &path, &mut resolved, &mut 0);
    resolved
}

fn follow(disk: &dyn Disk, path: &Path, resolved: &mut PathBuf, links: &mut usize) {
    for part in path {
        if part == ".." {
            resolved.pop();
            continue;
        }
        resolved.push(part);
        if *links < LINKS_MAX
            && let Ok(Some(target)) = disk.link_target(resolved)
        {
            *links += 1;
            resolved.pop();
            follow(disk, &target, resolved, links);
        }
    }
}
