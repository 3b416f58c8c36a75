//! Renders `docs/errors.md` from the table of error codes.

use mintmark_proto::code::{AGENT_CODES, CLI_CODES, SERVER_CODES};

const SERVER_INTRO: &str = "\
# Error codes

Every error reported to a user or client has a code, and the meaning of a code never changes. Servers use MM-1xxx, node
agents MM-2xxx, and the command line MM-3xxx. To look up a code, run `mintmark help MM-1203`. Over gRPC, the code appears in
the status message and in the `reason` field of the `google.rpc.ErrorInfo` detail.

## Server

If a server cannot start or must stop, it prints the reason to standard error and exits with the code shown in parentheses.
It does not modify its data. With `log.format` set to `json`, servers and agents print the error as one line of JSON with the
fields `code`, `message` and `next`.";

const AGENT_INTRO: &str = "\
## Node agent

Workload API error messages start with `no identity issued` wherever SPIRE clients expect that text, followed by the error code in
brackets. If an agent cannot start or must stop, it prints the reason to standard error and exits with the code shown in
parentheses.";

const CLI_INTRO: &str = "\
## Command line

The number in parentheses is the exit code: 1 (failure), 2 (invalid usage or input), 3 (not found), 4 (denied), 5 (unavailable or
no quorum), 6 (conflict), 7 (timeout with unknown outcome) or 8 (a check found a problem).";

pub fn render() -> String {
    let sections = [
        (SERVER_INTRO, SERVER_CODES),
        (AGENT_INTRO, AGENT_CODES),
        (CLI_INTRO, CLI_CODES),
    ];
    let mut page = String::new();
    for (intro, rows) in sections {
        page += &format!("{intro}\n\n| Code | What happened | What to do |\n|--|--|--|\n");
        for row in rows {
            page += &format!("| {} | {} | {} |\n", row.code, row.describe(), row.advice);
        }
        page.push('\n');
    }
    page + "This page is generated from `proto/src/code/table.rs`.\n"
}
