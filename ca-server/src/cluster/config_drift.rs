//! Compares the cluster-wide settings with a server's configuration file, which only provides their initial values.

use ca_server_api::cluster::settings::SettingsUpdate;
use mintmark_identity::validity::{RequestedTtls, TtlPolicy};
use mintmark_proto::mintmark::state::v1::Settings;
use mintmark_state::{SettingChange, diff_settings};

use crate::config::Config;

/// The CLI command that shows and changes the settings.
const COMMAND: &str = "mintmark cluster settings";

/// Settings that differ between a server's configuration file and the cluster, and the command to reconcile them.
#[derive(Debug, PartialEq, Eq)]
pub struct ConfigDrift {
    /// Each setting with both values.
    pub description: String,
    /// The command that applies the file's values to the cluster.
    pub fix_command: String,
}

impl ConfigDrift {
    /// Compares a server's file with the cluster's settings. Returns `None` if they agree.
    #[must_use]
    pub fn between(config: &Config, cluster_settings: &Settings) -> Option<Self> {
        let with_ttls = |ttl| {
            SettingsUpdate::from_file(
                ttl,
                config.pq,
                config.jwt_issuer.clone(),
                config.development,
            )
            .applied_to(cluster_settings)
        };
        // If the file's TTLs conflict with the cluster's other TTLs, those must change too. Use the values that a new
        // cluster would derive from the file.
        let of_file = with_ttls(config.ttl).or_else(|_| {
            let made = TtlPolicy::resolve(config.ttl)?;
            let ttl = RequestedTtls {
                ca: Some(made.ca),
                x509_svid: Some(made.x509_svid),
                jwt_svid: Some(made.jwt_svid),
                agent_svid: Some(made.agent_svid),
                upstream_remaining_ttl: None,
            };
            with_ttls(ttl)
        });
        let changes = diff_settings(cluster_settings, &of_file.ok()?);
        if changes.is_empty() {
            return None;
        }
        let both = |change: &SettingChange| {
            let SettingChange { key, before, after } = change;
            format!("{key} is {before:?} in the cluster and {after:?} in the file")
        };
        let settings: Vec<String> = changes.iter().map(both).collect();
        let command = changes.iter().fold(COMMAND.to_owned(), |command, change| {
            format!("{command} {}", flag(change))
        });
        Some(Self {
            description: settings.join("; "),
            fix_command: command,
        })
    }
}

/// Formats a change as a shell-quoted command-line flag.
fn flag(change: &SettingChange) -> String {
    let name = change.key.trim_start_matches("settings.");
    let name = match name.strip_prefix("ttl.") {
        Some(subject) => format!("{subject}_ttl"),
        None => name.replace("_life", "_ttl"),
    }
    .replace(['.', '_'], "-");
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ":/.-".contains(c);
    if change.after.chars().all(is_plain) {
        return format!("--{name} {}", change.after);
    }
    format!("--{name} '{}'", change.after.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;

    use mintmark_runtime::config::{ConfigFormat, parse};

    use super::*;
    use crate::config::RawConfig;

    fn cluster() -> Settings {
        Settings {
            ca_ttl_seconds: 86_400,
            x509_svid_ttl_seconds: 3_600,
            jwt_svid_ttl_seconds: 300,
            agent_svid_ttl_seconds: 3_600,
            revision: 7,
            ..Settings::default()
        }
    }

    /// Returns a configuration with the given text and the required keys.
    fn file(says: &str) -> Config {
        let text = format!(
            "trust_domain = \"example.org\"\ndata_dir = \"/data\"\nlisten.advertise_api = \"a:1\"\n\
             listen.advertise_peer = \"a:2\"\n{says}"
        );
        let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
        raw.check(&|_| None).unwrap()
    }

    #[test]
    fn a_file_that_names_what_the_cluster_has_differs_in_nothing() {
        for says in ["", "ttl.x509_svid = \"60m\"\nsettings.pq = \"off\""] {
            assert_eq!(
                ConfigDrift::between(&file(says), &cluster()),
                None,
                "{says}"
            );
        }
    }

    #[test]
    fn a_file_that_differs_is_told_with_both_values_and_the_command() {
        let other = "ttl.x509_svid = \"30m\"\nsettings.jwt_issuer = \"it's us\"";
        let difference = ConfigDrift::between(&file(other), &cluster()).unwrap();
        assert_eq!(
            difference.description,
            "ttl.x509_svid is \"1h\" in the cluster and \"30m\" in the file; \
             settings.jwt_issuer is \"\" in the cluster and \"it's us\" in the file"
        );
        let flags = r"--x509-svid-ttl 30m --jwt-issuer 'it'\''s us'";
        assert_eq!(difference.fix_command, format!("{COMMAND} {flags}"));
    }

    #[test]
    fn the_command_also_changes_lifetimes_that_would_not_fit_any_more() {
        let shorter = file("ttl.ca = \"1h\"");
        let difference = ConfigDrift::between(&shorter, &cluster()).unwrap();
        let flags = "--ca-ttl 1h --x509-svid-ttl 10m --agent-svid-ttl 10m";
        assert_eq!(difference.fix_command, format!("{COMMAND} {flags}"));
    }
}
