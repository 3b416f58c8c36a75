//! Writes one target's files, and withdraws them in a way that reaches the service.
//!
//! nginx, HAProxy and Envoy keep the certificates that they have loaded if a file is missing. A withdrawn file is
//! therefore replaced by a placeholder first, and removed after the service has had time to load that.

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;
use mintmark_runtime::placeholder::placeholder_certificate;
use mintmark_workload_api::client::x509::X509Update;
use sha2::{Digest as _, Sha256};

use crate::file_layout::FileLayout;
use crate::file_set::{self, FileSetEntry, FileSetLocation};
use crate::reload::ReloadAction;

/// The files that this process has written to one directory.
pub(crate) struct PublishedFiles<'a> {
    layout: &'a FileLayout,
    location: FileSetLocation<'a>,
    context: &'a Context,
    /// The source of the files, excluding placeholders.
    written: Option<X509Update>,
    placeholders: Vec<FileSetEntry>,
    /// Whether a failed write may have changed the files.
    is_dirty: bool,
}

impl<'a> PublishedFiles<'a> {
    pub(crate) fn new(
        layout: &'a FileLayout,
        directory: &'a std::path::Path,
        context: &'a Context,
    ) -> Self {
        Self {
            layout,
            location: layout.location_in(directory),
            context,
            written: None,
            placeholders: Vec::new(),
            is_dirty: false,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.written.is_none() && !self.has_placeholders()
    }

    pub(crate) fn has_placeholders(&self) -> bool {
        !self.placeholders.is_empty()
    }

    pub(crate) fn differ_from(&self, wanted: Option<&X509Update>) -> bool {
        let digest = |update: &X509Update| self.layout.digest(update).ok();
        self.is_dirty || self.written.as_ref().and_then(digest) != wanted.and_then(digest)
    }

    /// Returns true if the directory has files that differ from `wanted`, whichever process wrote them.
    pub(crate) fn are_outdated_on_disk(&self, wanted: Option<&X509Update>) -> bool {
        let files = wanted.and_then(|update| self.layout.source_files(update).ok());
        if files.is_some_and(|files| file_set::contains(self.location, &files, self.context)) {
            return false;
        }
        let names = self.context.host.disk.list(self.location.directory);
        names.is_ok_and(|names| {
            names
                .iter()
                .any(|name| (self.location.is_managed_name)(name))
        })
    }

    /// Returns true if the directory already holds `update`, and `action` has succeeded since it was written.
    pub(crate) fn was_notified(&self, update: &X509Update, action: &ReloadAction) -> bool {
        let stored = file_set::read_receipt(self.location, self.context);
        stored.is_some() && stored == self.receipt(update, action)
    }

    pub(crate) fn record_notification(&self, action: &ReloadAction) {
        if let Some(receipt) = self
            .written
            .as_ref()
            .and_then(|update| self.receipt(update, action))
        {
            // Without a receipt, a restart only causes one more reload.
            let _ = file_set::write_receipt(self.location, &receipt, self.context);
        }
    }

    /// The encoding of the settings need not be stable, because a mismatch only causes a reload.
    fn receipt(&self, update: &X509Update, action: &ReloadAction) -> Option<Vec<u8>> {
        let mut digest = Sha256::new();
        digest.update(self.layout.digest(update).ok()?);
        digest.update(format!("{:?} {action:?}", self.layout));
        Some(digest.finalize().to_vec())
    }

    /// Returns true if the files contain an identity or a trust anchor that `wanted` lacks.
    pub(crate) fn grant_more_than(&self, wanted: Option<&X509Update>) -> bool {
        let remaining = self.grants(wanted);
        self.grants(self.written.as_ref())
            .iter()
            .any(|one| !remaining.contains(one))
    }

    fn grants<'u>(&self, update: Option<&'u X509Update>) -> Vec<&'u [u8]> {
        let Some(update) = update else {
            return Vec::new();
        };
        let mut all: Vec<&[u8]> = update
            .federated
            .values()
            .flatten()
            .map(Vec::as_slice)
            .collect();
        for identity in self.layout.selected_identities(update).unwrap_or_default() {
            all.push(identity.spiffe_id.as_str().as_bytes());
            all.extend(identity.bundle.iter().map(Vec::as_slice));
        }
        all
    }

    /// Writes the files for `wanted`, and placeholders for all others. Returns the paths of the former.
    pub(crate) fn replace(&mut self, wanted: Option<&X509Update>) -> Result<Vec<String>, Failure> {
        let (location, context) = (self.location, self.context);
        // Another process may maintain files here for a different identity.
        if wanted.is_none() && file_set::is_maintained_by_other_process(location, context)? {
            return self.remove().map(|()| Vec::new());
        }
        let is_withdrawal = self.grant_more_than(wanted);
        let mut files = match wanted {
            Some(update) => self.layout.files(update, context)?,
            None => Vec::new(),
        };
        let count = files.len();
        let mut placeholders = self.placeholders.clone();
        if let Some(written) = self.written.as_ref().filter(|_| is_withdrawal) {
            placeholders.extend(self.layout.files(&with_placeholders(written)?, context)?);
        }
        placeholders.retain(|old| files.iter().all(|new| new.name != old.name));
        files.extend(placeholders.iter().cloned());
        let replaced = file_set::replace_file_set(location, &files, context);
        self.is_dirty = replaced.is_err() && self.written.is_some();
        // A full disk must not preserve a withdrawn key.
        if replaced.is_err() && wanted.is_none() {
            file_set::remove_file_set(location, context)?;
        }
        let mut paths = replaced?;
        if is_withdrawal {
            file_set::remove_old_sets(location, context)?;
        }
        self.written = wanted.cloned();
        self.placeholders = placeholders;
        paths.truncate(count);
        Ok(paths)
    }

    /// Removes the placeholders. With `keep_bundles`, those of federated bundles stay as long as the identity does,
    /// because a service that refers to a missing file could not load its renewals.
    pub(crate) fn remove_placeholders(&mut self, keep_bundles: bool) -> Result<(), Failure> {
        if self.written.is_none() {
            return self.remove();
        }
        let stays =
            |file: &FileSetEntry| keep_bundles && file.name.starts_with("federated_bundle.");
        for file in self.placeholders.iter().filter(|file| !stays(file)) {
            self.context
                .remove(&self.location.directory.join(&file.name))?;
        }
        self.placeholders.retain(stays);
        Ok(())
    }

    fn remove(&mut self) -> Result<(), Failure> {
        file_set::remove_file_set(self.location, self.context)?;
        self.written = None;
        self.is_dirty = false;
        self.placeholders.clear();
        Ok(())
    }
}

/// Returns an update that yields the same file names, but no usable certificate or trust anchor.
fn with_placeholders(update: &X509Update) -> Result<X509Update, Failure> {
    let generate = || {
        placeholder_certificate().map_err(|error| {
            Failure::new(
                code::PLACEHOLDER_FAILED,
                "cannot generate a placeholder certificate",
            )
            .with_reason(error.to_string())
        })
    };
    let ((certificate, key), (anchor, _)) = (generate()?, generate()?);
    let mut update = update.clone();
    for identity in &mut update.identities {
        identity.chain = vec![certificate.der().to_vec()];
        identity.private_key = SecretBytes::new(key.serialize_der());
        identity.bundle = vec![anchor.der().to_vec()];
    }
    for bundle in update.federated.values_mut() {
        *bundle = vec![anchor.der().to_vec()];
    }
    Ok(update)
}
