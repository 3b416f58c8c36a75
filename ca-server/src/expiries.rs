//! Finds everything in a server's configuration and in the cluster's state that an operator must replace in time.

use std::collections::BTreeSet;
use std::sync::Arc;

use mintmark_consensus::{Consensus, RaftRole};
use mintmark_identity::clock::Timestamp;
use mintmark_k8s::KubernetesAccess;
use mintmark_proto::mintmark::cluster::v1::Health;
use mintmark_runtime::config::parse_file_content;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::expiry::{ExpiringContent, Expiry, ExpiryWarnings, WatchedSetting};
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_state::{State, StatePosition};
use serde_json::Value;
use tokio::sync::watch;

use crate::config::{Config, kubeconfigs};

/// Files are recognized by their keys, so that the `ca_file` of any table is covered.
pub fn configured_files(config: &Arc<Config>, disk: &dyn Disk) -> Vec<WatchedSetting> {
    let shared = Arc::clone(config);
    let read_kubeconfigs = move |disk: &dyn Disk| -> Vec<Expiry> {
        let all = kubeconfigs::in_use(&shared, disk);
        all.iter().flat_map(|one| one.expiries(disk)).collect()
    };
    let mut files = vec![WatchedSetting::new(
        "kubeconfig",
        Box::new(read_kubeconfigs),
    )];
    // A pipe cannot be read again.
    if let Some(path) = config.file.as_deref().filter(|path| disk.is_file(path))
        && let Ok(content) = disk.read(path)
        && let Ok(document) = parse_file_content(&content, path)
    {
        collect("", &document, &mut files);
    }
    files
}

fn collect(key: &str, value: &Value, files: &mut Vec<WatchedSetting>) {
    match value {
        Value::String(path) => files.extend(watched_setting(key, path)),
        Value::Array(items) => items.iter().for_each(|item| collect(key, item, files)),
        Value::Object(table) => {
            for (name, item) in table {
                collect(format!("{key}.{name}").trim_start_matches('.'), item, files);
            }
        }
        _ => {}
    }
}

/// The signer checks the upstream's chain, and the logins to it and to key services.
fn watched_setting(key: &str, path: &str) -> Option<WatchedSetting> {
    let content = match key.rsplit_once('.')? {
        // `ttl.ca` is a duration, and TPM attestation ignores validity periods.
        ("ttl" | "attestation.tpm", _) => return None,
        // Each of these CAs may be the only one of some nodes or partners.
        (_, "ca_bundle_paths") | ("federation", "ca") => ExpiringContent::Chain,
        (_, "ca" | "ca_file") => ExpiringContent::Roots,
        ("openid" | "federation", "certificate") => ExpiringContent::Chain,
        (_, "headers_file") => ExpiringContent::Tokens,
        ("upstream.cert_manager", "kubeconfig") => {
            let access = KubernetesAccess::KubeconfigWithExec(path.into());
            return Some(WatchedSetting::new(
                key,
                Box::new(move |disk| access.expiries(disk)),
            ));
        }
        _ => return None,
    };
    Some(WatchedSetting::file(key, path.into(), content))
}

/// An expiry in the replicated state.
struct StoredExpiry {
    setting: &'static str,
    expiry: Expiry,
    reported_until: Option<Timestamp>,
}

/// Tracks the expiries that are not read from files.
pub struct ClusterExpiries {
    consensus: Consensus,
    failures: JobFailures,
    position: watch::Receiver<StatePosition>,
    stored: Vec<StoredExpiry>,
}

impl ClusterExpiries {
    pub fn new(consensus: Consensus, failures: JobFailures) -> Self {
        let mut position = consensus.watch_position();
        position.mark_changed();
        Self {
            consensus,
            failures,
            position,
            stored: Vec::new(),
        }
    }

    /// Updates `warnings`, and describes those that have no other place in a health report.
    pub fn update(
        &mut self,
        warnings: &ExpiryWarnings,
        health: &Health,
        now: Timestamp,
    ) -> Vec<String> {
        let stored = self.due_in_state(now);
        let mut described = warnings.of_files();
        described.extend(stored.iter().map(|(_, what)| what.clone()));
        warnings.replace("state", stored);
        warnings.replace("signer", self.due_in_signer(health));
        described
    }

    fn due_in_state(&mut self, now: Timestamp) -> BTreeSet<(String, String)> {
        // Otherwise, every server would repeat the same warning.
        if self.consensus.role() != RaftRole::Leader {
            return BTreeSet::new();
        }
        if self.position.has_changed().unwrap_or(false) {
            self.position.mark_unchanged();
            self.stored = self.consensus.read(stored_expiries);
        }
        self.stored
            .iter()
            .filter(|one| one.expiry.warn_from <= now)
            .filter(|one| one.reported_until.is_none_or(|end| now < end))
            .map(|one| (one.setting.to_owned(), one.expiry.description.clone()))
            .collect()
    }

    fn due_in_signer(&self, health: &Health) -> BTreeSet<(String, String)> {
        let mut due = BTreeSet::new();
        for login in health.credentials.iter().filter(|one| one.expires_soon) {
            let setting = match login.kek_service.as_str() {
                "" => "upstream".to_owned(),
                name => format!("kek.services.{name}"),
            };
            due.insert((setting, login.expiry.clone()));
        }
        for (job, what) in self.failures.list() {
            if job == ServerJob::UpstreamExpiryCheck {
                due.insert(("upstream".to_owned(), what));
            }
        }
        due
    }
}

fn stored_expiries(state: &State) -> Vec<StoredExpiry> {
    let keys = state.api_keys().filter_map(|key| {
        let last = key.secrets.iter().max_by_key(|secret| secret.expires_at)?;
        let name = format!("the API key {}", key.id);
        Some(StoredExpiry {
            setting: "API key",
            expiry: Expiry::new(&name, last.created_at, last.expires_at),
            // An expired key is no longer listed, so an operator could not end the warning.
            reported_until: Some(last.expires_at),
        })
    });
    let bundles = state.federated_domains().filter_map(|domain| {
        let place = format!("the bundle of {}", domain.record().trust_domain);
        let roots = domain.bundle()?.all_x509_authorities();
        Some(StoredExpiry {
            setting: "federated bundle",
            expiry: Expiry::of_roots(&place, roots.map(|one| &*one.certificate))?,
            reported_until: None,
        })
    });
    keys.chain(bundles).collect()
}
