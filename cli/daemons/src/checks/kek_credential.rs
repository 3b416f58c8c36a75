//! Tests the key-encryption key in systemd's credential store, which a running server cannot see.

use std::path::Path;

use ca_server::app::vault_file;
use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_signer::kek::check_kek;

use crate::stopped_server::load_stopped_server_config;
use crate::systemd_unit::{Supply, Unit};

/// Replaces the local server's conditional `unseal` finding with a definite one, if this user can read the store.
pub(super) fn verify(findings: &mut [Finding], config: &Config, path: &Path, context: &Context) {
    let is_conditional = |one: &&mut Finding| {
        one.id == "unseal" && one.severity == Severity::Info && one.about == config.name
    };
    let (Some(name), Some(finding)) = (
        config.kek.credential_name(),
        findings.iter_mut().find(is_conditional),
    ) else {
        return;
    };
    let unit = Unit::load(DaemonRole::Server.systemd_unit());
    if !unit.runs_config(path) || !nix::unistd::geteuid().is_root() {
        return;
    }
    let tried = match unit.supply(name) {
        Some(Supply::File { .. }) => try_stored_key(path, context),
        Some(Supply::Other) => return,
        None => Err(format!("the unit no longer loads the credential {name}")),
    };
    let verified = match tried {
        Ok(()) => Finding::ok(
            "unseal",
            "would unseal after a restart with the key in the credential store",
        ),
        Err(problem) => Finding::would_not_unseal(&problem),
    };
    *finding = verified.about(&config.name);
}

fn try_stored_key(path: &Path, context: &Context) -> Result<(), String> {
    let config = load_stopped_server_config(path, context);
    let config = config.map_err(|failure| failure.message().to_owned())?;
    let checked = check_kek(
        &*context.host.disk,
        &vault_file(&config.keys_dir),
        &config.kek,
    );
    checked.map_err(|error| describe_with_causes(&error))
}
