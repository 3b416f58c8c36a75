//! Detects misspelled selectors and suggests corrections. `advice` decides what to do with the entry.
//!
//! A selector is not treated as a typo if a SPIRE agent could produce it under any configuration.

use std::path::{Component, Path};

use mintmark_governance::token_issuer::TOKEN_SELECTOR_KINDS;
use mintmark_identity::workload_selectors::SELECTOR_KINDS;
use mintmark_identity::workload_selectors::UNIX_SELECTOR_NAMES as UNIX;
use mintmark_runtime::config::closest_word;

mod nodes;

/// Workload selector types that only SPIRE agents produce. Node selectors have other types.
const SPIRE_ONLY_TYPES: [&str; 2] = ["windows", "slurm"];
/// Common synonyms for selector names, as tuples of selector type, synonym and correct name.
const SELECTOR_SYNONYMS: [(&str, &str, &str); 11] = [
    ("k8s", "namespace", "ns"),
    ("k8s", "serviceaccount", "sa"),
    ("k8s", "service-account", "sa"),
    ("k8s", "label", "pod-label"),
    ("k8s", "pod", "pod-name"),
    ("k8s", "container", "container-name"),
    ("k8s", "image", "container-image"),
    ("k8s", "node", "node-name"),
    ("docker", "image", "image_id"),
    ("systemd", "unit", "id"),
    ("systemd", "service", "id"),
];
/// The types of systemd units that can contain processes.
const UNIT_TYPES: [&str; 6] = [".service", ".scope", ".socket", ".mount", ".swap", ".slice"];
/// Selectors whose value is itself a colon-separated key and value.
const KEY_VALUE_SELECTORS: [&str; 4] = ["pod-label", "pod-owner", "pod-owner-uid", "label"];

/// Explains why no process can have this selector, and suggests a correction.
pub fn describe_problem(text: &str) -> Option<String> {
    let (kind, value) = text.split_once(':').unwrap_or((text, ""));
    if TOKEN_SELECTOR_KINDS.contains(&kind) {
        return None;
    }
    let mut kinds = SELECTOR_KINDS.iter();
    if kinds.any(|(kind, _)| text.contains(&format!(",{kind}:"))) {
        return Some("it contains multiple selectors: repeat `--selector` for each".to_owned());
    }
    if let Some(rest) = text.strip_prefix("unix:") {
        return problem_of_unix(rest);
    }
    if let Some(problem) = nodes::describe_problem(text).or_else(|| problem_of_value(text)) {
        return Some(problem);
    }
    if names(kind).is_some_and(|names| names.contains(&value)) {
        return Some(format!("add a value after another colon: {text}:…"));
    }
    let meant = suggest_selector(text).or_else(|| without_kind(text));
    meant.map(|meant| format!("did you mean {meant}?"))
}

/// Adds a missing type, turning `uid:1000` into `unix:uid:1000`.
fn without_kind(text: &str) -> Option<String> {
    let (name, value) = text.split_once(':')?;
    SELECTOR_KINDS.iter().find_map(|(kind, names)| {
        let name = names.iter().find(|own| own.eq_ignore_ascii_case(name))?;
        Some(format!("{kind}:{name}:{value}"))
    })
}

/// Checks the part of a selector after `unix:`.
fn problem_of_unix(rest: &str) -> Option<String> {
    let (name, value) = rest.split_once(':').unwrap_or((rest, ""));
    if !UNIX.contains(&name) {
        return Some(match closest_word(name, &UNIX) {
            Some(near) => format!("did you mean unix:{near}:{value}?"),
            None => format!("valid unix selectors are {}", UNIX.join(", ")),
        });
    }
    if value.trim() != value || value.is_empty() {
        return Some("it is empty, or starts or ends with a space".to_owned());
    }
    match name {
        "uid" | "gid" | "supplementary_gid" if !value.bytes().all(|b| b.is_ascii_digit()) => {
            Some(format!("a {name} is a number"))
        }
        "path" => problem_of_path(value),
        "sha256" if !is_sha256(value) => Some(match value.to_ascii_lowercase() {
            lower if is_sha256(&lower) => format!("did you mean unix:sha256:{lower}?"),
            _ => "use the 64 hexadecimal digits that `sha256sum` prints for the file".to_owned(),
        }),
        _ => None,
    }
}

