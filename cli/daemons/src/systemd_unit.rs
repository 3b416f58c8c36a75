//! Reads an installed systemd unit to find out its status, and which credentials and user its next start will have.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::disk::Disk;

/// Directories that systemd searches for a credential when the unit does not specify a path.
const CREDENTIAL_STORE_DIRS: [&str; 3] = ["/etc/credstore", "/run/credstore", "/usr/lib/credstore"];
/// Suffix of the corresponding directories for encrypted credentials.
const ENCRYPTED_SUFFIX: &str = ".encrypted";

/// Returns the standard output of `systemctl`, which is empty if it cannot run.
fn query_systemctl(arguments: &[&str]) -> String {
    let output = Command::new("systemctl").args(arguments).output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns false for versions of systemd that load a credential only from an absolute path.
pub fn searches_credential_stores() -> bool {
    static SEARCHES: OnceLock<bool> = OnceLock::new();
    *SEARCHES.get_or_init(|| {
        query_systemctl(&["--version"])
            .split_whitespace()
            .nth(1)
            .and_then(|word| word.parse::<u32>().ok())
            .is_none_or(|version| version >= 251)
    })
}

/// Returns true for a setting that relies on that search.
fn needs_credential_search(line: &str) -> bool {
    line.split_once('=').is_some_and(|(key, value)| {
        key.trim().starts_with("LoadCredential")
            && !value.trim().is_empty()
            && !value.contains(['/', '%'])
    })
}

/// The runtime properties of a unit.
pub struct UnitStatus(String);

impl UnitStatus {
    /// Returns the named unit, or the loaded units that match a pattern.
    pub fn query(pattern: &str) -> Vec<Self> {
        query_systemctl(&[
            "show",
            "--property=Id,LoadState,ActiveState,MainPID",
            "--",
            pattern,
        ])
        .split_terminator("\n\n")
        .map(|properties| Self(properties.to_owned()))
        .collect()
    }

    pub fn property(&self, name: &str) -> &str {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
    }
}

/// Splits `/run/credentials/UNIT.service/NAME` into the unit's name and the credential's.
pub fn split_credential_path(path: &Path) -> Option<(&str, &str)> {
    let rest = path.strip_prefix(SYSTEMD_CREDENTIALS_DIRECTORY).ok()?;
    let (unit, name) = rest.to_str()?.split_once('/')?;
    (unit.ends_with(".service") && !name.contains('/')).then_some((unit, name))
}

/// The text of a unit and its drop-ins. It is empty if the unit is not installed.
pub struct Unit(pub String);

/// How a unit obtains a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply<'a> {
    /// From an absolute path, or from a name in the credential stores.
    File { source: &'a str, is_encrypted: bool },
    /// In a way that only systemd can evaluate, such as an inline value, a pattern or a directory.
    Other,
}

impl Unit {
    /// Omits the credentials that this version of systemd cannot find.
    pub fn load(name: &str) -> Self {
        Self(
            query_systemctl(&["cat", "--", name])
                .split_inclusive('\n')
                .filter(|line| !needs_credential_search(line) || searches_credential_stores())
                .collect(),
        )
    }

    fn settings(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.0.lines().filter_map(|line| line.split_once('='));
        pairs.map(|(key, value)| (key.trim(), value.trim()))
    }

    /// Returns the last value of a setting, or an empty string.
    fn value(&self, name: &str) -> &str {
        let found = self.settings().filter(|(key, _)| *key == name).last();
        found.map_or("", |(_, value)| value)
    }

    pub fn runs_config(&self, config: &Path) -> bool {
        let mut words = self.value("ExecStart").split([' ', '=']);
        words.any(|word| Path::new(word) == config)
    }

    /// Returns true if the service certainly cannot read files that are private to root.
    pub fn is_unprivileged(&self) -> bool {
        self.value("DynamicUser") == "yes"
            && !matches!(self.value("User"), "root" | "0")
            && !self.0.contains("CAP_DAC_")
    }

    /// Returns `None` if the unit does not pass the credential. As in systemd, the last setting wins.
    pub fn supply(&self, name: &str) -> Option<Supply<'_>> {
        let (mut loaded, mut other) = (None, None);
        for (key, value) in self.settings() {
            let (id, source) = value.split_once(':').unwrap_or((value, value));
            let is_encrypted = key.ends_with("Encrypted");
            match key.trim_end_matches("Encrypted") {
                "LoadCredential" if value.is_empty() => loaded = None,
                "LoadCredential" if id == name && !source.contains('%') => {
                    loaded = Some(Supply::File {
                        source,
                        is_encrypted,
                    });
                }
                "LoadCredential" if id == name || name.starts_with(&format!("{id}_")) => {
                    loaded = Some(Supply::Other);
                }
                "SetCredential" if id == name => other = Some(Supply::Other),
                "ImportCredential" if name.starts_with(source.trim_end_matches('*')) => {
                    other = Some(Supply::Other);
                }
                _ => {}
            }
        }
        loaded.or(other)
    }

    /// Lists the files that a credential may come from, in systemd's search order.
    pub fn credential_places(&self, name: &str) -> Vec<Credential> {
        let (source, is_encrypted) = match self.supply(name) {
            Some(Supply::File {
                source,
                is_encrypted,
            }) => (source, is_encrypted),
            _ => (name, false),
        };
        if source.starts_with('/') {
            let file = source.into();
            return vec![Credential { file, is_encrypted }];
        }
        let mut places = Vec::new();
        for is_encrypted in [is_encrypted, !is_encrypted] {
            let suffix = if is_encrypted { ENCRYPTED_SUFFIX } else { "" };
            for store in CREDENTIAL_STORE_DIRS {
                let file = format!("{store}{suffix}/{source}").into();
                places.push(Credential { file, is_encrypted });
            }
        }
        places
    }

    /// Returns the file that the next start reads for a credential, if this user can find it.
    pub fn find_credential(&self, name: &str, disk: &dyn Disk) -> Option<Credential> {
        let mut places = self.credential_places(name).into_iter();
        places.find(|place| disk.is_file(&place.file))
    }
}

