//! Compares `kek.services` with the copies stored in the server's vault file to predict how the server will behave on
//! its next start. No service is contacted.

use ca_server::app::vault_file;
use ca_server::config::Config;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;
use mintmark_signer::kek::parse_wrapping_services;

const MIGRATE: &str = "mintmark cluster migrate-kek --to key-services";

/// Returns `None` if the server has no vault yet, or this user cannot read it.
fn stored_copies(config: &Config, disk: &dyn Disk) -> Option<Vec<String>> {
    parse_wrapping_services(&disk.read(&vault_file(&config.keys_dir)).ok()?)
}

/// Returns true if the server will not need a local key on its next start.
pub fn are_in_use(config: &Config, disk: &dyn Disk) -> bool {
    let is_configured = !config.kek_services.is_empty();
    stored_copies(config, disk).map_or(is_configured, |copies| !copies.is_empty())
}

pub fn findings(config: &Config, disk: &dyn Disk) -> Vec<Finding> {
    let configured: Vec<String> = config.kek_services.keys().cloned().collect();
    let copies = stored_copies(config, disk).unwrap_or_else(|| configured.clone());
    let only_in = |these: &[String], others: &[String]| {
        let names = these.iter().filter(|name| !others.contains(name));
        names.cloned().collect::<Vec<_>>()
    };
    let (orphaned, unused) = (only_in(&copies, &configured), only_in(&configured, &copies));
    let mut found = Vec::new();
    if !orphaned.is_empty() {
        let what = format!(
            "the vault has copies of its key that `kek.services` does not list: {}",
            orphaned.join(", ")
        );
        let (severity, reason) = match orphaned.len() == copies.len() {
            true => (
                Severity::Critical,
                "the server would stay sealed after a restart",
            ),
            false => (
                Severity::Warning,
                "the server cannot use them after a restart",
            ),
        };
        let fix = "restore their configuration sections, or run `mintmark cluster migrate-kek` while the server is unsealed";
        found.push(
            Finding::new("kek-services", severity, what)
                .with_reason(reason)
                .fix(fix),
        );
    }
    if !unused.is_empty() {
        let what = format!(
            "these key services have no copy of the key-encryption key: {}",
            unused.join(", ")
        );
        let finding = Finding::new("kek-services", Severity::Warning, what)
            .with_reason("they cannot unseal the server")
            .fix(format!("{MIGRATE} # or remove them from the configuration"));
        found.push(finding);
    }
    if let ([only], true) = (copies.as_slice(), found.is_empty()) {
        let what = format!("{only} has the only copy of the key-encryption key");
        let finding = Finding::new("kek-services", Severity::Info, what)
            .with_reason("if that key is lost while the servers are stopped, the cluster can only be recovered from a backup")
            .fix(format!("add a second key service under `kek.services`, then run `{MIGRATE}`"));
        found.push(finding);
    }
    found
}
