//! `mintmark cluster settings`: shows and changes the cluster-wide settings.
//!
//! Only settings given as flags are changed. The cluster validates them together.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::{Seconds, with_days};
use mintmark_cli_common::output::Record;
use mintmark_cli_common::post_quantum::PostQuantumMode;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval_status;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_governance::openid::check_issuer;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::{JwtKey, PqMode, Settings};
use mintmark_records::settings::{RETENTION_FOREVER, SettingChange, diff_settings, to_key_values};

use super::post_quantum;

/// Flags for the settings to change.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// CA TTL. Must be at least six times the SVID TTL.
    #[arg(long = "ca-ttl", alias = "ttl-ca", value_name = "DURATION")]
    ttl_ca: Option<Seconds>,
    /// Default X.509-SVID TTL.
    #[arg(
        long = "x509-svid-ttl",
        alias = "ttl-x509-svid",
        value_name = "DURATION"
    )]
    ttl_x509_svid: Option<Seconds>,
    /// Default JWT-SVID TTL.
    #[arg(long = "jwt-svid-ttl", alias = "ttl-jwt-svid", value_name = "DURATION")]
    ttl_jwt_svid: Option<Seconds>,
    /// TTL of the agents' own SVIDs.
    #[arg(
        long = "agent-svid-ttl",
        alias = "ttl-agent-svid",
        value_name = "DURATION"
    )]
    ttl_agent_svid: Option<Seconds>,
    /// Post-quantum signature mode.
    #[arg(long, value_enum)]
    pq: Option<PostQuantumMode>,
    /// Refuse agents and operators that authenticate with classical keys. Requires --pq full. Fails and lists the
    /// callers that it would lock out, if there are any. Use `--require-post-quantum=false` to accept them again.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    require_post_quantum: Option<bool>,
    /// Set --require-post-quantum even if it locks out callers, such as offline nodes.
    #[arg(long, requires = "require_post_quantum")]
    force: bool,
    /// Issuer (`iss` claim) of JWT-SVIDs. An empty string omits the claim.
    #[arg(long, value_name = "ISSUER")]
    jwt_issuer: Option<String>,
    /// Sign JWT-SVIDs with long-lived keys of this algorithm, for external services. Azure and Auth0 require rs256. Each
    /// key is published a day before it is used. An empty string selects short-lived keys.
    #[arg(long, value_name = "es256|rs256")]
    jwt_key: Option<JwtKeyArg>,
    /// TTL of long-lived JWT keys, from 7d to 366d (default: 90d).
    #[arg(long = "jwt-key-ttl", alias = "jwt-key-life", value_name = "DURATION")]
    jwt_key_life: Option<Seconds>,
    /// Mark new authorities as `DEV, not for production`.
    #[arg(long, value_name = "true|false")]
    development: Option<bool>,
    /// Retention of issuance events in the audit log: a duration such as 400d, or forever. Their hashes are
    /// kept, so the log remains verifiable.
    #[arg(long, value_name = "DURATION|forever")]
    audit_keep_issuances: Option<RetentionArg>,
    /// Retention of denial events.
    #[arg(long, value_name = "DURATION|forever")]
    audit_keep_denials: Option<RetentionArg>,
    /// Retention of audit events for node attestations and for changes made by operators and servers.
    #[arg(long, value_name = "DURATION|forever")]
    audit_keep_changes: Option<RetentionArg>,
    /// How long servers keep audit events on their own disks, such as 30d. Older events are read from the archive.
    #[arg(long, value_name = "DURATION|forever")]
    audit_keep_local: Option<RetentionArg>,
    /// Permanently delete audit events older than --audit-keep-local, even if they are not archived.
    #[arg(long, value_name = "true|false")]
    audit_drop_unarchived: Option<bool>,
    /// How long the archive keeps audit events, such as 400d. Older events are permanently deleted.
    #[arg(long, value_name = "DURATION|forever")]
    audit_keep_archive: Option<RetentionArg>,
    /// Let the restored cluster with this log write to an archive that another cluster has continued to use.
    #[arg(long, value_name = "LOG")]
    audit_archive_writer: Option<String>,
    #[command(flatten)]
    provider: ProviderArgs,
}

/// The value of `--jwt-key`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct JwtKeyArg(JwtKey);

impl std::str::FromStr for JwtKeyArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(match text.trim().to_ascii_lowercase().as_str() {
            "" | "off" | "none" => JwtKey::ShortLived,
            "es256" => JwtKey::Es256,
            "rs256" => JwtKey::Rs256,
            _ => return Err("expected es256, rs256 or an empty string"),
        }))
    }
}

/// A retention period in seconds, or 0 for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RetentionArg(u64);

impl std::str::FromStr for RetentionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().eq_ignore_ascii_case(RETENTION_FOREVER) {
            return Ok(Self(0));
        }
        let Seconds(seconds) = text
            .parse()
            .map_err(|e| format!("{e}, or {RETENTION_FOREVER}"))?;
        Ok(Self(seconds.into()))
    }
}

