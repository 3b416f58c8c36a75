//! Checks that every command mentioned in error messages, comments, documents and `--help` examples exists. Commands
//! are parsed, never run.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser as _};

use super::Cli;
use crate::kubectl::PluginCli;

mod code_blocks;

/// Directories and files to scan for commands.
const SOURCES: [&str; 13] = [
    "benches",
    "ca-server",
    "cli",
    "client",
    "lib",
    "witness/src",
    "node-agent/src",
    "workload-api/src",
    "docs",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
];
const NAME: &str = "mintmark ";
/// Strings that mark the end of a command in prose, string literals or shell code.
const COMMAND_TERMINATORS: [&str; 13] = [
    " < ", "`", "\"", "\n", "\\n", "|", "&&", ";", ")", ">", "</", " #", "   ",
];

/// A command found in the text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CommandMention {
    place: String,
    words: Vec<String>,
    /// Whether this is a `kubectl mintmark` command.
    is_of_plugin: bool,
}

impl CommandMention {
    fn parse(&self) -> Result<(), clap::Error> {
        let line = std::iter::once("mintmark").chain(self.words.iter().map(String::as_str));
        // Building the command tree takes far longer than parsing a line.
        thread_local! {
            static COMMAND: RefCell<clap::Command> = RefCell::new(Cli::command());
        }
        if self.is_of_plugin {
            PluginCli::try_parse_from(line).map(drop)
        } else {
            COMMAND
                .with_borrow_mut(|command| command.try_get_matches_from_mut(line))
                .and_then(|matches| Cli::from_arg_matches(&matches).map(drop))
        }
    }

    /// Returns the parse error, if any. A command mentioned in prose may omit its required arguments.
    fn fault(&self, complete: bool) -> Option<String> {
        if let [help, topic, ..] = &self.words[..]
            && help == "help"
            && (topic.starts_with("MM-") || crate::manual::find_page(topic).is_some())
        {
            // `main` handles this before the command line is parsed.
            return None;
        }
        let error = self.parse().err()?;
        if error.kind() == ErrorKind::DisplayHelp {
            return None;
        }
        let is_a_name = matches!(
            error.kind(),
            ErrorKind::DisplayVersion
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                | ErrorKind::MissingSubcommand
                | ErrorKind::MissingRequiredArgument
        );
        (complete || !is_a_name).then(|| format!("{}: {:?}\n{error}", self.place, self.words))
    }
}

/// Extracts all commands from a text, joining lines that end in a backslash.
fn mentions(place: &str, text: &str) -> Vec<CommandMention> {
    let mut joined = String::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let mut line = line.to_owned();
        while let Some(before) = line.strip_suffix('\\') {
            let before = before.trim_end_matches('\\').trim_end().to_owned();
            line = before + " " + lines.next().unwrap_or_default().trim_start();
        }
        // `cargo run -p mintmark -- dev` runs `mintmark dev`.
        let line = line.replace("mintmark -- ", NAME);
        // Shell substitutions.
        let line = line.replace("$(id -u)", "1000");
        let line = line.replace("\"$TOKEN\"", "TOKEN");
        joined.push_str(&line.replace("\"$KEY\"", "KEY"));
        joined.push('\n');
    }
    let places = joined.match_indices(NAME);
    let commands = places.filter_map(|(at, _)| {
        let before = joined[..at].chars().next_back();
        if before.is_some_and(|c| c.is_alphanumeric() || "-_./".contains(c)) {
            return None;
        }
        // In these contexts, the name refers to a namespace, a Helm release or a key derivation label rather than the
        // binary.
        if ["-n ", "helm install ", "b\""]
            .iter()
            .any(|one| joined[..at].ends_with(one))
        {
            return None;
        }
        let rest = &joined[at + NAME.len()..];
        rest.starts_with(|c: char| c.is_ascii_lowercase())
            .then(|| (words(rest), joined[..at].ends_with("kubectl ")))
    });
    commands
        .map(|(words, is_of_plugin)| CommandMention {
            place: place.to_owned(),
            words,
            is_of_plugin,
        })
        .collect()
}

