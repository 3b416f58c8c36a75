//! The standard resource verbs, and explanations for the resources that do not support all of them.

/// The standard verbs, in the order they appear in the help.
pub const VERBS: [&str; 5] = ["list", "show", "create", "update", "delete"];

/// Verbs that a resource does not support, one per line, with the explanation shown when a user tries to run them.
pub const INAPPLICABLE: &str = "\
agent create: an agent registers itself; `mintmark token create` prints the command that sets one up
agent update: an agent's record comes from node attestation; use `mintmark agent ban` to block an agent
authenticator update: a registration is signed and cannot change; delete it and register another authenticator
authority create: the cluster generates its authorities; use `mintmark authority prepare` or `mintmark authority rotate`
authority update: an authority cannot change; replace it with `mintmark authority rotate`
authority delete: an authority is removed when it expires; to distrust it sooner, see `mintmark authority taint --help`
incident update: an incident's history is append-only; use `mintmark incident note` or `mintmark incident close`
incident delete: incidents are kept as evidence; use `mintmark incident close`
key update: only a key's secret and expiry can change; use `mintmark key rotate`
operator create: operators are registered at their first sign-in; give them a role with `mintmark grant create`
operator update: operator details come from the identity provider; use `mintmark operator suspend` to block an operator
operator delete: the audit log refers to operators; use `mintmark operator suspend` and `mintmark operator erase-name`
policy list: a cluster has only one policy; use `mintmark policy show`
policy create: a cluster has only one policy; install it with `mintmark policy update`
request create: a command that needs approval opens its own request; to request a role, use `mintmark request elevate`
request update: approvals are bound to the exact action; withdraw the request with `mintmark request deny` and open another
request delete: requests are kept as evidence; withdraw one with `mintmark request deny`
token update: a join token cannot change; delete it and create another
tpm update: the name is a selector of the attested agent; delete the enrolment and create it again";

/// Explains why a command, such as `operator delete`, does not exist.
pub fn reason_for_absence(command: &str) -> Option<&'static str> {
    let mut lines = INAPPLICABLE.lines();
    lines.find_map(|line| line.strip_prefix(command)?.strip_prefix(": "))
}

/// Maps a verb used by other tools to its standard equivalent.
pub fn standard_verb(word: &str) -> Option<&'static str> {
    match word {
        "ls" => Some("list"),
        "get" | "describe" | "view" => Some("show"),
        "add" | "new" => Some("create"),
        "set" | "edit" => Some("update"),
        "remove" | "rm" | "revoke" => Some("delete"),
        _ => None,
    }
}

/// Lists the standard verbs before a resource's other commands.
pub fn verbs_first(command: clap::Command) -> clap::Command {
    let verb = VERBS.iter().position(|verb| *verb == command.get_name());
    let other = command.get_display_order().saturating_add(VERBS.len());
    command.display_order(verb.unwrap_or(other))
}
