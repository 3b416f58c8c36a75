//! Suggests the correct command or flag when the user makes a typo, omits something, or uses another tool's syntax.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use mintmark_runtime::config::closest_word;

use super::verbs;

/// Command names from other tools, and their equivalents here.
const COMMAND_SYNONYMS: [(&str, &str); 22] = [
    ("status", "mintmark cluster status"),
    ("healthcheck", "mintmark doctor"),
    ("dashboard", "mintmark ui"),
    ("web", "mintmark ui"),
    ("open", "mintmark ui"),
    ("start", "mintmark dev"),
    ("run", "mintmark dev"),
    ("up", "mintmark dev"),
    ("fetch", "mintmark x509 fetch"),
    ("list", "mintmark entry list"),
    ("create", "mintmark entry create"),
    ("register", "mintmark entry create"),
    ("cluster show", "mintmark cluster status"),
    ("cluster list", "mintmark cluster status"),
    ("cluster update", "mintmark cluster settings"),
    ("server list", "mintmark cluster status"),
    ("server create", "mintmark token server"),
    ("server delete", "mintmark cluster remove"),
    ("inspect", "mintmark x509 inspect"),
    ("x509 show", "mintmark x509 inspect"),
    ("x509 view", "mintmark x509 inspect"),
    ("x509 print", "mintmark x509 inspect"),
];

const HOW_TO_STOP: &str =
    "press Ctrl-C to stop `mintmark dev`, or use `systemctl stop` for an installed daemon";

/// Commands that have no equivalent, and the suggested alternatives.
const MISSING_COMMAND_HINTS: [(&str, &str); 3] = [
    ("stop", HOW_TO_STOP),
    ("down", HOW_TO_STOP),
    (
        "agent unban",
        "`mintmark agent delete` lifts the ban; the node can then attest again, or join with a new token",
    ),
];

/// Replaces clap's similarity-based suggestions with what the user probably meant.
pub fn add_suggestions(error: &mut clap::Error, command_line: &[OsString]) {
    let words: Vec<&str> = command_line
        .iter()
        .skip(1)
        .filter_map(|one| one.to_str())
        .collect();
    let invalid = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let is_open = error.get(ContextKind::SuggestedSubcommand).is_none();
            invalid(ContextKind::InvalidSubcommand).and_then(|word| {
                let near = || near_command(&words, word).filter(|_| is_open);
                command(&words, word).or_else(near)
            })
        }
        ErrorKind::UnknownArgument => {
            invalid(ContextKind::InvalidArg).and_then(|word| argument(&words, word))
        }
        _ => None,
    };
    let Some(hint) = hint else {
        if let Some(near) = invalid(ContextKind::SuggestedArg) {
            let typed = invalid(ContextKind::InvalidArg);
            let is_slip = typed.is_none_or(|typed| may_be_slip(typed, near));
            // Clap's tip about passing a misspelled flag as a value is unhelpful.
            error.remove(ContextKind::Suggested);
            if !is_slip {
                error.remove(ContextKind::SuggestedArg);
            }
        }
        return;
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    let hint = ContextValue::StyledStrs(vec![hint.into()]);
    error.insert(ContextKind::Suggested, hint);
}

/// Returns true if `typed` is a plausible typo of `flag`. Clap also suggests flags that merely share a few letters.
fn may_be_slip(typed: &str, flag: &str) -> bool {
    let start = |flag: &str| -> String {
        let name = flag.trim_start_matches('-');
        name.chars().take(3).collect()
    };
    closest_word(typed, &[flag]).is_some() || start(typed) == start(flag)
}

fn command(words: &[&str], invalid: &str) -> Option<String> {
    let at = words.iter().position(|word| *word == invalid)?;
    let typed = words.get(..=at)?.join(" ");
    if let Some((_, here)) = COMMAND_SYNONYMS.iter().find(|(other, _)| *other == typed) {
        return Some(format!("use `{here}`"));
    }
    if let Some((_, advice)) = MISSING_COMMAND_HINTS
        .iter()
        .find(|(other, _)| *other == typed)
    {
        return Some((*advice).to_owned());
    }
    let [resource, _] = words.get(..=at)? else {
        return None;
    };
    let verb = verbs::standard_verb(invalid).unwrap_or(invalid);
    if let Some(reason) = verbs::reason_for_absence(&format!("{resource} {verb}")) {
        return Some(reason.to_owned());
    }
    let all = super::command();
    all.find_subcommand(resource)?.find_subcommand(verb)?;
    Some(format!("use `{} {resource} {verb}`", all.get_name()))
}

