//! The `settings` section. Its keys correspond to the flags of `mintmark cluster settings`, and its values are parsed
//! in the same way.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _};
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::validity::{RequestedTtls, TtlPolicy};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{ChangeSettingsRequest, GetStatusRequest, TextList};
use mintmark_proto::mintmark::state::v1::{JwtKey, Settings};
use mintmark_records::settings::to_key_values;
use mintmark_runtime::http::address::WebAddress;
use tonic::transport::Channel;

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Kind, Names, Plan, Target, Values};
use crate::command::cluster::settings::{SettingsArgs, new_issuer_warnings};
use crate::command::entry::syntax_errors::describe_unknown_field;

/// The default lifetime that servers use for long-lived JWT keys.
const DEFAULT_JWT_KEY_LIFE: Duration = Duration::from_hours(90 * 24);

pub async fn fetch(channel: Channel) -> Result<Settings, Failure> {
    let mut client = ClusterClient::new(channel);
    let status = send_request("read the settings", client.get_status(GetStatusRequest {})).await?;
    Ok(status.settings.unwrap_or_default())
}

/// Converts a key returned by `to_key_values`, such as `ttl.ca`, to the corresponding key in the files.
pub fn file_key(key: &str) -> String {
    key.trim_start_matches("settings.").replace('.', "_")
}

pub async fn plan(
    declared: Declared<(String, String)>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let Some((first_file, _)) = declared.first() else {
        return Ok(());
    };
    let known = to_key_values(&Settings::default()).map(|(key, _)| file_key(key));
    let (mut names, mut flags) = (Names::default(), Vec::new());
    for (file, (key, value)) in &declared {
        if !known.contains(key) {
            return Err(invalid(file, describe_unknown_field(key, &known)));
        }
        names.insert(key, file)?;
        let flag = format!("--{}={value}", key.replace('_', "-"));
        let parsed = parse(std::slice::from_ref(&flag));
        parsed.map_err(|why| invalid(file, format!("`{key}` cannot be {value:?}: {why}")))?;
        flags.push(flag);
    }
    let request = parse(&flags).map_err(|why| invalid(first_file, why))?;
    let old = fetch(target.channel.clone()).await?;
    let new = updated(&old, &request);
    check(&new, &request).map_err(|why| invalid(first_file, why))?;
    for warning in new_issuer_warnings(&old.jwt_issuer, &new.jwt_issuer) {
        print_note(&format!("warning: {warning}"));
    }
    let action = Action::Settings(Box::new(request));
    plan.put(
        Kind::Settings,
        "",
        (Some(values(&old)), values(&new)),
        action,
    );
    Ok(())
}

/// Fills in the lifetime that the server chooses for new JWT keys, so that the plan matches its approval request.
pub fn values(settings: &Settings) -> Values {
    let mut settings = settings.clone();
    if settings.jwt_key_life_seconds == 0 && settings.jwt_key() != JwtKey::ShortLived {
        settings.jwt_key_life_seconds = DEFAULT_JWT_KEY_LIFE.as_secs();
    }
    to_key_values(&settings).into()
}

fn parse(flags: &[String]) -> Result<ChangeSettingsRequest, String> {
    let command = SettingsArgs::augment_args(clap::Command::new("settings").no_binary_name(true));
    let matches = command.try_get_matches_from(flags);
    let args = matches.and_then(|matches| SettingsArgs::from_arg_matches(&matches));
    args.map(SettingsArgs::asked).map_err(|error| {
        let valid = error.get(clap::error::ContextKind::ValidValue);
        let cause = std::error::Error::source(&error).map(ToString::to_string);
        let valid = valid.map(|values| format!("use one of {values}"));
        cause.or(valid).unwrap_or_else(|| error.kind().to_string())
    })
}

