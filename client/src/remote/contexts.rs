//! Stores the user's contexts: named connection settings for remote clusters.
//!
//! Each context has its own private directory under `~/.config/mintmark`, so that concurrent commands do not overwrite
//! each other's changes. Files are replaced atomically.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, write_error};

/// The context name for the local server's admin socket.
pub const LOCAL_CONTEXT: &str = "local";

const CONTEXT_FILE: &str = "context.json";
const TRUST_FILE: &str = "trust.json";
const CURRENT_CONTEXT_FILE: &str = "current";
const NAME_MAX: usize = 64;

/// A validated context name, which is also its directory name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContextName(String);

impl ContextName {
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let begins = text.starts_with(|c: char| c.is_ascii_alphanumeric());
        if begins && text.len() <= NAME_MAX && text.chars().all(is_allowed) && text != LOCAL_CONTEXT
        {
            return Ok(Self(text.to_owned()));
        }
        let what = format!("invalid context name {text:?}");
        Err(Failure::new(code::CONTEXT_INVALID, what).with_next_step(format!(
            "use up to {NAME_MAX} letters, digits, dots, hyphens and underscores; {LOCAL_CONTEXT} is reserved \
             for the local server"
        )))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The connection settings of a remote cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterContext {
    /// API addresses of its servers.
    pub servers: Vec<Address>,
    pub trust_domain: TrustDomain,
    /// Hash of the cluster's trust-domain key, used to authenticate its servers.
    #[serde(with = "digits")]
    pub pin: TrustDomainKeyPin,
    /// The identity to present instead of the sign-in session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
}

/// Serializes a pin as 64 hexadecimal digits.
mod digits {
    use mintmark_identity::statement::TrustDomainKeyPin;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(
        pin: &TrustDomainKeyPin,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(pin))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<TrustDomainKeyPin, D::Error> {
        let mut pin = [0; 32];
        let text = String::deserialize(deserializer)?;
        hex::decode_to_slice(text, &mut pin).map_err(D::Error::custom)?;
        Ok(pin)
    }
}

/// The contents of the most recent statement signed by the trust-domain key.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedTrust {
    /// The statement's epoch and sequence number. Older statements are rejected.
    pub position: (u64, u64),
    /// When it was fetched, in Unix seconds.
    pub asked_at: i64,
    /// The SPIFFE bundle document from the statement.
    pub bundle: String,
}

/// The directory that holds all contexts.
#[derive(Debug, Clone)]
pub struct Contexts {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
}

