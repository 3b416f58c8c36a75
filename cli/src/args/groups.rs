//! Groups the top-level commands by task in `mintmark --help`. Clap supports only one heading for subcommands.

use std::fmt::Write as _;

/// Headings with their commands, most frequently used first.
pub const GROUPS: [(&str, &str); 10] = [
    ("Getting started", "dev init doctor ui"),
    ("Workloads", "entry explain x509 jwt export bundle expiring"),
    ("Nodes", "agent token kubernetes tpm"),
    ("Cluster", "cluster authority backup server config import"),
    ("Configuration as code", "apply diff dump"),
    ("Remote access", "login logout whoami context key"),
    (
        "Integrations and secrets",
        "federation oidc issuer exchange secret run delegation",
    ),
    (
        "Access control",
        "governance grant access operator request authenticator policy",
    ),
    ("Audit and compliance", "audit report incident witness"),
    ("Other", "version completions man"),
];

/// Lists the commands under their headings in the help, and in the same order in the man page.
pub fn arrange(root: clap::Command) -> clap::Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        let commands = names
            .split(' ')
            .filter_map(|name| root.find_subcommand(name));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let about = command.get_about().cloned().unwrap_or_default();
            let name = command.get_name();
            let _ = writeln!(template, "  {literal}{name:13}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Global options:{header:#}\n");
    let root = root.help_template(template + "{options}{after-help}");
    root.mut_subcommands(|command| {
        let mut names = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
        let position = names.position(|name| name == command.get_name());
        command.display_order(position)
    })
}
