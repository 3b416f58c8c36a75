//! The `[upstream]` table of a server's configuration.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_key_services::KeyContext;
use mintmark_signer::authority::upstream::{
    OfflineRoots, Pinned, SignedIntermediate, SigningRequest, UpstreamAuthority, UpstreamError,
    UpstreamSetting,
};
use serde::Deserialize;

use crate::disk::{DiskAuthority, DiskFiles};
use crate::{cert_manager, key_service, vault};

/// `[upstream]`, with exactly one of its fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawUpstream {
    pub disk: Option<DiskFiles>,
    pub key_service: Option<key_service::RawSettings>,
    pub vault: Option<vault::RawSettings>,
    pub cert_manager: Option<cert_manager::RawSettings>,
    pub offline: Option<RawOffline>,
    /// Reverts the cluster to a self-signed CA.
    pub none: bool,
}

/// `[upstream.offline]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawOffline {
    /// PEM file containing the roots that an imported certificate may chain to.
    pub roots: PathBuf,
}

impl RawUpstream {
    /// Validates the table. The result must not be used if an error was reported.
    pub fn check(&self, report: &mut dyn FnMut(&'static str, String)) -> UpstreamConfig {
        let mut chosen: Vec<Option<UpstreamConfig>> = Vec::new();
        if let Some(files) = &self.disk {
            files.check(report);
            chosen.push(Some(UpstreamConfig::Disk(files.clone())));
        }
        if let Some(raw) = &self.key_service {
            let settings = raw.check(report);
            chosen.push(settings.map(|one| remote("key_service", move |at| one.open(at))));
        }
        if let Some(raw) = &self.vault {
            let settings = raw.check(report);
            chosen.push(settings.map(|one| remote("vault", move |at| one.open(at))));
        }
        if let Some(raw) = &self.cert_manager {
            let settings = raw.check(report);
            chosen.push(settings.map(|one| remote("cert_manager", move |at| one.open(at))));
        }
        if let Some(RawOffline { roots }) = &self.offline {
            if roots.as_os_str().is_empty() {
                let problem = "is required: a PEM file with the root certificate";
                report("upstream.offline.roots", problem.to_owned());
            }
            let roots = roots.clone();
            chosen.push(Some(UpstreamConfig::Offline { roots }));
        }
        if self.none {
            chosen.push(Some(UpstreamConfig::Disabled));
        }
        if chosen.len() != 1 {
            let problem =
                "requires exactly one of disk, key_service, vault, cert_manager, offline, none";
            report("upstream", problem.to_owned());
        }
        chosen.pop().flatten().unwrap_or_default()
    }
}

/// The validated table.
#[derive(Debug, Clone, Default)]
pub enum UpstreamConfig {
    /// The configuration does not mention an upstream CA.
    #[default]
    Unset,
    /// A previous upstream CA is no longer used.
    Disabled,
    Disk(DiskFiles),
    Offline {
        roots: PathBuf,
    },
    /// An upstream CA whose key is elsewhere.
    Authority(UpstreamFactory),
}

impl UpstreamConfig {
    /// Creates the client, without contacting the upstream.
    #[must_use]
    pub fn open(&self, context: &KeyContext) -> UpstreamSetting {
        match self {
            Self::Unset => UpstreamSetting::Unset,
            Self::Disabled => UpstreamSetting::Disabled,
            Self::Disk(files) => {
                let authority = DiskAuthority::new(Arc::clone(&context.host.disk), files.clone());
                UpstreamSetting::Authority(Arc::new(authority))
            }
            Self::Offline { roots } => UpstreamSetting::Offline(OfflineRoots(roots.clone())),
            Self::Authority(factory) => UpstreamSetting::Authority((factory.0)(context)),
        }
    }

    /// Returns the private key file, if the key is on this server.
    #[must_use]
    pub fn key_file(&self) -> Option<&Path> {
        match self {
            Self::Disk(files) => Some(&files.key),
            _ => None,
        }
    }
}

type Open = dyn Fn(&KeyContext) -> Arc<dyn UpstreamAuthority> + Send + Sync;

/// Creates the client for an upstream CA once the host is available.
#[derive(Clone)]
pub struct UpstreamFactory(Arc<Open>);

impl UpstreamFactory {
    pub fn new(
        open: impl Fn(&KeyContext) -> Arc<dyn UpstreamAuthority> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(open))
    }
}

impl fmt::Debug for UpstreamFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UpstreamFactory")
    }
}

fn remote<U: UpstreamAuthority + 'static>(
    table: &'static str,
    open: impl Fn(&KeyContext) -> Result<U, UpstreamError> + Send + Sync + 'static,
) -> UpstreamConfig {
    UpstreamConfig::Authority(UpstreamFactory::new(move |context| match open(context) {
        Ok(upstream) => Arc::new(upstream),
        Err(error) => Arc::new(Misconfigured { table, error }),
    }))
}

/// A placeholder for a client that could not be created. The server still starts, continues to issue SVIDs with its
/// current authority, and reports the error.
#[derive(Debug)]
struct Misconfigured {
    table: &'static str,
    error: UpstreamError,
}

#[async_trait]
impl UpstreamAuthority for Misconfigured {
    fn name(&self) -> String {
        format!("upstream.{}", self.table)
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        Err(self.error.clone())
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        Err(self.error.clone())
    }

    async fn sign(&self, _: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        Err(self.error.clone())
    }
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::config::{ConfigFormat, parse};

    use super::*;

    #[test]
    fn exactly_one_complete_upstream_is_accepted() {
        for (table, faults) in [
            ("none = true", &[][..]),
            ("offline.roots = '/roots.pem'", &[]),
            ("disk = { certificate = '/a', key = '/b' }", &[]),
            ("", &["upstream"]),
            ("none = true\noffline.roots = '/roots.pem'", &["upstream"]),
            ("offline = {}", &["upstream.offline.roots"]),
            ("disk.certificate = '/a'", &["upstream.disk.key"]),
        ] {
            let raw: RawUpstream = parse(table, ConfigFormat::Toml, Path::new("a.toml")).unwrap();
            let mut found = Vec::new();
            raw.check(&mut |key, _| found.push(key));
            assert_eq!(found, faults, "{table}");
        }
    }
}
