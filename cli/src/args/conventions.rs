//! Walks the command tree and checks the conventions in `docs/guides/cli.md`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command, CommandFactory as _, Parser as _};
use clap_complete::Shell;

use super::Cli;
use super::groups::GROUPS;
use super::verbs::{INAPPLICABLE, VERBS, reason_for_absence};
use crate::command::{completions, man};

/// Commands that use a standard verb but do not manage objects in the cluster.
const NOT_RESOURCES: [(&str, &str); 3] = [
    ("audit", "the log is append-only, and only servers write it"),
    ("backup", "a backup is a file"),
    ("bundle", "a bundle is derived from the authorities"),
];

/// Flags that take a different kind of value depending on the command.
const FLAGS_WITH_SEVERAL_VALUES: [(&str, &str); 4] = [
    ("agent", "an agent's ID, or its name before it has one"),
    ("owner", "the Unix owner of a file, or a secret's contact"),
    ("secret", "a secret, bound to a variable by `run`"),
    ("write", "a file, or a directory if there are several"),
];

/// Command lines from earlier releases, each paired with its current equivalent.
const RELEASED: &str = "\
agent evict a = agent delete a
authenticator add --name a = authenticator create --name a
authenticator withdraw a = authenticator delete a
context add a = context create a
context remove a = context delete a
delegation end spiffe://a/b = delegation delete spiffe://a/b
federation accept a --bundle b = federation create a --bundle b
federation remove a = federation delete a
incident open a = incident create a
issuer add a = issuer create a
issuer remove a = issuer delete a
key revoke a = key delete a
kubernetes connect a --identities /b = kubernetes create a --scope /b
policy set a = policy update a
policy remove = policy delete
secret put a = secret create a
secret get a = secret show a
secret set a --owner b = secret update a --owner b
secret withdraw a b = secret disallow a b
token generate = token create
token revoke a = token delete a
audit list --entry a = audit list --entry-id a
backup verify a --identity b = backup verify a --key-file b
cluster settings --ttl-ca 9h --ttl-x509-svid 1h = cluster settings --ca-ttl 9h --x509-svid-ttl 1h
cluster settings --ttl-jwt-svid 1m --ttl-agent-svid 2m = cluster settings --jwt-svid-ttl 1m --agent-svid-ttl 2m
cluster settings --jwt-key-life 9d = cluster settings --jwt-key-ttl 9d
cluster witnesses --limit 1m = cluster witnesses --timeout 1m
delegation create spiffe://a/b --audience c --until 1h --entry d = delegation create spiffe://a/b --audience c --expires-at 1h --entry-id d
dev --x509-ttl 1m = dev --x509-svid-ttl 1m
grant create --who a:b --role admin --until 1h = grant create --who a:b --role admin --expires-at 1h
init --wait 1m = init --timeout 1m
request elevate --role admin --until 1h = request elevate --role admin --expires-at 1h
run --bao-role a --bao-mount b -- c = run --vault-role a --vault-mount b -- c
witness run --dir a --log b = witness run --dir a --vkey b";

fn listed(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|one| !one.is_hide_set())
}

/// Returns every command shown in the help, along with its path.
fn tree(root: &Command) -> Vec<(String, &Command)> {
    let mut all = vec![(root.get_name().to_owned(), root)];
    for inner in listed(root) {
        let paths = tree(inner).into_iter();
        all.extend(paths.map(|(path, one)| (format!("{} {path}", root.get_name()), one)));
    }
    all
}

fn flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set());
    args.filter_map(|arg| Some((arg.get_long()?, arg)))
}

fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_command_is_listed_once_under_a_heading_on_one_short_line() {
    let mut root = super::command();
    let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.split(' ')));
    let help = root.render_long_help().to_string();
    let (commands, _) = help.split_once("\nGlobal options:\n").unwrap();
    let rows = Vec::from_iter(commands.lines().filter(|line| line.starts_with("  ")));
    let names = rows.iter().filter_map(|row| row.split_whitespace().next());
    assert_eq!(Vec::from_iter(names), grouped);
    assert!(rows.iter().all(|row| row.len() <= 80), "{commands}");

    let root = Cli::command();
    let mut all = Vec::from_iter(listed(&root).map(Command::get_name));
    all.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(all, grouped);
}