/// Finds the closest command name. Clap misses transposed letters in short words.
fn near_command(words: &[&str], invalid: &str) -> Option<String> {
    let at = words.iter().position(|word| *word == invalid)?;
    let all = super::command();
    let mut parents = words.get(..at)?.iter();
    let parent = parents.try_fold(&all, |command, word| command.find_subcommand(word))?;
    let names = parent.get_subcommands().map(clap::Command::get_name);
    let near = closest_word(invalid, &Vec::from_iter(names))?.to_owned();
    Some(format!("did you mean `{near}`?"))
}

fn argument(words: &[&str], invalid: &str) -> Option<String> {
    if words.first() == Some(&"dev") && !invalid.starts_with('-') {
        return Some(format!(
            "add `--` before the command: mintmark dev --exec -- {invalid}"
        ));
    }
    if words.first() == Some(&"explain") && invalid == "--user" {
        return Some("use --uid $(id -u NAME)".to_owned());
    }
    if invalid == "--since" && words.contains(&"audit") && words.contains(&"tail") {
        return Some("use `mintmark audit list --since 5m` to list recent events".to_owned());
    }
    if words.contains(&"--selector") && invalid.contains(':') {
        return Some(format!("repeat the flag: --selector {invalid}"));
    }
    if invalid == "--ttl" && words.first() == Some(&"entry") {
        return Some("use --x509-svid-ttl or --jwt-svid-ttl".to_owned());
    }
    // Clap reports SPIRE's `-spiffeID` as the short flag `-s`.
    let long = words.iter().find(|word| {
        word.len() > 2 && word.starts_with(invalid) && !word.starts_with("--") && invalid.len() == 2
    })?;
    Some(format!(
        "long flags start with two dashes: {}",
        with_dashes(long)
    ))
}

/// Converts `-spiffeID` to `--spiffe-id`.
fn with_dashes(word: &str) -> String {
    let mut flag = String::from("-");
    let mut was_small = false;
    for c in word.chars() {
        if c.is_ascii_uppercase() && was_small {
            flag.push('-');
        }
        was_small = c.is_ascii_lowercase();
        flag.push(c.to_ascii_lowercase());
    }
    flag
}

#[cfg(test)]
mod tests {
    use crate::args;

    #[test]
    fn what_other_tools_call_otherwise_is_named() {
        for (line, says) in [
            ("status", "`mintmark cluster status`"),
            ("list", "`mintmark entry list`"),
            ("entry add", "`mintmark entry create`"),
            ("x509 show svid.0.pem", "`mintmark x509 inspect`"),
            ("inspect svid.0.pem", "`mintmark x509 inspect`"),
            ("entry create --ttl 5m", "--x509-svid-ttl"),
            ("entry create -spiffeID spiffe://a/b", "--spiffe-id"),
            ("dev --exec ./run-tests.sh", "--exec -- ./run-tests.sh"),
            ("entry create --selectr unix:uid:1", "'--selector'"),
            ("dve", "`dev`"),
            ("grant rm x", "`mintmark grant delete`"),
            ("operator delete x", "`mintmark operator suspend`"),
            ("operator remove x", "`mintmark operator suspend`"),
            ("agent lsit", "'list'"),
            ("agent unban x", "`mintmark agent delete`"),
            ("dev --trustdomain a.test", "'--trust-domain'"),
            ("explain --user nobody", "--uid $(id -u NAME)"),
            ("audit tail --since 5m", "`mintmark audit list --since 5m`"),
            ("entry create --parent x", "'--parent-id'"),
            (
                "entry create --selector unix:uid:1 unix:gid:1",
                "--selector unix:gid:1",
            ),
        ] {
            let words = std::iter::once("mintmark").chain(line.split(' '));
            let words: Vec<_> = words.map(std::ffi::OsString::from).collect();
            let mut error = args::command().try_get_matches_from(&words).unwrap_err();
            super::add_suggestions(&mut error, &words);
            let text = error.to_string();
            assert!(text.contains(says), "{text}");
            assert_eq!(text.matches("tip:").count(), 1, "{text}");
        }
    }

    #[test]
    fn a_flag_that_has_only_some_letters_in_common_is_not_suggested() {
        let words = ["mintmark", "entry", "list", "--since", "5m"].map(std::ffi::OsString::from);
        let mut error = args::command().try_get_matches_from(&words).unwrap_err();
        super::add_suggestions(&mut error, &words);
        let text = error.to_string();
        assert!(text.contains("'--since'"), "{text}");
        assert!(!text.contains("tip:"), "{text}");
    }
}
