//! Selects the identities to write and names their files. `file_set` writes them.
//!
//! The meaning of each file name is stable as long as the layout is unchanged. Private keys are never world-readable.

use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::workload_api::IdentityChoice;
use mintmark_identity::pem;
use mintmark_proto::code;
use mintmark_runtime::disk::{
    FileOwner, MODE_DIRECTORY, MODE_PARENT_DIRECTORY, MODE_PUBLIC, MODE_SECRET,
};
use mintmark_workload_api::client::x509::{X509Identity, X509Update};
use sha2::{Digest as _, Sha256};

use super::file_set::{FileSetEntry, FileSetLocation};
use super::pkcs12;

/// The set of files to write.
#[derive(Debug, Clone)]
pub enum FileLayout {
    /// All identities, numbered in the order returned by the agent. The file names match SPIRE's.
    Numbered,
    /// A single identity, unaffected by changes to the process's other identities.
    SingleIdentity {
        /// The identity to write.
        choice: IdentityChoice,
        file_options: FileOptions,
    },
}

/// How the files of one identity are written.
#[derive(Debug, Clone, Default)]
pub struct FileOptions {
    /// Mode of files that contain the key, if not 0600.
    pub key_mode: Option<u32>,
    /// The owner of the files, if not this process's user.
    pub owner: Option<FileOwner>,
    /// Whether to also write the certificate and key to a single file.
    pub write_combined_pem: bool,
    /// The password of the PKCS#12 stores, if they are enabled.
    pub pkcs12_password: Option<String>,
    /// The name of the key in the key store, if not the default.
    pub pkcs12_alias: Option<String>,
}

impl FileLayout {
    pub fn location_in<'a>(&self, directory: &'a Path) -> FileSetLocation<'a> {
        match self {
            Self::Numbered => FileSetLocation {
                directory,
                current_link_name: ".numbered",
                directory_mode: MODE_DIRECTORY,
                owner: None,
                is_managed_name: is_numbered,
                removes_legacy_files: true,
            },
            Self::SingleIdentity { file_options, .. } => FileSetLocation {
                directory,
                current_link_name: ".current",
                directory_mode: MODE_PARENT_DIRECTORY,
                owner: file_options.owner,
                is_managed_name: is_named,
                removes_legacy_files: false,
            },
        }
    }

    /// Returns the identities to write.
    ///
    /// # Errors
    ///
    /// Fails if the selected identity is not in the update.
    pub fn selected_identities<'a>(
        &self,
        update: &'a X509Update,
    ) -> Result<Vec<&'a X509Identity>, Failure> {
        match self {
            Self::Numbered => Ok(update.identities.iter().collect()),
            Self::SingleIdentity { choice, .. } => {
                let found = choice
                    .select(update)
                    .ok_or_else(|| choice.not_found_error(update))?;
                Ok(vec![found])
            }
        }
    }

    /// Builds the files. Each identity's files are consecutive, starting with the key, certificate and bundle.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::selected_identities`].
    pub fn files(
        &self,
        update: &X509Update,
        context: &Context,
    ) -> Result<Vec<FileSetEntry>, Failure> {
        let chosen = self.selected_identities(update)?;
        let mut files = Vec::new();
        for (number, identity) in chosen.into_iter().enumerate() {
            match self {
                Self::Numbered => files.extend(basic(identity, &format!(".{number}"), MODE_SECRET)),
                Self::SingleIdentity { file_options, .. } => {
                    files.extend(file_options.files(identity, context)?)
                }
            }
        }
        files.extend(self.federated(update));
        Ok(files)
    }

    /// Hashes the data from which the files are generated. Renewals of the process's other identities do not change the
    /// digest.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::selected_identities`].
    pub(crate) fn digest(&self, update: &X509Update) -> Result<[u8; 32], Failure> {
        let mut digest = Sha256::new();
        for file in self.source_files(update)? {
            digest.update(Sha256::digest(&file.name));
            digest.update(Sha256::digest(&file.content));
        }
        Ok(digest.finalize().into())
    }

    /// Returns the keys, certificates and bundles from which all files are generated, under their unnumbered names.
    pub(crate) fn source_files(&self, update: &X509Update) -> Result<Vec<FileSetEntry>, Failure> {
        let chosen = self.selected_identities(update)?.into_iter();
        let files = chosen.flat_map(|identity| basic(identity, "", MODE_SECRET));
        Ok(files.chain(self.federated(update)).collect())
    }

    fn federated(&self, update: &X509Update) -> impl Iterator<Item = FileSetEntry> {
        let domains = update.federated.iter().enumerate();
        domains.map(|(number, (domain, authorities))| {
            let name = match self {
                Self::Numbered => number.to_string(),
                Self::SingleIdentity { .. } => domain.to_string(),
            };
            let text = pem::encode_certificates(authorities);
            let name = format!("federated_bundle.{name}.pem");
            file(name, text, MODE_PUBLIC)
        })
    }
}

