//! Access keys in the shared `credentials` and `config` files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Credentials;
use crate::{CloudClient, CloudError, Environment};

/// Settings that make the AWS CLI use an identity other than the profile's keys. Ignoring them would silently select a
/// different identity from the CLI's.
const UNSUPPORTED: [&str; 4] = [
    "role_arn",
    "credential_process",
    "sso_session",
    "sso_start_url",
];

/// Returns the keys of the selected profile, or `None` if no profile was selected and the default profile has no keys.
pub(super) fn credentials(
    client: &CloudClient,
    environment: &Environment,
) -> Result<Option<Credentials>, CloudError> {
    let selected = environment.get("AWS_PROFILE");
    let name = selected.unwrap_or("default");
    let config_section = match name {
        "default" => name.to_owned(),
        _ => format!("profile {name}"),
    };
    let mut settings = BTreeMap::new();
    for (variable, file, heading) in [
        ("AWS_CONFIG_FILE", "config", config_section.as_str()),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentials", name),
    ] {
        let in_home = || Some(Path::new(environment.get("HOME")?).join(".aws").join(file));
        let path = environment
            .get(variable)
            .map(PathBuf::from)
            .or_else(in_home);
        // Some tools create these files with no content, and a service's sandbox may hide the home directory.
        let has_content = |path: &PathBuf| client.host().disk.length(path).is_ok_and(|n| n > 1);
        if let Some(path) = path.filter(has_content) {
            settings.extend(section(&client.read_credential_file(&path)?, heading));
        }
    }
    if let Some(key) = UNSUPPORTED.iter().find(|key| settings.contains_key(**key)) {
        return Err(CloudError::Credentials(format!(
            "the AWS profile {name:?} uses {key}, which is unsupported: select a profile with access keys, or use the platform's role"
        )));
    }
    let mut take = |key| settings.remove(key);
    match (take("aws_access_key_id"), take("aws_secret_access_key")) {
        (Some(id), Some(secret)) => {
            let token = take("aws_session_token");
            Ok(Some(Credentials::new(id, secret, token, None, "profile")))
        }
        (None, None) if selected.is_none() => Ok(None),
        _ => Err(CloudError::Credentials(format!(
            "the AWS profile {name:?} needs both aws_access_key_id and aws_secret_access_key"
        ))),
    }
}

/// Returns the non-empty settings in a section of an INI file.
pub(super) fn section(text: &str, heading: &str) -> BTreeMap<String, String> {
    let mut is_inside = false;
    let mut settings = BTreeMap::new();
    for line in text.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default().trim();
        if let Some(name) = line.strip_prefix('[') {
            let words = name.trim_end_matches(']').split_whitespace();
            is_inside = words.eq(heading.split_whitespace());
        } else if let Some((key, value)) = line.split_once('=')
            && is_inside
            && !value.is_empty()
        {
            settings.insert(key.trim().to_ascii_lowercase(), value.trim().to_owned());
        }
    }
    settings
}
