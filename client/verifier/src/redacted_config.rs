//! Redacts a server's configuration for sharing.
//!
//! Only keys that are known not to contain secrets are shown, so new keys are redacted by default.

use toml::Value;

/// Keys whose values are shown in full, including nested keys.
const UNREDACTED_KEYS: [&str; 21] = [
    "audit.file",
    "backup.dir",
    "backup.every",
    "backup.keep",
    "backup.recipients",
    "data_dir",
    "detections_dir",
    "join.address",
    "join.pin",
    "join.token_file",
    "keys_dir",
    "listen",
    "log",
    "name",
    "raft",
    "settings",
    "sign_in",
    "trust_domain",
    "ttl",
    "upstream.disk",
    "upstream.none",
];
const REDACTED_PLACEHOLDER: &str = "[hidden]";

/// Returns the redacted configuration as TOML.
pub fn redact_config(mut content: Value) -> Result<String, toml::ser::Error> {
    hide(&mut content, "");
    toml::to_string(&content)
}

fn hide(value: &mut Value, key: &str) {
    if UNREDACTED_KEYS.contains(&key) {
        return;
    }
    match value {
        Value::Table(table) => {
            for (name, value) in table.iter_mut() {
                let key = match key {
                    "" => name.clone(),
                    above => format!("{above}.{name}"),
                };
                hide(value, &key);
            }
        }
        value => *value = Value::String(REDACTED_PLACEHOLDER.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_what_nobody_judged_are_hidden() {
        let text = "
            trust_domain = \"example.org\"
            listen.api = \"ca1:8081\"
            join = { address = \"ca2:8081\", token = \"secret-1\" }
            [[audit.webhook]]
            url = \"https://secret-2@example.org\"
            [audit.archive]
            url = \"s3://secret-4/log\"
            endpoint = \"https://key:secret-5@example.org\"
            [kek]
            passphrase_env = \"secret-3\"
        ";
        let shown = redact_config(toml::from_str(text).unwrap()).unwrap();
        assert!(!shown.contains("secret-"), "{shown}");
        for kept in ["example.org", "ca1:8081", "ca2:8081", "webhook"] {
            assert!(shown.contains(kept), "{shown}");
        }
    }
}
