//! `mintmark config check`: reports errors and warnings in a configuration file.
//!
//! The file is parsed and validated by the daemon's own code, so the result matches what the daemon would report.

use std::path::{Path, PathBuf};

use ca_server::config::checked::JoinSecret;
use clap::{Subcommand, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::record;
use mintmark_client::LocalBoxFuture;
use mintmark_client::context::decode_text;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_proto::code;
use mintmark_runtime::config::{ConfigError, ConfigFormat, parse};
use mintmark_runtime::telemetry::check_filter;
use mintmark_svid_files::export;
use node_agent::attestation::registry::AttestationMethod;
use node_agent::attestation::x509pop::X509PopSettings;
use node_agent::config::AttestationEvidence;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::checks::{
    agent_files, certificate_names, certificates, check_attestation_evidence,
    check_attestor_dependencies, check_server_config, kek_services, named_files, server_files,
    upstream,
};
use crate::credential_disk::with_credentials;

/// A configuration key that every daemon rejects as unknown.
const UNKNOWN_KEY_LINE: &str = "no_such_key = 1";

/// Subcommands of `mintmark config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate the configuration of a server, an agent or `mintmark export` without starting it.
    #[command(after_help = "\
Files that the configuration refers to are checked too. No key service is contacted, and no PIN is tried.
If the server is running, its entries are checked against the name constraints of the configured upstream CA.

The exit code is 2 if the daemon would reject the file or a finding is critical. It is 0 for other findings, such as a
join token file that does not exist yet, or an unreachable kubelet or container engine.

Examples:
  mintmark config check /etc/mintmark/server.toml
  mintmark config check --kind agent ./new.yaml")]
    Check {
        /// Configuration file, in TOML or YAML.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Kind of configuration (default: inferred from its keys).
        #[arg(long, value_enum)]
        kind: Option<DaemonKindArg>,
    },
}

/// The daemon that a configuration file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DaemonKindArg {
    /// Server configuration.
    Server,
    /// Agent configuration.
    Agent,
}

pub fn run(command: ConfigCommand, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let context = &*with_credentials(context);
        let ConfigCommand::Check { file, kind: given } = command;
        // Read only once, because the file may be a pipe.
        let content = context.read(&file)?;
        if given.is_none() && export::is_export_config(&decode_text(&file, &content)?) {
            export::check(&content, &file, context)?;
            return report(&file, "export", &[], context);
        }
        let role = kind_of(&content, &file, given)?;
        let mut warnings = match role {
            DaemonRole::Server => check_server(&content, &file, context).await?,
            DaemonRole::Agent => check_agent(&content, &file, context).await?,
        };
        warnings.extend(
            context
                .host
                .outbound
                .problems(&*context.host.disk)
                .into_iter()
                .map(|problem| {
                    Finding::new("configuration", Severity::Warning, problem.what)
                        .fix(problem.fix)
                        .with_reason(
                            "a daemon with this shell's environment may be unable to reach other services",
                        )
                        .about(role.name())
                }),
        );
        warnings.retain(|finding| finding.severity > Severity::Ok);
        report(&file, role.name(), &warnings, context)
    })
}

fn report(
    file: &Path,
    kind: &'static str,
    warnings: &[Finding],
    context: &Context,
) -> Result<(), Failure> {
    let critical = warnings
        .iter()
        .filter(|one| one.severity == Severity::Critical);
    let critical: Vec<&str> = critical.map(|one| one.what.as_str()).collect();
    let errors = match critical.len() {
        0 => "none".to_owned(),
        count => count.to_string(),
    };
    context.output.print_record(&record! {
        "file": file.display().to_string() => label("file");
        "kind": kind => label("kind");
        "warnings": warnings;
        _: errors => label("errors");
    })?;
    if !context.output.is_machine_readable() {
        warnings.iter().for_each(|one| print_note(&one.text()));
    }
    if critical.is_empty() {
        return Ok(());
    }
    let what = format!("the {kind} cannot run with {}", file.display());
    Err(Failure::new(code::CONFIG_FINDINGS, what)
        .with_reason(critical.join("\n"))
        .with_next_step("apply the `fix` for each critical finding, then check again"))
}

/// Lowers the severity of the finding for a join token file that does not exist yet. Installers validate the
/// configuration before they request the short-lived token.
fn allow_pending_token(findings: &mut [Finding], token: &Path, context: &Context) {
    if context.host.disk.exists(token).unwrap_or(true) {
        return;
    }
    let missing = token.display().to_string();
    for finding in findings
        .iter_mut()
        .filter(|one| one.targets.contains(&missing))
    {
        finding.severity = Severity::Warning;
    }
}

async fn check_server(
    content: &[u8],
    path: &Path,
    context: &Context,
) -> Result<Vec<Finding>, Failure> {
    use ca_server::{RunError, StartError};
    let disk = &*context.host.disk;
    let refused = |error: StartError| refused(&RunError::from(error));
    let config = ca_server::app::parse_config(content, path);
    let config = config.map_err(|error| refused(error.into()))?;
    check_filter(&config.log_level).map_err(|error| refused(StartError::Logging(error)))?;
    let key_services = config.kek_settings(&context.host);
    key_services.map_err(|error| refused(error.into()))?;
    let mut findings = check_server_config(&config, path, disk);
    if let Some(JoinSecret::File(token)) = config.join.as_ref().map(|join| &join.token) {
        allow_pending_token(&mut findings, token, context);
    }
    findings.extend(upstream::local_finding(&config, &context.host).await);
    findings.extend(server_files::findings(&config, &context.host));
    findings.extend(certificates::server_findings(
        &config,
        (content, path),
        &context.host,
    ));
    findings.extend(Box::pin(certificate_names::findings(&config, &context.host)).await);
    let needs_services = kek_services::are_in_use(&config, disk);
    let files = named_files::findings(
        (content, path),
        &config.trust_domain,
        needs_services,
        &findings,
        disk,
    );
    Ok(findings
        .into_iter()
        .chain(files)
        .map(|one| one.about(&config.name))
        .collect())
}