#[test]
fn the_first_line_of_the_help_that_matches_an_everyday_task_is_its_command() {
    let help = super::command().render_long_help().to_string();
    let help = help.to_lowercase();
    let rows = || help.lines().filter(|line| line.starts_with("  "));
    for (task, command) in [
        ("local cluster", "dev"),
        ("set up server", "init"),
        ("diagnose", "doctor"),
        ("register workload", "entry"),
        ("why identity", "explain"),
        ("fetch certificate", "x509"),
        ("nginx", "export"),
        ("add node", "token"),
        ("cluster health", "cluster"),
        ("rotate ca", "authority"),
        ("restore backup", "backup"),
        ("grant role", "grant"),
        ("search audit log", "audit"),
    ] {
        let row = rows().find(|row| task.split(' ').all(|word| row.contains(word)));
        let found = row.and_then(|row| row.split_whitespace().next());
        assert_eq!(found, Some(command), "{task}");
    }
}

#[test]
fn every_resource_has_each_verb_or_a_reason_for_its_absence() {
    let root = Cli::command();
    let (mut faults, mut explained) = (Vec::new(), 0);
    for resource in listed(&root) {
        let name = resource.get_name();
        let has = |verb: &str| listed(resource).any(|one| one.get_name() == verb);
        let uses_a_verb = VERBS.into_iter().any(has);
        if NOT_RESOURCES.iter().any(|(other, _)| *other == name) {
            assert!(uses_a_verb, "{name} needs no exception");
        } else if uses_a_verb {
            for verb in VERBS {
                match (has(verb), reason_for_absence(&format!("{name} {verb}"))) {
                    (true, None) => {}
                    (false, Some(_)) => explained += 1,
                    (true, Some(_)) => faults.push(format!("{name} {verb} exists")),
                    (false, None) => faults.push(format!("{name} {verb} is missing")),
                }
            }
        }
    }
    assert_none(&faults);
    assert_eq!(explained, INAPPLICABLE.lines().count());
}

#[test]
fn the_help_offers_no_synonym_of_a_standard_verb() {
    // A revoked authority's record is retained, and servers are cluster members rather than resources.
    let exceptions = ["mintmark authority revoke", "mintmark cluster remove"];
    let root = Cli::command();
    for (path, command) in tree(&root) {
        let is_synonym = super::verbs::standard_verb(command.get_name()).is_some();
        assert_eq!(is_synonym, exceptions.contains(&&*path), "{path}");
        assert_eq!(command.get_visible_aliases().count(), 0, "{path}");
    }
}

#[test]
fn each_concept_has_one_flag_name() {
    let root = Cli::command();
    let mut faults = Vec::new();
    for (path, command) in tree(&root) {
        for (name, arg) in flags(command) {
            let has = |other| flags(command).any(|(name, _)| name == other);
            let rule = match name {
                "until" if !has("since") => "--until ends a range; an expiry is --expires-at",
                "file" if arg.get_short() != Some('f') => "--file is also -f",
                "identity" if !arg.is_global_set() => "--identity is the caller's SVID",
                "basis" | "comment" | "justification" => "use --reason",
                "entry" => "use --entry-id",
                "identities" | "prefix" => "use --scope",
                "fingerprint" => "use --pin",
                "x509-ttl" | "jwt-ttl" => "name the SVID, as in --x509-svid-ttl",
                _ if name.starts_with("ttl-") || name.contains("life") => "use --NOUN-ttl",
                _ if arg.get_visible_aliases().is_some_and(|all| !all.is_empty()) => "hide aliases",
                _ => continue,
            };
            faults.push(format!("{path} --{name}: {rule}"));
        }
    }
    assert_none(&faults);
}

#[test]
fn a_flag_takes_the_same_kind_of_value_in_every_command() {
    let root = Cli::command();
    let mut values: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (_, command) in tree(&root) {
        for (name, arg) in flags(command).filter(|(_, arg)| arg.get_action().takes_values()) {
            let value = match arg.get_value_names() {
                // FILE|DIR extends FILE.
                Some([value, ..]) => value.split('|').next().unwrap().to_owned(),
                _ => arg.get_id().as_str().to_uppercase(),
            };
            values.entry(name).or_default().insert(value);
        }
    }
    values.retain(|_, values| values.len() > 1);
    let expected = FLAGS_WITH_SEVERAL_VALUES.map(|(name, _)| name);
    assert_eq!(
        Vec::from_iter(values.keys().copied()),
        expected,
        "{values:?}"
    );
}