fn words(rest: &str) -> Vec<String> {
    let end = COMMAND_TERMINATORS
        .iter()
        .filter_map(|end| rest.find(end))
        .min();
    let command = &rest[..end.unwrap_or(rest.len())];
    // Treat a quoted string as a single word.
    let parts: Vec<&str> = command.split('\'').collect();
    let parts = parts.iter().enumerate().map(|(number, part)| {
        let is_quoted = parts.len() % 2 == 1 && number % 2 == 1;
        part.replace(if is_quoted { " " } else { "'" }, "_")
    });
    let command = parts.collect::<Vec<_>>().concat();
    let words = command.split_whitespace();
    words
        .map(|word| word.trim_matches(|c| "\\\"'".contains(c)))
        // An elision.
        .filter(|word| *word != "…")
        .map(|word| match word {
            "PID" | "UID" | "NODE_ID" | "$$" | "{uid}" | "{node_id}" | "{first_index}" => {
                "1".to_owned()
            }
            "{endpoint_url}" => "https://partner.example".to_owned(),
            "{start_time}" | "{retention}" => "24h".to_owned(),
            "NUMBER" | "{number}" => "1".to_owned(),
            "DUTY" | "{name}" => "gdpr".to_owned(),
            "PIN" | "{pin}" => "0".repeat(64),
            "SELECTOR" => "unix:uid:1".to_owned(),
            "DOMAIN" | "{domain}" => "partner.test".to_owned(),
            "{url}" => "https://partner.test".to_owned(),
            "SPIFFE_ID" => "spiffe://example.org/web".to_owned(),
            "{window}" => "7d".to_owned(),
            "CODE" | "{code}" => "MM-1001".to_owned(),
            "rotate{kind}{keep_old}" => "rotate".to_owned(),
            "PAGE" => "pages".to_owned(),
            "ROLE" => "admin".to_owned(),
            "OPERATOR_ID" => "0".repeat(32),
            word => word.replace("{}", "x").replace("{guide}", "azure"),
        })
        .collect()
}

fn texts(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            texts(&entry.unwrap().path(), found);
        }
    } else if path.extension().is_some_and(|e| e == "rs" || e == "md") {
        found.push(path.to_owned());
    }
}

/// The tests in this file mention commands that do not exist.
const THIS_FILE: &str = "mentions.rs";

#[test]
#[expect(clippy::disallowed_methods, reason = "tests")]
fn every_command_that_is_named_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = Vec::new();
    for source in SOURCES {
        texts(&root.join(source), &mut files);
    }
    let mut named = BTreeSet::new();
    let mut faults = Vec::new();
    for file in files.iter().filter(|file| !file.ends_with(THIS_FILE)) {
        let text = std::fs::read_to_string(file).unwrap();
        for mention in mentions(&file.display().to_string(), &text) {
            faults.extend(mention.fault(false));
            named.insert(mention.words);
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(named.len() > 80, "{} commands were found", named.len());
    for known in ["token create", "authority list", "dev --servers 3"] {
        let words: Vec<String> = known.split(' ').map(str::to_owned).collect();
        assert!(named.contains(&words), "{known} was not found");
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "tests")]
fn messages_do_not_refer_to_files_of_the_repository() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = Vec::new();
    for source in SOURCES.iter().filter(|source| **source != "benches") {
        texts(&root.join(source), &mut files);
    }
    files.retain(|file| {
        let mut folders = file.strip_prefix(&root).unwrap().iter();
        let is_test = file.ends_with(THIS_FILE) || folders.any(|name| name == "tests");
        !is_test && (file.extension().unwrap() == "rs" || file.ends_with("errors.md"))
    });
    let path = regex::Regex::new(r"(^|[^/])docs/\S+\.md").unwrap();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let lines = text.lines().filter(|line| line.contains("docs/"));
        for line in lines.filter(|line| !line.trim_start().starts_with("//")) {
            assert!(!path.is_match(line), "use `mintmark help PAGE`: {line}");
        }
    }
}

/// Files that intentionally use command spellings from earlier releases.
const RELEASED_SPELLINGS_ALLOWED: [&str; 7] = [
    // The list of aliases, and documents about earlier releases.
    "docs/guides/cli.md",
    "docs/upgrading.md",
    "docs/record",
    // Scripts extract the printed command, and a colleague may run it with an older client.
    "cli/common/src/invitation.rs",
    "cli/src/command/federation/invitation.rs",
    // These strings become part of the replicated state.
    "ca-server/backup/src/restore/denials/rules.rs",
    "ca-server/state/src/authorities/foreign_authorities.rs",
];