async fn check_agent(
    content: &[u8],
    path: &Path,
    context: &Context,
) -> Result<Vec<Finding>, Failure> {
    use node_agent::RunError;
    let config = node_agent::config::parse(content, path);
    let config = config.map_err(|error| refused(&RunError::from(error)))?;
    check_filter(&config.log_filter).map_err(|error| refused(&RunError::Log(error)))?;
    let mut findings = agent_files::findings(&config, &*context.host.disk);
    match &config.evidence {
        AttestationEvidence::JoinTokenFile(token) => {
            allow_pending_token(&mut findings, token, context)
        }
        AttestationEvidence::Method(
            method @ AttestationMethod::X509Pop(X509PopSettings::Files { private_key, .. }),
        ) if named_files::why_hidden(private_key, &*context.host.disk).is_none() => {
            findings.push(check_attestation_evidence(&*method.attestor(&context.host)).await);
        }
        // Only the TPM can show whether the certificate is for its key.
        AttestationEvidence::Method(method @ AttestationMethod::Tpm(tpm))
            if tpm.ek_certificate_path.is_some() =>
        {
            findings.push(check_attestation_evidence(&*method.attestor(&context.host)).await);
        }
        _ => {}
    }
    let files = named_files::findings(
        (content, path),
        &config.trust_domain,
        false,
        &findings,
        &*context.host.disk,
    );
    findings.extend(files);
    findings.extend(certificates::agent_findings(
        &config,
        (content, path),
        &context.host,
    ));
    // These services may start later, or the file may be for another machine.
    let dependencies = check_attestor_dependencies(&config, context)
        .await
        .into_iter();
    findings.extend(dependencies.map(|one| Finding {
        severity: one.severity.min(Severity::Warning),
        ..one
    }));
    Ok(findings.into_iter().map(|one| one.about("agent")).collect())
}

/// Reports an error as the daemon would.
fn refused(error: &dyn std::error::Error) -> Failure {
    Failure::from_daemon_error(code::DAEMON_FAILED, error).with_exit(Exit::Usage)
}

/// Determines which daemon a configuration file is for.
pub(crate) fn daemon_kind(
    path: &Path,
    explicit_kind: Option<DaemonKindArg>,
    context: &Context,
) -> Result<DaemonRole, Failure> {
    kind_of(&context.read(path)?, path, explicit_kind)
}

/// Picks the daemon that recognizes the most keys in the file. This works even if the file does not parse.
fn kind_of(
    content: &[u8],
    path: &Path,
    given: Option<DaemonKindArg>,
) -> Result<DaemonRole, Failure> {
    match given {
        Some(DaemonKindArg::Server) => return Ok(DaemonRole::Server),
        Some(DaemonKindArg::Agent) => return Ok(DaemonRole::Agent),
        None => {}
    }
    let text = decode_text(path, content)?;
    let (server, agent) = (
        keys::<ca_server::config::RawConfig>(),
        keys::<node_agent::config::RawConfig>(),
    );
    let count = |own: &[String], other: &[String]| {
        let named = text.lines().map(first_word);
        named
            .filter(|word| {
                own.iter().any(|key| key == word) && !other.iter().any(|key| key == word)
            })
            .count()
    };
    match count(&server, &agent).cmp(&count(&agent, &server)) {
        std::cmp::Ordering::Greater => Ok(DaemonRole::Server),
        std::cmp::Ordering::Less => Ok(DaemonRole::Agent),
        std::cmp::Ordering::Equal => {
            // The keys may be missing because the file is not valid TOML or YAML.
            parse::<IgnoredAny>(&text, ConfigFormat::from_path(path), path)
                .map_err(|error| refused(&error))?;
            let what = format!(
                "cannot determine whether {} configures a server or an agent",
                path.display()
            );
            Err(Failure::new(code::CONFIG_KIND_UNKNOWN, what)
                .with_reason("it has no server-specific or agent-specific key")
                .with_next_step("specify --kind server or --kind agent"))
        }
    }
}

/// Returns a daemon's top-level keys, which its parser lists in the error for an unknown key.
fn keys<T: DeserializeOwned>() -> Vec<String> {
    match parse::<T>(UNKNOWN_KEY_LINE, ConfigFormat::Toml, Path::new("")) {
        Err(ConfigError::UnknownKeys(keys)) => {
            keys.into_iter().flat_map(|key| key.valid_keys).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the first component of a line's key: `listen` for both `[listen]` and `listen.api = …`.
fn first_word(line: &str) -> &str {
    let line = line.trim_start_matches('[').trim_start_matches(['"', '\'']);
    let end = line.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    line.get(..end.unwrap_or(line.len())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_parsers_tell_their_keys() {
        let server = keys::<ca_server::config::RawConfig>();
        let agent = keys::<node_agent::config::RawConfig>();
        assert!(server.contains(&"listen".to_owned()), "{server:?}");
        assert!(agent.contains(&"socket_path".to_owned()), "{agent:?}");
    }

    #[test]
    fn the_key_of_a_line_is_its_first_word() {
        for line in [
            "listen.api = 1",
            "[listen]",
            "listen:",
            "\"listen\" = 1",
            "listen",
        ] {
            assert_eq!(first_word(line), "listen");
        }
        assert_eq!(first_word("  api = 1"), "", "it is another's");
    }
}
