//! Writes the files of an SVID obtained by token exchange.
//!
//! Only the current user can read the key and tokens. The certificate and key are replaced atomically
//! (`file_set`), and files created for a command are removed when it exits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::remote::session::SessionKey;
use mintmark_client::workload_api::IdentityChoice;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_runtime::disk::MODE_SECRET;
use mintmark_workload_api::client::x509::{X509Identity, X509Update};

use crate::file_layout::{FileLayout, FileOptions};
use crate::file_set;
use crate::temporary::{SHARED_TEMPORARY, create_private_directory, parent_directories};

/// File name of the first token. Further tokens are numbered from 2.
const TOKEN_FILE: &str = "token";

/// The result of a token exchange.
pub struct ExchangedSvid {
    pub spiffe_id: String,
    /// Expiry of the certificate.
    pub not_after: Timestamp,
    /// The earliest expiry of the certificate and the tokens.
    pub svid_or_token_expiry: Timestamp,
    identities: X509Update,
    tokens: Vec<String>,
}

impl ExchangedSvid {
    pub fn new(
        response: &wire::ExchangeTokenResponse,
        key: &SessionKey,
        bundle: &Bundle,
    ) -> Result<Self, Failure> {
        let spiffe_id = response.spiffe_id.parse::<SpiffeId>().map_err(|e| {
            let what = "the server's response contains no SVID";
            Failure::new(code::NO_SVID_RETURNED, what).with_cause(&e)
        })?;
        let not_after = Timestamp::from_unix_millis(response.not_after_ms);
        let svid_or_token_expiry = match response.jwt_not_after_ms {
            0 => not_after,
            end => not_after.min(Timestamp::from_unix_millis(end)),
        };
        let authorities = bundle
            .all_x509_authorities()
            .map(|anchor| anchor.certificate.clone());
        let identity = X509Identity {
            spiffe_id,
            chain: response.certificate_chain.clone(),
            private_key: key.private_key()?,
            bundle: authorities.collect(),
            hint: String::new(),
        };
        Ok(Self {
            spiffe_id: response.spiffe_id.clone(),
            not_after,
            svid_or_token_expiry,
            identities: X509Update {
                identities: vec![identity],
                federated: BTreeMap::new(),
            },
            tokens: response.jwt_svids.clone(),
        })
    }
}

/// A directory of SVID files.
pub struct SvidFolder<'a> {
    path: PathBuf,
    is_temporary: bool,
    context: &'a Context,
}

impl<'a> SvidFolder<'a> {
    /// Uses a directory that is kept after exit.
    pub fn at(path: PathBuf, context: &'a Context) -> Self {
        Self {
            path,
            is_temporary: false,
            context,
        }
    }

    /// Creates a private temporary directory, in memory if the system provides a runtime directory.
    pub fn temporary(context: &'a Context) -> Result<Self, Failure> {
        let parent = parent_directories().into_iter().next();
        let parent = parent.unwrap_or_else(|| SHARED_TEMPORARY.into());
        let path = create_private_directory(&parent, &context.host)?;
        Ok(Self {
            path,
            is_temporary: true,
            context,
        })
    }

    fn layout() -> FileLayout {
        FileLayout::SingleIdentity {
            choice: IdentityChoice::First,
            file_options: FileOptions::default(),
        }
    }

    fn token_path(&self, number: usize) -> PathBuf {
        match number {
            0 => self.path.join(TOKEN_FILE),
            number => self
                .path
                .join(format!("{TOKEN_FILE}.{}", number.saturating_add(1))),
        }
    }

    /// Writes or replaces the files, and returns their paths.
    pub fn write(&self, svid: &ExchangedSvid) -> Result<Vec<String>, Failure> {
        let layout = Self::layout();
        let files = layout.files(&svid.identities, self.context)?;
        let place = layout.location_in(&self.path);
        let mut paths = file_set::replace_file_set(place, &files, self.context)?;
        for (number, token) in svid.tokens.iter().enumerate() {
            let path = self.token_path(number);
            self.context.write(&path, token, MODE_SECRET)?;
            paths.push(path.display().to_string());
        }
        Ok(paths)
    }

    /// Sets the command's environment variables to the file paths.
    pub fn set_variables(&self, command: &mut Command, svid: &ExchangedSvid) {
        let folder = std::path::absolute(&self.path).unwrap_or_else(|_| self.path.clone());
        command.env("MINTMARK_SPIFFE_ID", &svid.spiffe_id);
        if !svid.tokens.is_empty() {
            command.env("MINTMARK_TOKEN_FILE", folder.join(TOKEN_FILE));
        }
        command.env("MINTMARK_SVID_DIR", folder);
    }

    /// Removes the files and the directory if they are temporary.
    pub fn remove_if_temporary(&self) -> Result<(), Failure> {
        if !self.is_temporary {
            return Ok(());
        }
        let place = Self::layout();
        let removed = file_set::remove_file_set(place.location_in(&self.path), self.context);
        let disk = &self.context.host.disk;
        for name in disk.list(&self.path).unwrap_or_default() {
            if is_token(&name) {
                self.context.remove(&self.path.join(name))?;
            }
        }
        // The command may have left its own files here, which must not be removed.
        let _ = disk.remove_folder(&self.path);
        removed.map(drop)
    }
}

fn is_token(name: &str) -> bool {
    Path::new(name)
        .file_stem()
        .is_some_and(|stem| stem == TOKEN_FILE)
}