/// Flags for the identity provider.
#[derive(Debug, Args)]
#[command(next_help_heading = "Sign-in")]
struct ProviderArgs {
    /// Issuer URL of the OpenID Connect provider for operator sign-in. An empty string removes the provider.
    #[arg(long, value_name = "URL")]
    oidc_issuer: Option<String>,
    /// OAuth client ID registered with the provider.
    #[arg(long, value_name = "ID")]
    oidc_client_id: Option<String>,
    /// Claim that lists a user's groups (default: groups).
    #[arg(long, value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// Comma-separated `acr` claim values that indicate multi-factor authentication.
    #[arg(long, value_name = "VALUES", value_delimiter = ',')]
    oidc_second_factor_acr: Option<Vec<String>>,
    /// Comma-separated `amr` claim values that indicate multi-factor authentication.
    #[arg(long, value_name = "VALUES", value_delimiter = ',')]
    oidc_second_factor_amr: Option<Vec<String>>,
}

impl SettingsArgs {
    pub fn asked(self) -> wire::ChangeSettingsRequest {
        let seconds = |ttl: Option<Seconds>| ttl.map(|ttl| u64::from(ttl.0));
        let list = |values: Option<Vec<String>>| values.map(|values| wire::TextList { values });
        let mode = |pq| match pq {
            PostQuantumMode::Off => PqMode::Off,
            PostQuantumMode::Hybrid => PqMode::Hybrid,
            PostQuantumMode::Full => PqMode::Full,
        };
        wire::ChangeSettingsRequest {
            ca_ttl_seconds: seconds(self.ttl_ca),
            x509_svid_ttl_seconds: seconds(self.ttl_x509_svid),
            jwt_svid_ttl_seconds: seconds(self.ttl_jwt_svid),
            agent_svid_ttl_seconds: seconds(self.ttl_agent_svid),
            pq: self.pq.map(|pq| mode(pq).into()),
            require_post_quantum: self.require_post_quantum,
            force: self.force,
            jwt_issuer: self.jwt_issuer,
            development: self.development,
            jwt_key: self.jwt_key.map(|key| key.0.into()),
            jwt_key_life_seconds: seconds(self.jwt_key_life),
            keep_issuances_seconds: self.audit_keep_issuances.map(|kept| kept.0),
            keep_denials_seconds: self.audit_keep_denials.map(|kept| kept.0),
            keep_changes_seconds: self.audit_keep_changes.map(|kept| kept.0),
            keep_local_seconds: self.audit_keep_local.map(|kept| kept.0),
            drop_unarchived: self.audit_drop_unarchived,
            keep_archive_seconds: self.audit_keep_archive.map(|kept| kept.0),
            archive_writer: self.audit_archive_writer,
            oidc_issuer: self.provider.oidc_issuer,
            oidc_client_id: self.provider.oidc_client_id,
            oidc_groups_claim: self.provider.oidc_groups_claim,
            oidc_second_factor_acr: list(self.provider.oidc_second_factor_acr),
            oidc_second_factor_amr: list(self.provider.oidc_second_factor_amr),
        }
    }
}

/// Describes the settings for JSON and YAML. Durations are in seconds, and a retention of 0 means no limit.
pub fn describe(settings: &Settings) -> Record {
    let jwt_key = match settings.jwt_key() {
        JwtKey::ShortLived => None,
        JwtKey::Es256 => Some("es256"),
        JwtKey::Rs256 => Some("rs256"),
    };
    let oidc = settings.provider.as_ref().map(|provider| {
        record! {
            "issuer": provider.issuer;
            "client_id": provider.client_id;
            "groups_claim": provider.groups_claim;
            "second_factor_acr": provider.second_factor_acr;
            "second_factor_amr": provider.second_factor_amr;
        }
    });
    record! {
        "ca_ttl": settings.ca_ttl_seconds;
        "x509_svid_ttl": settings.x509_svid_ttl_seconds;
        "jwt_svid_ttl": settings.jwt_svid_ttl_seconds;
        "agent_svid_ttl": settings.agent_svid_ttl_seconds;
        "pq": pq_name(settings);
        "require_post_quantum": settings.require_post_quantum;
        "jwt_issuer": settings.jwt_issuer;
        "jwt_key": jwt_key => optional;
        "jwt_key_life": settings.jwt_key_life_seconds => omit_empty;
        "development": settings.development;
        "audit_keep_issuances": settings.keep_issuances_seconds;
        "audit_keep_denials": settings.keep_denials_seconds;
        "audit_keep_changes": settings.keep_changes_seconds;
        "audit_keep_local": settings.keep_local_seconds;
        "audit_drop_unarchived": settings.drop_unarchived;
        "audit_keep_archive": settings.keep_archive_seconds;
        "audit_archive_writer": settings.archive_writer => omit_empty;
        "revision": settings.revision;
        "oidc": oidc => optional;
    }
}

pub fn pq_name(settings: &Settings) -> &'static str {
    match settings.pq() {
        PqMode::Off => PostQuantumMode::Off.as_str(),
        PqMode::Hybrid => PostQuantumMode::Hybrid.as_str(),
        PqMode::Full => PostQuantumMode::Full.as_str(),
    }
}

