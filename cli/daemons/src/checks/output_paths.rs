//! Checks that the server can write its backups and audit files. It runs even if it cannot.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use ca_server::config::Config;
use ca_server::config::sinks::SinkTarget;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::shell::{quote, quote_path};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;

use crate::service::systemd_read_write_paths;

const UNIT_LOGS_DIR: &str = "/var/log/mintmark";
/// Where the unit can write, besides its state directory and `ReadWritePaths`.
const UNIT_WRITABLE_DIRS: [&str; 4] = [
    UNIT_LOGS_DIR,
    "/var/log/private/mintmark",
    "/var/lib/private/mintmark",
    "/run/mintmark/server",
];

/// `config_file` is an absolute path.
pub(super) fn findings(config: &Config, config_file: &Path, disk: &dyn Disk) -> Vec<Finding> {
    let state_dir = config.data_dir.parent().unwrap_or(&config.data_dir);
    let sandbox = is_systemd_service(config_file).then(|| {
        let mut writable = systemd_read_write_paths();
        writable.extend(UNIT_WRITABLE_DIRS.map(PathBuf::from));
        writable.push(state_dir.to_owned());
        writable
    });
    let server = ServerAccess {
        disk,
        config_file,
        data_dir: &config.data_dir,
        state_dir,
        sandbox,
    };
    let sinks = config.sinks.iter().filter_map(|sink| match &sink.target {
        SinkTarget::File(file) => server.check_audit_file(file),
        _ => None,
    });
    let backups = config
        .backup
        .as_ref()
        .and_then(|backup| server.check_backup_dir(&backup.dir));
    sinks.chain(backups).collect()
}

struct ServerAccess<'a> {
    disk: &'a dyn Disk,
    config_file: &'a Path,
    /// Its owner is the server's user.
    data_dir: &'a Path,
    state_dir: &'a Path,
    /// The directories that systemd does not mount read-only, if it runs the server.
    sandbox: Option<Vec<PathBuf>>,
}