/// Checks the values of `systemd` and `tpm` selectors that have a fixed form.
fn problem_of_value(text: &str) -> Option<String> {
    let (kind, rest) = text.split_once(':')?;
    let (name, value) = rest.split_once(':')?;
    let has_unit_type = || UNIT_TYPES.iter().any(|suffix| value.ends_with(suffix));
    match (kind, name) {
        ("systemd", "id") if !has_unit_type() => Some(format!("did you mean {text}.service?")),
        ("systemd", "id") if value.contains('*') || value.contains("@.") => Some(
            "specify a single unit; systemd:fragment_path matches every instance of a template"
                .into(),
        ),
        ("systemd", "fragment_path") if !value.is_empty() && !value.starts_with('/') => {
            Some("use the path that `systemctl show -P FragmentPath UNIT` prints".to_owned())
        }
        ("tpm", "pub_hash") if !is_sha256(value) => {
            Some("use the 64 lowercase hexadecimal digits that `mintmark tpm ek` prints".to_owned())
        }
        _ => None,
    }
}

fn is_sha256(text: &str) -> bool {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.len() == 64 && text.bytes().all(is_digit)
}

/// Checks that a path is absolute and normalized, like the paths that agents obtain from the kernel.
fn problem_of_path(text: &str) -> Option<String> {
    let path = Path::new(text);
    if text.starts_with(['~', '$']) || path.components().any(|one| one == Component::ParentDir) {
        return Some("use the absolute path, as printed by `realpath`".to_owned());
    }
    let whole = std::path::absolute(path).ok()?;
    (whole.as_os_str() != text).then(|| format!("did you mean unix:path:{}?", whole.display()))
}

/// Returns the prefix of a selector that only SPIRE agents produce, such as `windows` or `k8s:ns-label`.
pub fn spire_only_selector_prefix(text: &str) -> Option<String> {
    let (kind, value) = text.split_once(':')?;
    if SPIRE_ONLY_TYPES.contains(&kind) {
        return Some(kind.to_owned());
    }
    let names = names(kind).filter(|_| suggest_selector(text).is_none())?;
    let name = value.split(':').next()?;
    (!names.contains(&name)).then(|| format!("{kind}:{name}"))
}

/// Suggests a correction for a selector that resembles a workload selector.
fn suggest_selector(text: &str) -> Option<String> {
    let (kind, value) = text.split_once(':')?;
    let known: Vec<&str> = SELECTOR_KINDS
        .iter()
        .map(|(kind, _)| *kind)
        .chain(SPIRE_ONLY_TYPES)
        .collect();
    if SPIRE_ONLY_TYPES.contains(&kind) {
        return None;
    }
    let near = closest_word(kind, &known)?;
    let meant = names(near).and_then(|names| meant(near, names, value));
    let meant = match meant {
        Some(meant) => format!("{near}:{meant}"),
        None if kind != near => format!("{near}:{}", value.to_lowercase()),
        None => return None,
    };
    (meant != text).then_some(meant)
}

/// Returns the valid selector names for a selector type.
fn names(kind: &str) -> Option<&'static [&'static str]> {
    let found = SELECTOR_KINDS.iter().find(|(own, _)| *own == kind)?;
    Some(found.1)
}