/// Computes the settings that would result from applying a request.
fn updated(old: &Settings, request: &ChangeSettingsRequest) -> Settings {
    let (old, request) = (old.clone(), request.clone());
    let sorted = |list: TextList| {
        let values = list.values.into_iter().filter(|one| !one.is_empty());
        Vec::from_iter(BTreeSet::from_iter(values))
    };
    let mut oidc = old.provider.unwrap_or_default();
    oidc.issuer = request.oidc_issuer.unwrap_or(oidc.issuer);
    oidc.client_id = request.oidc_client_id.unwrap_or(oidc.client_id);
    oidc.groups_claim = request.oidc_groups_claim.unwrap_or(oidc.groups_claim);
    if oidc.groups_claim.is_empty() {
        "groups".clone_into(&mut oidc.groups_claim);
    }
    oidc.second_factor_acr = request
        .oidc_second_factor_acr
        .map_or(oidc.second_factor_acr, sorted);
    oidc.second_factor_amr = request
        .oidc_second_factor_amr
        .map_or(oidc.second_factor_amr, sorted);
    let jwt_key = request.jwt_key.unwrap_or(old.jwt_key);
    let kept_life = if jwt_key == i32::from(JwtKey::ShortLived) {
        0
    } else {
        old.jwt_key_life_seconds
    };
    Settings {
        ca_ttl_seconds: request.ca_ttl_seconds.unwrap_or(old.ca_ttl_seconds),
        x509_svid_ttl_seconds: request
            .x509_svid_ttl_seconds
            .unwrap_or(old.x509_svid_ttl_seconds),
        jwt_svid_ttl_seconds: request
            .jwt_svid_ttl_seconds
            .unwrap_or(old.jwt_svid_ttl_seconds),
        agent_svid_ttl_seconds: request
            .agent_svid_ttl_seconds
            .unwrap_or(old.agent_svid_ttl_seconds),
        pq: request.pq.unwrap_or(old.pq),
        require_post_quantum: request
            .require_post_quantum
            .unwrap_or(old.require_post_quantum),
        jwt_issuer: request.jwt_issuer.unwrap_or(old.jwt_issuer),
        development: request.development.unwrap_or(old.development),
        revision: old.revision,
        keep_issuances_seconds: request
            .keep_issuances_seconds
            .unwrap_or(old.keep_issuances_seconds),
        keep_denials_seconds: request
            .keep_denials_seconds
            .unwrap_or(old.keep_denials_seconds),
        keep_changes_seconds: request
            .keep_changes_seconds
            .unwrap_or(old.keep_changes_seconds),
        keep_local_seconds: request.keep_local_seconds.unwrap_or(old.keep_local_seconds),
        drop_unarchived: request.drop_unarchived.unwrap_or(old.drop_unarchived),
        keep_archive_seconds: request
            .keep_archive_seconds
            .unwrap_or(old.keep_archive_seconds),
        archive_writer: request
            .archive_writer
            .as_ref()
            .unwrap_or(&old.archive_writer)
            .clone(),
        provider: (!oidc.issuer.is_empty()).then_some(oidc),
        jwt_key,
        jwt_key_life_seconds: request.jwt_key_life_seconds.unwrap_or(kept_life),
    }
}

fn check(new: &Settings, request: &ChangeSettingsRequest) -> Result<(), String> {
    let ttl = |seconds| Some(Duration::from_secs(seconds));
    let resolved = TtlPolicy::resolve(RequestedTtls {
        ca: ttl(new.ca_ttl_seconds),
        x509_svid: ttl(new.x509_svid_ttl_seconds),
        jwt_svid: ttl(new.jwt_svid_ttl_seconds),
        agent_svid: ttl(new.agent_svid_ttl_seconds),
        upstream_remaining_ttl: None,
    });
    resolved.map_err(|error| error.message_with_config_keys())?;
    match &new.provider {
        Some(oidc) => {
            let address = oidc.issuer.parse::<WebAddress>();
            address
                .map(drop)
                .map_err(|problem| format!("`oidc_issuer` {problem}"))
        }
        None if request
            .oidc_client_id
            .as_ref()
            .is_some_and(|id| !id.is_empty()) =>
        {
            Err("`oidc_client_id` has no effect without `oidc_issuer`".to_owned())
        }
        None => Ok(()),
    }
}
