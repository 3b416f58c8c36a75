//! The built-in detection rules. The same files can be used with other systems that consume the log.

use std::path::Path;

use mintmark_runtime::disk::Disk;

use super::rule::{DetectionRule, RuleError, parse_rules};

macro_rules! rule_files {
    ($($name:literal,)*) => {
        /// The name and contents of each rule file.
        pub(super) const RULE_FILES: &[(&str, &str)] = &[$((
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
/// Fails if a built-in file is invalid. A test ensures that this does not happen.
pub fn builtin_rules() -> Result<Vec<DetectionRule>, RuleError> {
    let mut rules = Vec::new();
    for (name, content) in RULE_FILES {
        rules.extend(parse_rules(name, content.as_bytes())?);
    }
    Ok(rules)
}

/// Returns the built-in and custom rules, and any load errors. A custom rule replaces a built-in one of the same name.
pub fn read_rules(disk: &dyn Disk, folder: Option<&Path>) -> (Vec<DetectionRule>, Vec<String>) {
    let mut problems = Vec::new();
    let mut rules = builtin_rules().unwrap_or_else(|error| {
        problems.push(error.to_string());
        Vec::new()
    });
    let Some(folder) = folder else {
        return (rules, problems);
    };
    let mut names = disk.list(folder).unwrap_or_else(|error| {
        problems.push(format!("{}: {error}", folder.display()));
        Vec::new()
    });
    names.sort();
    for name in names.iter().filter(|name| is_rule_file(name)) {
        let read = disk.read(&folder.join(name)).map_err(|e| e.to_string());
        let parsed =
            read.and_then(|content| parse_rules(name, &content).map_err(|e| e.to_string()));
        match parsed {
            Ok(new) => {
                rules.retain(|old| new.iter().all(|one| one.name != old.name));
                rules.extend(new);
            }
            Err(problem) => problems.push(problem),
        }
    }
    (rules, problems)
}

fn is_rule_file(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|one| one.eq_ignore_ascii_case("yaml") || one.eq_ignore_ascii_case("yml"))
}