/// Formats the settings in configuration file syntax, omitting any that are unset.
pub fn config_lines(settings: &Settings) -> Vec<String> {
    let set = to_key_values(settings)
        .into_iter()
        .filter(|(_, value)| !value.is_empty());
    set.map(|(key, value)| format!("{key} = {}", readable(key, value)))
        .collect()
}

/// Runs `mintmark cluster settings`.
pub async fn run(args: SettingsArgs, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel.clone());
    let asked = args.asked();
    let only_shows = asked == wire::ChangeSettingsRequest::default();
    let operation = if only_shows {
        "read the settings"
    } else {
        "update the settings"
    };
    let call = async |asked| client.change_settings(asked).await;
    let answer = send_with_approval_status(context, operation, asked.clone(), call).await;
    let (answer, was_approved) = answer.map_err(|failure| match failure.exit() {
        // Servers of release 0.4 reject the mode as unknown.
        Exit::Usage if asked.pq() == PqMode::Full => failure.with_next_step(
            "upgrade all servers to release 0.5 or later, which --pq full needs, and check any other values",
        ),
        Exit::Usage => failure.with_next_step(
            "rerun the command with compatible values; it can change several settings at once",
        ),
        _ => failure,
    })?;
    let (before, after) = (
        answer.before.unwrap_or_default(),
        answer.after.unwrap_or_default(),
    );
    post_quantum::check_requirement_stored(&asked, &after)?;
    let changed = diff_settings(&before, &after);
    let was_ignored = warn_if_ignored(&asked, &after);
    if changed.is_empty() && !was_ignored && !only_shows && !was_approved {
        print_note("nothing changed: the settings already have these values");
    }
    for warning in new_issuer_warnings(&before.jwt_issuer, &after.jwt_issuer) {
        print_note(&format!("warning: {warning}"));
    }
    if asked.pq.is_some() {
        post_quantum::explain_change(before.pq(), after.pq(), &channel).await;
    }
    if after.require_post_quantum && !before.require_post_quantum {
        post_quantum::explain_requirement();
    }
    let lines = to_key_values(&after).map(|(key, value)| {
        let was = changed.iter().find(|change| change.key == key);
        (key, readable(key, was.map_or(value, shown)))
    });
    let changes = changed.iter().map(|change| {
        record! { "key": change.key; "before": change.before; "after": change.after }
    });
    let record = describe(&after).and(record! { "changed": Vec::from_iter(changes) });
    context.output.print_record(&record.and_lines(lines))
}

/// Warns and returns true if the server ignored audit settings that its release lacks.
pub fn warn_if_ignored(asked: &wire::ChangeSettingsRequest, after: &Settings) -> bool {
    let flags = [
        (
            "--audit-keep-local",
            asked.keep_local_seconds() != 0 && after.keep_local_seconds == 0,
        ),
        (
            "--audit-drop-unarchived",
            asked.drop_unarchived() && !after.drop_unarchived,
        ),
        (
            "--audit-keep-archive",
            asked.keep_archive_seconds() != 0 && after.keep_archive_seconds == 0,
        ),
        (
            "--audit-archive-writer",
            !asked.archive_writer().is_empty() && after.archive_writer.is_empty(),
        ),
    ];
    let ignored: Vec<_> = flags
        .into_iter()
        .filter_map(|(flag, is_ignored)| is_ignored.then_some(flag))
        .collect();
    if !ignored.is_empty() {
        print_note(&format!(
            "warning: this server runs an older release, and ignored {}; upgrade the servers first",
            ignored.join(" and ")
        ));
    }
    !ignored.is_empty()
}

/// Returns warnings if the issuer has changed, because external services require an exact match.
pub fn new_issuer_warnings(before: &str, after: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    if before != after && !before.is_empty() {
        warnings.push(format!(
            "services that trust {before} will reject new tokens. Update the issuer in those services, or revert \
             it: mintmark cluster settings --jwt-issuer {before}"
        ));
    }
    if let Err(problem) = check_issuer(after)
        && before != after
        && !after.is_empty()
    {
        warnings.push(format!(
            "the issuer {problem}, so some external services will not trust it"
        ));
    }
    warnings
}

fn readable(key: &str, value: String) -> String {
    if key.starts_with("ttl.") {
        with_days(&value)
    } else {
        value
    }
}

fn shown(change: &SettingChange) -> String {
    let word = |value: &str| match value {
        "" => "none".to_owned(),
        value => value.to_owned(),
    };
    format!("{} (was {})", word(&change.after), word(&change.before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_the_issuer_warns_about_rejected_tokens() {
        let (old, new) = ("https://id.example.org", "https://id2.example.org");
        let warnings = new_issuer_warnings(old, new);
        assert_eq!(warnings.len(), 1);
        assert!(warnings.concat().contains(&format!("--jwt-issuer {old}")));
        assert_eq!(new_issuer_warnings(old, old), [""; 0]);
        assert_eq!(new_issuer_warnings("", new), [""; 0]);
        assert_eq!(new_issuer_warnings(old, "https://id:8444").len(), 2);
    }
}