/// Guesses the value that an agent would produce.
fn meant(kind: &str, names: &'static [&'static str], value: &str) -> Option<String> {
    let (name, rest) = value.split_once([':', '='])?;
    let other = SELECTOR_SYNONYMS
        .iter()
        .find(|(of, word, _)| *of == kind && name.eq_ignore_ascii_case(word));
    let name = other.map_or_else(|| closest_word(name, names), |(_, _, name)| Some(*name))?;
    let is_pair = KEY_VALUE_SELECTORS.contains(&name) && !rest.contains(':');
    let rest = if is_pair {
        rest.replacen('=', ":", 1)
    } else {
        rest.to_owned()
    };
    Some(format!("{name}:{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_is_told_with_what_was_meant() {
        for (text, expected) in [
            ("K8S:ns:web", "k8s:ns:web"),
            ("k8s:NS:web", "k8s:ns:web"),
            ("k8s:namespace:web", "k8s:ns:web"),
            ("k8s:ns=web", "k8s:ns:web"),
            ("k8s:service-account=web", "k8s:sa:web"),
            ("k8s:pod-label:app=web", "k8s:pod-label:app:web"),
            ("k8s:label:app:web", "k8s:pod-label:app:web"),
            ("k8s:container_image:a=b", "k8s:container-image:a=b"),
            ("doker:label:a:b", "docker:label:a:b"),
            ("docker:image-id:web:1", "docker:image_id:web:1"),
            ("systemd:id:web", "systemd:id:web.service"),
            ("systemd:unit:web.service", "systemd:id:web.service"),
            ("sytemd:id:web.service", "systemd:id:web.service"),
            ("UNIX:UID:0", "unix:uid:0"),
            ("uid:1000", "unix:uid:1000"),
            ("User:web", "unix:user:web"),
            ("ns:web", "k8s:ns:web"),
            ("unix:usr:root", "unix:user:root"),
            ("unix:path:./web", "unix:path:/"),
        ] {
            let told = describe_problem(text);
            let told = told.unwrap_or_else(|| panic!("{text} is a slip"));
            assert!(told.contains(&format!("did you mean {expected}")), "{told}");
        }
    }

    #[test]
    fn values_that_no_process_has_are_told() {
        for (text, says) in [
            ("unix:uid:0 ", "space"),
            ("unix:uid:root", "number"),
            ("unix:uid:", "empty"),
            ("unix:uid:0,unix:path:/usr/bin/a", "repeat"),
            ("unix:path:~/web", "absolute path"),
            ("unix:path:$HOME/web", "absolute path"),
            ("unix:path:/srv/../web", "absolute path"),
            ("unix:sha256:abc", "64"),
            ("systemd:id:web@.service", "template"),
            ("systemd:fragment_path:web.service", "FragmentPath"),
            ("tpm:pub_hash:ABC", "64"),
            ("k8s:ns", "k8s:ns:…"),
        ] {
            let told = describe_problem(text).unwrap_or_else(|| panic!("{text} passes"));
            assert!(told.contains(says), "{text}: {told}");
        }
        let hash = "ab".repeat(32);
        for good in [
            "unix:path:/usr/bin/a b",
            "unix:user:a b",
            "unix:gid:5",
            &format!("unix:sha256:{hash}"),
        ] {
            assert_eq!(describe_problem(good), None, "{good}");
        }
    }

    #[test]
    fn what_some_agent_gives_is_no_slip() {
        for text in [
            "k8s:ns:web",
            "k8s:pod-label:app:a=b",
            "k8s:pod-label:app:",
            "docker:env:MODE=fast",
            "docker:label:a:b",
            "x509pop:subject:cn:a",
            "systemd:id:web@1.service",
            "systemd:fragment_path:/etc/systemd/system/web@.service",
            "tpm:name:db-1",
            "aws_iid:tag:role:web",
            "aws_iam:account_id:123456789012",
            "gcp_iit:project-id:web",
            "azure_imds:vm-name:web",
            "join_token:x",
            "k8s_sa:namespace:web",
            "github:repository_id:1",
        ] {
            assert_eq!(
                (describe_problem(text), spire_only_selector_prefix(text)),
                (None, None),
                "{text}"
            );
        }
        for (text, expected) in [
            ("k8s:ns-label:a:b", "k8s:ns-label"),
            ("k8s:image-signature:verified", "k8s:image-signature"),
            ("windows:user_name:web", "windows"),
        ] {
            assert_eq!(
                (describe_problem(text), spire_only_selector_prefix(text)),
                (None, Some(expected.to_owned()))
            );
        }
    }
}