impl FileOptions {
    fn files(
        &self,
        identity: &X509Identity,
        context: &Context,
    ) -> Result<Vec<FileSetEntry>, Failure> {
        let key_mode = self.key_mode.unwrap_or(MODE_SECRET);
        let mut files = Vec::from(basic(identity, "", key_mode));
        if self.write_combined_pem {
            let text = pem::encode_certificates(&identity.chain) + &key_pem(identity);
            files.push(file("combined.pem".to_owned(), text, key_mode));
        }
        if let Some(password) = &self.pkcs12_password {
            let entropy = &*context.host.entropy;
            let key = identity.private_key.expose();
            let alias = self
                .pkcs12_alias
                .as_deref()
                .unwrap_or(pkcs12::DEFAULT_ALIAS);
            let key = pkcs12::encode_key_store(key, &identity.chain, alias, password, entropy);
            let trust = pkcs12::encode_trust_store(&identity.bundle, password, entropy);
            for (name, store, mode) in [
                ("keystore.p12", key, key_mode),
                ("truststore.p12", trust, MODE_PUBLIC),
            ] {
                let content = store.map_err(|e| {
                    Failure::new(code::PKCS12_FAILED, format!("cannot write {name}")).with_cause(&e)
                })?;
                let name = name.to_owned();
                files.push(FileSetEntry {
                    name,
                    content,
                    mode,
                });
            }
        }
        Ok(files)
    }
}

fn file(name: String, text: String, mode: u32) -> FileSetEntry {
    let content = text.into_bytes();
    FileSetEntry {
        name,
        content,
        mode,
    }
}

fn key_pem(identity: &X509Identity) -> String {
    pem::encode(pem::PRIVATE_KEY_LABEL, identity.private_key.expose())
}

/// Builds the key, certificate and bundle files.
fn basic(identity: &X509Identity, number: &str, key_mode: u32) -> [FileSetEntry; 3] {
    let (chain, bundle) = (&identity.chain, &identity.bundle);
    [
        file(format!("svid{number}.key"), key_pem(identity), key_mode),
        file(
            format!("svid{number}.pem"),
            pem::encode_certificates(chain),
            MODE_PUBLIC,
        ),
        file(
            format!("bundle{number}.pem"),
            pem::encode_certificates(bundle),
            MODE_PUBLIC,
        ),
    ]
}

/// Returns true for names such as `svid.0.pem`.
fn is_numbered(name: &str) -> bool {
    let starts = ["svid.", "bundle.", "federated_bundle."];
    let rest = starts.iter().find_map(|start| name.strip_prefix(start));
    let number = rest.and_then(|rest| {
        rest.strip_suffix(".pem")
            .or_else(|| rest.strip_suffix(".key"))
    });
    number.is_some_and(|number| {
        !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
    })
}

fn is_named(name: &str) -> bool {
    const NAMES: [&str; 6] = [
        "svid.key",
        "svid.pem",
        "bundle.pem",
        "combined.pem",
        "keystore.p12",
        "truststore.p12",
    ];
    NAMES.contains(&name) || (name.starts_with("federated_bundle.") && name.ends_with(".pem"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mintmark_identity::secret::SecretBytes;

    use super::*;

    #[test]
    fn the_files_of_one_identity_stay_as_they_are_when_another_is_renewed() {
        let identity = |id: &str, key: &[u8]| X509Identity {
            spiffe_id: id.parse().unwrap(),
            chain: vec![vec![1]],
            private_key: SecretBytes::new(key.to_vec()),
            bundle: vec![vec![2]],
            hint: String::new(),
        };
        let digests = |web: &[u8], other: &[u8]| {
            let (web, other) = (
                identity("spiffe://a/web", web),
                identity("spiffe://a/b", other),
            );
            let one = FileLayout::SingleIdentity {
                choice: IdentityChoice::Id(web.spiffe_id.clone()),
                file_options: FileOptions::default(),
            };
            let update = X509Update {
                identities: vec![other, web],
                federated: BTreeMap::new(),
            };
            [one, FileLayout::Numbered].map(|layout| layout.digest(&update).unwrap())
        };
        let [one, all] = digests(b"a", b"b");
        let [same, renewed] = digests(b"a", b"c");
        assert_eq!(one, same);
        assert_ne!(all, renewed);
        assert_ne!(one, digests(b"c", b"b")[0]);
    }

    #[test]
    fn only_svid_and_bundle_file_names_are_recognized() {
        for name in ["svid.0.pem", "svid.12.key", "federated_bundle.3.pem"] {
            assert!(is_numbered(name), "{name}");
        }
        for name in ["svid.pem", "svid..pem", "svid.x.pem", "shadow", "0.pem"] {
            assert!(!is_numbered(name), "{name}");
        }
        assert!(is_named("svid.key") && is_named("federated_bundle.other.org.pem"));
        assert!(!is_named("svid.0.key") && !is_named("passwd"));
    }
}