/// A file that systemd passes to a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    pub file: PathBuf,
    pub is_encrypted: bool,
}

impl Credential {
    pub fn read(&self, name: &str, disk: &dyn Disk) -> io::Result<Vec<u8>> {
        if !self.is_encrypted {
            return disk.read(&self.file);
        }
        let output = Command::new("systemd-creds")
            .arg("decrypt")
            .arg(format!("--name={name}"))
            .arg(&self.file)
            .arg("-")
            .output()?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(io::Error::other(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_looked_for_where_systemd_would_load_it() {
        for (unit, count, first, is_encrypted) in [
            ("", 6, "/etc/credstore/key", false),
            ("LoadCredential=key", 6, "/etc/credstore/key", false),
            (
                "LoadCredential = key:other\r\n",
                6,
                "/etc/credstore/other",
                false,
            ),
            (
                "LoadCredentialEncrypted=key",
                6,
                "/etc/credstore.encrypted/key",
                true,
            ),
            (
                "LoadCredential=key\nLoadCredentialEncrypted=key:/b\nLoadCredential=c:/c",
                1,
                "/b",
                true,
            ),
            (
                "LoadCredential=key:/a\n#LoadCredential=key:/b",
                1,
                "/a",
                false,
            ),
        ] {
            let places = Unit(unit.to_owned()).credential_places("key");
            let file = first.into();
            assert_eq!(places[0], Credential { file, is_encrypted }, "{unit}");
            assert_eq!(places.len(), count, "{unit}");
        }
    }

    #[test]
    fn a_credential_is_unsupplied_only_if_no_setting_can_provide_it() {
        for (unit, expected) in [
            ("LoadCredential=hs", None),
            ("LoadCredential=hsm_pin\nLoadCredential=", None),
            ("LoadCredential=hsm:/directory", Some(Supply::Other)),
            ("LoadCredential=hsm_pin:%E/pin", Some(Supply::Other)),
            ("SetCredentialEncrypted=hsm_pin: \\", Some(Supply::Other)),
            ("ImportCredential=hsm*", Some(Supply::Other)),
        ] {
            assert_eq!(Unit(unit.to_owned()).supply("hsm_pin"), expected, "{unit}");
        }
    }

    #[test]
    fn a_kubernetes_volume_is_not_a_credential_of_a_unit() {
        let split = |path: &'static str| split_credential_path(Path::new(path));
        assert_eq!(
            split("/run/credentials/a.service/b"),
            Some(("a.service", "b"))
        );
        assert_eq!(split("/run/credentials/files/b"), None);
        assert_eq!(split("/run/credentials/a.service/../b"), None);
    }
}