#[test]
fn every_command_and_argument_is_documented() {
    let without_examples = ["logout", "whoami", "version"];
    let root = Cli::command();
    let mut faults = Vec::new();
    for (path, command) in tree(&root).into_iter().skip(1) {
        let about = command.get_about().map(ToString::to_string);
        let about = about.unwrap_or_default();
        let first = about.split([' ', ',']).next().unwrap();
        let is_imperative = first.starts_with(char::is_uppercase)
            && !["A", "An", "The", "Arguments", "Flags", "Subcommands"].contains(&first)
            && (!first.ends_with('s') || first.ends_with("ss"));
        if !is_imperative {
            faults.push(format!("{path}: {about:?} is not imperative"));
        }
        let help = command.get_after_help().map(ToString::to_string);
        let has_example = help.is_some_and(|help| help.contains(&format!("  {path}")));
        let is_exempt = command.has_subcommands() || without_examples.contains(&command.get_name());
        // The compliance reports share their examples.
        if !has_example && !is_exempt && !path.starts_with("mintmark report") {
            faults.push(format!("{path} has no example"));
        }
        let bare = command
            .get_arguments()
            .filter(|arg| arg.get_help().is_none());
        faults.extend(bare.map(|arg| format!("{path}: {} has no help", arg.get_id())));
    }
    assert_none(&faults);
}

#[test]
fn a_released_spelling_means_the_same_as_the_current_one() {
    let parse = |line: &str| {
        let cli = Cli::try_parse_from(["mintmark"].into_iter().chain(line.split(' ')));
        format!(
            "{:?}",
            cli.unwrap_or_else(|error| panic!("{line}: {error}"))
        )
    };
    for line in RELEASED.lines() {
        let (released, current) = line.split_once(" = ").unwrap();
        assert_eq!(parse(released), parse(current));
    }
    // These are hidden rather than aliased.
    parse("cluster authorities");
    parse("grant create --who a:b --role admin --basis c");
}

#[test]
fn man_pages_cover_exactly_the_commands_and_flags_of_the_help() {
    let root = Cli::command();
    let mut pages = man::pages(super::command()).unwrap();
    for (path, command) in tree(&root) {
        let page = pages.remove(&format!("{}.1", path.replace(' ', "-")));
        let page = page.expect(&path).replace("\\-", "-");
        // Flags are set in bold.
        let words = page.split("\\fB--").skip(1);
        let found = BTreeSet::from_iter(words.filter_map(|rest| rest.split('\\').next()));
        let expected = flags(command).map(|(name, _)| name);
        let expected = BTreeSet::from_iter(expected.chain(["help", "version"]));
        assert_eq!(found, expected, "{path}");
    }
    assert!(pages.is_empty(), "{:?}", pages.keys());
}

#[test]
fn completions_offer_exactly_the_commands_and_flags_of_the_help() {
    let root = Cli::command();
    let script = completions::script(Shell::Bash, &root);
    let (mut offers, mut case) = (BTreeMap::new(), String::new());
    for line in script.lines().map(str::trim) {
        if let Some(words) = line.strip_prefix("opts=\"") {
            let words = words.trim_end_matches('"').split(' ');
            offers.insert(case.clone(), BTreeSet::from_iter(words));
        }
        case = line.replace("__subcmd", "").replace("__", " ");
    }
    for (path, command) in tree(&root) {
        let offered = &offers[&format!("{})", path.replace('-', " "))];
        let found = offered.iter().filter_map(|word| word.strip_prefix("--"));
        let own = flags(command).map(|(name, arg)| (arg.get_id(), name));
        let global = flags(&root).map(|(name, arg)| (arg.get_id(), name));
        let expected = BTreeMap::from_iter(global.chain(own)).into_values();
        let expected = BTreeSet::from_iter(expected.chain(["help", "version"]));
        assert_eq!(BTreeSet::from_iter(found), expected, "{path}");
        for inner in command.get_subcommands() {
            let name = inner.get_name();
            assert_eq!(
                offered.contains(name),
                !inner.is_hide_set(),
                "{path} {name}"
            );
            assert!(
                inner
                    .get_all_aliases()
                    .all(|alias| !offered.contains(alias))
            );
        }
    }
    for shell in [Shell::Fish, Shell::Zsh] {
        let script = completions::script(shell, &root);
        assert!(script.contains("x509-svid-ttl"), "{shell}");
        for hidden in ["ttl-x509-svid", "exit-with-parent", "relay"] {
            assert!(!script.contains(hidden), "{shell} offers {hidden}");
        }
    }
}