/// Returns the first word that is accepted by the parser but hidden from the help.
fn hidden_spelling<'a>(root: &clap::Command, words: &'a [String]) -> Option<&'a String> {
    let mut command = root;
    words.iter().find(|word| {
        if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            return inner.get_name() != word.as_str();
        }
        let mut aliases = command
            .get_arguments()
            .filter_map(clap::Arg::get_all_aliases);
        word.strip_prefix("--")
            .is_some_and(|flag| aliases.any(|aliases| aliases.contains(&flag)))
    })
}

#[test]
#[expect(clippy::disallowed_methods, reason = "tests")]
fn messages_and_documents_use_the_spellings_of_the_help() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = Vec::new();
    for source in SOURCES {
        texts(&root.join(source), &mut files);
    }
    let allowed = RELEASED_SPELLINGS_ALLOWED.map(|path| root.join(path));
    files.retain(|file| !allowed.iter().any(|path| file.starts_with(path)));
    let (command, mut faults) = (Cli::command(), Vec::new());
    for file in files.iter().filter(|file| !file.ends_with(THIS_FILE)) {
        let text = std::fs::read_to_string(file).unwrap();
        for mention in mentions(&file.display().to_string(), &text) {
            let word = hidden_spelling(&command, &mention.words);
            faults.extend(word.map(|word| format!("{word} in {mention:?}")));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    for (line, hidden) in [
        ("token generate", "generate"),
        ("dev --x509-ttl 1m", "--x509-ttl"),
    ] {
        assert_eq!(hidden_spelling(&command, &words(line)).unwrap(), hidden);
    }
}

fn examples(command: &clap::Command, path: &str, faults: &mut Vec<String>, count: &mut usize) {
    let help = command.get_after_help().map(ToString::to_string);
    for mention in mentions(path, &help.unwrap_or_default()) {
        *count += 1;
        faults.extend(mention.fault(true));
    }
    for inner in command.get_subcommands() {
        examples(
            inner,
            &format!("{path} {}", inner.get_name()),
            faults,
            count,
        );
    }
}

#[test]
fn every_example_of_the_help_can_be_given_as_it_stands() {
    let (mut faults, mut count) = (Vec::new(), 0);
    examples(&Cli::command(), "mintmark", &mut faults, &mut count);
    let plugin = PluginCli::command();
    examples(&plugin, "kubectl mintmark", &mut faults, &mut count);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(count > 40, "{count} examples were found");
}

#[test]
fn every_command_that_an_error_advises_can_be_given_as_it_stands() {
    let rows = mintmark_proto::code::definitions();
    let advised = rows.flat_map(|row| mentions(&row.code.to_string(), row.advice));
    let faults: Vec<String> = advised.filter_map(|one| one.fault(true)).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn a_command_is_found_wherever_it_stands() {
    let all = |text| -> Vec<String> {
        let found = mentions("", text);
        found.iter().map(|one| one.words.join(" ")).collect()
    };
    assert_eq!(all("see `mintmark ca list`."), ["ca list"]);
    assert_eq!(all("run: mintmark explain --pid $$\n"), ["explain --pid 1"]);
    assert_eq!(
        all("T=$(mintmark token generate -o json | jq -r .token)"),
        ["token generate -o json"]
    );
    assert_eq!(
        all("mintmark entry create \\\\\n      --hint x    # why"),
        ["entry create --hint x"]
    );
    assert_eq!(all("`mintmark \\\n     key list`"), ["key list"]);
    assert_eq!(all("-p mintmark -- dev --servers 3"), ["dev --servers 3"]);
    assert!(all("Mintmark gives; cd mintmark && ls; not-mintmark x").is_empty());
}

#[test]
fn invalid_commands_are_distinguished_from_partial_mentions() {
    let fault = |command: &str, complete| {
        let [mention] = &mentions("", command)[..] else {
            panic!("{command}");
        };
        mention.fault(complete).is_some()
    };
    for wrong in [
        "mintmark ca list",
        "mintmark audit forge",
        "mintmark dev --nodes 3",
        "mintmark explain --pid never",
    ] {
        assert!(fault(wrong, false), "{wrong}");
    }
    assert!(!fault("mintmark x509 verify", false), "a name");
    assert!(fault("mintmark x509 verify", true), "no example");
    assert!(!fault("mintmark x509 inspect svid.0.pem", true));
}
