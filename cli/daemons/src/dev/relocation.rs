//! Updates the configuration of a cluster whose directory has moved or whose ports are in use.
//!
//! Daemons always use the cluster directory they were started from, never the location where the cluster was originally
//! created.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::disk::{Disk, MODE_SECRET};
use toml::Value;

use crate::dev_cluster::layout::DevDirectory;

/// Rewrites the paths in existing configuration files to point to this directory.
pub fn update_paths(layout: &DevDirectory, disk: &dyn Disk) -> Result<(), Failure> {
    rewrite(layout, disk, |file, daemon| {
        let old = made_in(file, daemon).filter(|old| old != layout.root());
        old.is_some_and(|old| {
            replace(file, &|text| {
                let rest = Path::new(text).strip_prefix(&old).ok()?;
                Some(layout.root().join(rest).display().to_string())
            })
        })
    })
}

/// Replaces addresses in the configuration files of all daemons.
pub fn replace_addresses(
    layout: &DevDirectory,
    disk: &dyn Disk,
    changes: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    rewrite(layout, disk, |file, _| {
        replace(file, &|text| changes.get(text).cloned())
    })
}

/// Applies `change` to each daemon's configuration, and saves the files that were modified.
fn rewrite(
    layout: &DevDirectory,
    disk: &dyn Disk,
    change: impl Fn(&mut toml::Table, &str) -> bool,
) -> Result<(), Failure> {
    let Some(folder) = layout.config_path("any").parent().map(Path::to_owned) else {
        return Ok(());
    };
    for name in disk.list(&folder).unwrap_or_default() {
        let Some(daemon) = name.strip_suffix(".toml") else {
            continue;
        };
        let path = layout.config_path(daemon);
        let failed = |e: &dyn std::error::Error| {
            let what = format!("cannot change {}", path.display());
            Failure::new(code::DEV_WRITE_FAILED, what).with_cause(e)
        };
        let text = disk.read(&path).map_err(|e| failed(&e))?;
        let text = String::from_utf8_lossy(&text);
        let mut file: toml::Table = toml::from_str(&text).map_err(|e| failed(&e))?;
        if !change(&mut file, daemon) {
            continue;
        }
        let text = toml::to_string(&file).map_err(|e| failed(&e))?;
        disk.write_atomic(&path, text.as_bytes(), MODE_SECRET)
            .map_err(|e| failed(&e))?;
    }
    Ok(())
}

/// Returns the cluster directory for which a daemon's configuration was written.
fn made_in(file: &toml::Table, daemon: &str) -> Option<PathBuf> {
    let data = Path::new(file.get("data_dir")?.as_str()?);
    let folder = data.parent().filter(|_| data.ends_with(daemon))?;
    folder.parent().map(Path::to_owned)
}

/// Replaces every string for which `new` returns a value. Returns true if any was replaced.
fn replace(file: &mut toml::Table, new: &dyn Fn(&str) -> Option<String>) -> bool {
    fn visit(value: &mut Value, new: &dyn Fn(&str) -> Option<String>) -> bool {
        match value {
            Value::String(text) => match new(text) {
                Some(new) => {
                    *text = new;
                    true
                }
                None => false,
            },
            Value::Array(items) => items
                .iter_mut()
                .fold(false, |any, item| visit(item, new) | any),
            Value::Table(table) => replace(table, new),
            _ => false,
        }
    }
    let values = file.iter_mut();
    values.fold(false, |any, (_, value)| visit(value, new) | any)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use mintmark_runtime::host::Host;

    use super::*;

    #[test]
    fn daemons_use_the_directory_that_they_lie_in() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DevDirectory::new(folder.path().to_owned()).unwrap();
        let config = layout.config_path("server-1");
        std::fs::create_dir_all(config.parent().unwrap()).unwrap();
        let text = "trust_domain = 'a'\ndata_dir = '/old/data/server-1'\n[listen]\nadmin_socket = '/old/admin/s'\n\
                    [[audit.file]]\npath = '/old/audit.jsonl'\n[log]\nlevel = '/older'\n";
        std::fs::write(&config, text).unwrap();
        for _ in 0..2 {
            update_paths(&layout, &*Host::os().disk).unwrap();
            let here = folder.path().display();
            let text = std::fs::read_to_string(&config).unwrap();
            assert!(!text.contains("/old/"), "{text}");
            assert!(text.contains(&format!("{here}/audit.jsonl")), "{text}");
            assert!(text.contains("/older"), "{text}");
        }
    }
}