impl ServerAccess<'_> {
    fn check_backup_dir(&self, dir: &Path) -> Option<Finding> {
        let relocate = || self.relocate(dir, self.state_dir, "backups".as_ref());
        let fix = if self.is_read_only(dir) {
            relocate()
        } else if self.is_denied(dir) {
            self.give_directory(dir).unwrap_or_else(relocate)
        } else {
            return None;
        };
        let what = format!("the server cannot write its backups to {}", dir.display());
        let finding = Finding::new("backup-folder", Severity::Warning, what);
        Some(
            finding
                .with_reason("no automatic backups are created")
                .fix(fix),
        )
    }

    fn check_audit_file(&self, file: &Path) -> Option<Finding> {
        let (dir, name) = (file.parent()?, file.file_name()?);
        let logs_dir = self.sandbox.as_ref().map(|_| Path::new(UNIT_LOGS_DIR));
        let relocate = || self.relocate(file, logs_dir.unwrap_or(self.state_dir), name);
        // systemd creates the logs directory when it starts the server.
        let is_managed = logs_dir == Some(dir);
        let mut what = format!("the server cannot write the audit file {}", file.display());
        let fix = if self.is_read_only(file) {
            relocate()
        } else if !self.disk.exists(dir).unwrap_or(true) {
            what = format!("the audit sink directory {} is missing", dir.display());
            self.give_directory(dir).filter(|_| !is_managed)?
        } else if !self.is_denied(file) {
            return None;
        } else if self.disk.is_file(file) {
            let file = quote_path(file);
            format!("chown {} {file} && chmod u+w {file}", self.user())
        } else {
            self.give_directory(dir).unwrap_or_else(relocate)
        };
        let why = "events are not written to that sink; none are lost, because the server resumes the export later";
        Some(
            Finding::new("audit sinks", Severity::Warning, what)
                .with_reason(why)
                .fix(fix),
        )
    }

    fn is_read_only(&self, path: &Path) -> bool {
        let sandbox = self.sandbox.as_ref();
        sandbox.is_some_and(|writable| !writable.iter().any(|dir| path.starts_with(dir)))
    }

    /// Returns true if the server's user cannot write to `path`, or to its nearest existing ancestor.
    fn is_denied(&self, path: &Path) -> bool {
        let disk = self.disk;
        let existing = path
            .ancestors()
            .find(|path| disk.exists(path).unwrap_or(false));
        let found =
            existing.and_then(|path| disk.owner(path).ok().zip(disk.permission_bits(path).ok()));
        // The server's user is unknown before the first start.
        let (Some((owner, mode)), Ok(server)) = (found, disk.owner(self.data_dir)) else {
            return false;
        };
        let write_bit = if owner.uid == server.uid {
            0o200
        } else if owner.gid == server.gid {
            0o020
        } else {
            0o002
        };
        server.uid != 0 && mode & write_bit == 0
    }

    fn user(&self) -> String {
        format!("$(stat -c %u {})", quote_path(self.data_dir))
    }

    /// Returns the command that gives `dir` to the server's user, or `None` if other programs appear to use it.
    fn give_directory(&self, dir: &Path) -> Option<String> {
        let names = self.disk.list(dir).unwrap_or_default();
        let is_own = |name: &String| name == "lost+found" || name.contains("mintmark-");
        let is_default = (dir == self.state_dir.join("backups") && !self.is_denied(self.state_dir))
            || dir == Path::new(UNIT_LOGS_DIR);
        (is_default || names.iter().all(is_own)).then(|| self.install_command(dir))
    }

    fn install_command(&self, dir: &Path) -> String {
        format!("install -d -m 700 -o {} {}", self.user(), quote_path(dir))
    }

    /// Returns the command that replaces `old` in the configuration with a writable path under `parent`.
    fn relocate(&self, old: &Path, parent: &Path, name: &OsStr) -> String {
        if self.sandbox.is_some() || !self.is_denied(parent) {
            return self.change_setting(old, &parent.join(name));
        }
        let own = parent.join("mintmark-files");
        format!(
            "{} && {}",
            self.install_command(&own),
            self.change_setting(old, &own.join(name))
        )
    }

    fn change_setting(&self, old: &Path, new: &Path) -> String {
        // The delimiters keep the script from changing a longer path, such as the data directory.
        let script = format!(
            r#"s|\(["' ]\){}\(["' ]\)|\1{1}\2|; s| {0}$| {1}|"#,
            old.display(),
            new.display()
        );
        let edit = format!("sed -i {} {}", quote(&script), quote_path(self.config_file));
        if self.sandbox.is_some() {
            format!(
                "{edit} && {}",
                DaemonRole::Server.start_command(self.config_file)
            )
        } else {
            format!("{edit} # then start the server again")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use mintmark_runtime::disk::OsDisk;

    use super::*;

    #[test]
    #[ignore = "needs root: run `.ci/full privileged`"]
    fn the_printed_fix_makes_each_output_path_writable() {
        for (setup, configured) in [
            (
                "mkdir state/backups && touch state/backups/notes",
                "state/backups",
            ),
            ("mkdir -p 'new disk/lost+found'", "new disk"),
            ("true", "missing/backups"),
            ("mkdir shared && touch shared/other", "shared"),
            ("chown 0:0 state", "state/audit.jsonl"),
            ("mkdir logs", "logs/audit.jsonl"),
            ("true", "missing/audit.jsonl"),
            ("touch state/audit.jsonl", "state/audit.jsonl"),
            ("mkdir shared && touch shared/other", "shared/audit.jsonl"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let path = |name: &str| root.path().join(name);
            let shell = |script: &str| {
                let status = Command::new("sh")
                    .args(["-ec", script])
                    .current_dir(&root)
                    .status();
                assert!(status.unwrap().success(), "{script}");
            };
            shell(&format!(
                "install -d -o 62000 -g 62000 state state/data; {setup}"
            ));
            shell(&format!(
                "echo 'path = {:?}' >server.toml",
                path(configured)
            ));
            let server = ServerAccess {
                disk: &OsDisk,
                config_file: &path("server.toml"),
                data_dir: &path("state/data"),
                state_dir: &path("state"),
                sandbox: None,
            };
            let check = || {
                let text = String::from_utf8(OsDisk.read(server.config_file).unwrap()).unwrap();
                let path = Path::new(text.split('"').nth(1).unwrap());
                if configured.ends_with(".jsonl") {
                    server.check_audit_file(path)
                } else {
                    server.check_backup_dir(path)
                }
            };
            shell(&check().expect(configured).fix);
            assert_eq!(check(), None, "{configured}");
            shell("test ! -e shared || test -O shared");
        }
    }
}
