//! The built-in detection rules. The same files can be used with other systems that consume the log.

use super::rule::{DetectionRule, RuleError, parse_rules};

macro_rules! rule_files {
    ($($name:literal,)*) => {
        /// The name and contents of each rule file.
        pub const RULE_FILES: &[(&str, &str)] = &[$((
            concat!($name, ".yaml"),
            include_str!(concat!("../../../../deploy/detections/", $name, ".yaml")),
        )),*];
    };
}

rule_files! {
    "admin-granted",
    "agent-denied-often",
    "cluster-copied",
    "guessed-join-tokens",
    "identity-on-many-machines",
    "issuance-burst",
    "log-settings-changed",
    "many-withdrawn",
    "past-lost",
    "private-socket-read",
    "refused-sign-ins",
    "suspended-operator-returns",
    "svid-minted",
}

/// Parses all built-in rules.
///
/// # Errors
/// If a file is invalid, which a test rules out.
pub fn builtin_rules() -> Result<Vec<DetectionRule>, RuleError> {
    let mut rules = Vec::new();
    for (name, content) in RULE_FILES {
        rules.extend(parse_rules(name, content.as_bytes())?);
    }
    Ok(rules)
}