impl Contexts {
    /// Returns the current user's contexts, or `None` if the user has no home directory.
    pub fn for_user(host: &Host) -> Option<Self> {
        #[expect(
            clippy::disallowed_methods,
            reason = "the command line reads its environment here"
        )]
        let directory = |name| {
            let value = std::env::var_os(name).map(PathBuf::from);
            value.filter(|path| path.is_absolute())
        };
        let config = directory("XDG_CONFIG_HOME");
        let config = config.or_else(|| Some(directory("HOME")?.join(".config")))?;
        Some(Self::in_config_dir(&config, Arc::clone(&host.disk)))
    }

    /// Returns the contexts under a configuration directory.
    pub fn in_config_dir(config_dir: &Path, disk: Arc<dyn Disk>) -> Self {
        let folder = config_dir.join("mintmark");
        Self { disk, folder }
    }

    /// Like [`Self::for_user`], but fails without a home directory.
    pub fn require_for_user(host: &Host) -> Result<Self, Failure> {
        Self::for_user(host).ok_or_else(|| {
            let what = "cannot store contexts: this user has no home directory";
            Failure::new(code::CONTEXT_INVALID, what).with_next_step("set HOME or XDG_CONFIG_HOME")
        })
    }

    pub fn folder_of(&self, name: &ContextName) -> PathBuf {
        self.folder.join("contexts").join(name.as_str())
    }

    /// Returns all context names, sorted.
    pub fn names(&self) -> Vec<ContextName> {
        let folders = self.disk.list(&self.folder.join("contexts"));
        let names = folders.unwrap_or_default().into_iter();
        let names = names.filter_map(|name| ContextName::parse(&name).ok());
        names
            .filter(|name| {
                let file = self.folder_of(name).join(CONTEXT_FILE);
                self.disk.exists(&file).unwrap_or(false)
            })
            .collect()
    }

    /// Loads a context.
    pub fn get(&self, name: &ContextName) -> Result<ClusterContext, Failure> {
        let path = self.folder_of(name).join(CONTEXT_FILE);
        self.read(&path)?.ok_or_else(|| {
            let what = format!("context {} does not exist", name.as_str());
            Failure::new(code::CONTEXT_NOT_FOUND, what)
        })
    }

    /// Saves a context. If a context with this name already exists with a different pin, its saved files are deleted
    /// first.
    pub fn put(&self, name: &ContextName, cluster: &ClusterContext) -> Result<(), Failure> {
        let folder = self.folder_of(name);
        if self.get(name).is_ok_and(|before| before.pin != cluster.pin) {
            self.remove(name)?;
        }
        self.write(&folder, CONTEXT_FILE, cluster)
    }

    /// Deletes a context and all files in its directory.
    pub fn remove(&self, name: &ContextName) -> Result<(), Failure> {
        let folder = self.folder_of(name);
        for file in self.disk.list(&folder).unwrap_or_default() {
            let path = folder.join(file);
            let removed = self.disk.remove_file(&path);
            removed.map_err(|e| write_error(&path, &e))?;
        }
        // A leftover empty directory does not count as a context.
        let _ = self.disk.remove_folder(&folder);
        Ok(())
    }

    /// Returns the context that commands use by default.
    pub fn current(&self) -> Option<ContextName> {
        let text = self
            .disk
            .read(&self.folder.join(CURRENT_CONTEXT_FILE))
            .ok()?;
        ContextName::parse(String::from_utf8(text).ok()?.trim()).ok()
    }

    /// Sets the default context. `None` selects the local server.
    pub fn make_current(&self, name: Option<&ContextName>) -> Result<(), Failure> {
        let path = self.folder.join(CURRENT_CONTEXT_FILE);
        let Some(name) = name else {
            return match self.disk.remove_file(&path) {
                Err(e) if e.kind() != ErrorKind::NotFound => Err(write_error(&path, &e)),
                _ => Ok(()),
            };
        };
        self.put_file(&self.folder, CURRENT_CONTEXT_FILE, name.as_str().as_bytes())
    }

    pub fn load_trust(&self, name: &ContextName) -> Result<SavedTrust, Failure> {
        let path = self.folder_of(name).join(TRUST_FILE);
        Ok(self.read(&path)?.unwrap_or_default())
    }

    pub fn save_trust(&self, name: &ContextName, saved_trust: &SavedTrust) -> Result<(), Failure> {
        self.write(&self.folder_of(name), TRUST_FILE, saved_trust)
    }

    /// Reads a JSON file, or returns `None` if it does not exist.
    pub fn read<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>, Failure> {
        let unusable = |cause: &dyn std::error::Error| {
            let what = format!("cannot read {}", path.display());
            Failure::new(code::CONTEXT_INVALID, what)
                .with_cause(cause)
                .with_next_step("remove the file, then run `mintmark context create` again")
        };
        match self.disk.read(path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(unusable(&e)),
            Ok(bytes) => {
                let parsed = serde_json::from_slice(&bytes);
                parsed.map(Some).map_err(|e| unusable(&e))
            }
        }
    }

    /// Writes a JSON file into a context's directory.
    pub fn write<T: Serialize>(&self, folder: &Path, name: &str, value: &T) -> Result<(), Failure> {
        let text = serde_json::to_vec_pretty(value);
        let text = text.map_err(|e| write_error(&folder.join(name), &e))?;
        self.put_file(folder, name, &text)
    }

    /// Atomically writes a file that only this user can read.
    pub fn put_file(&self, folder: &Path, name: &str, content: &[u8]) -> Result<(), Failure> {
        let path = folder.join(name);
        let made = self.disk.create_dir_all(folder, MODE_DIRECTORY);
        let written = made.and_then(|()| self.disk.write_atomic(&path, content, MODE_SECRET));
        written.map_err(|e| write_error(&path, &e))
    }
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::OsDisk;

    use super::*;

    fn contexts(folder: &Path) -> Contexts {
        Contexts::in_config_dir(folder, Arc::new(OsDisk))
    }

    fn cluster(pin: u8) -> ClusterContext {
        ClusterContext {
            servers: vec![Address::parse("ca1.example.org:8081").unwrap()],
            trust_domain: TrustDomain::parse("example.org").unwrap(),
            pin: [pin; 32],
            identity: None,
        }
    }

    #[test]
    fn a_name_is_a_folder_of_its_own_and_never_leads_elsewhere() {
        for good in ["prod", "eu-1.example.org", "0_a"] {
            assert!(ContextName::parse(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            ".",
            "..",
            "../x",
            "a/b",
            "-x",
            "local",
            "ä",
            "a b",
            &"x".repeat(65),
        ] {
            let refused = ContextName::parse(bad).unwrap_err().to_string();
            assert!(refused.contains("MM-3621"), "{refused}");
        }
    }

    #[test]
    fn a_cluster_is_read_back_as_it_was_written_and_only_its_user_can_read_it() {
        let folder = tempfile::tempdir().unwrap();
        let contexts = contexts(folder.path());
        let name = ContextName::parse("prod").unwrap();
        assert!(contexts.names().is_empty() && contexts.current().is_none());
        let missing = contexts.get(&name).unwrap_err();
        assert!(missing.to_string().contains("MM-3620"));
        contexts.put(&name, &cluster(1)).unwrap();
        contexts.make_current(Some(&name)).unwrap();
        assert_eq!(contexts.get(&name).unwrap(), cluster(1));
        assert_eq!(contexts.current(), Some(name.clone()));
        let file = contexts.folder_of(&name).join(CONTEXT_FILE);
        assert_eq!(contexts.disk.mode_if_exposed(&file).unwrap(), None);
        contexts.make_current(None).unwrap();
        contexts.make_current(None).unwrap();
        assert_eq!(contexts.current(), None);
        contexts.remove(&name).unwrap();
        assert!(contexts.names().is_empty());
    }

    #[test]
    fn what_was_trusted_of_another_cluster_is_forgotten_with_it() {
        let folder = tempfile::tempdir().unwrap();
        let contexts = contexts(folder.path());
        let name = ContextName::parse("prod").unwrap();
        let trusted = SavedTrust {
            position: (1, 7),
            ..SavedTrust::default()
        };
        contexts.put(&name, &cluster(1)).unwrap();
        contexts.save_trust(&name, &trusted).unwrap();
        contexts.put(&name, &cluster(1)).unwrap();
        assert_eq!(contexts.load_trust(&name).unwrap().position, (1, 7));
        contexts.put(&name, &cluster(2)).unwrap();
        assert_eq!(contexts.load_trust(&name).unwrap().position, (0, 0));
    }
}
