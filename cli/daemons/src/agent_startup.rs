//! Starts `mintmark agent run` without the command-line parser.
//!
//! Building the parser executes code from every command and uses several megabytes of stack and heap, which would stay
//! resident in the agent on every node. Any other form of the command goes through the normal parser.

use std::ffi::OsString;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::LocalBoxFuture;
use mintmark_client::connect::ConnectArgs;
use mintmark_client::failure::Failure;
use mintmark_runtime::host::Host;

use crate::daemon::{RunArgs, run_agent};

/// Recognizes `agent run --config FILE`, the form used by service units, the Helm chart and `mintmark dev`.
pub fn parse(arguments: &[OsString]) -> Option<RunArgs> {
    let words: Option<Vec<&str>> = arguments.iter().map(|word| word.to_str()).collect();
    let (file, exit_with_parent) = match *words?.as_slice() {
        ["agent", "run", "--config", file] => (file, false),
        ["agent", "run", "--exit-with-parent", "--config", file] => (file, true),
        _ => return None,
    };
    (!file.is_empty() && !file.starts_with('-')).then(|| RunArgs {
        config: file.into(),
        exit_with_parent,
    })
}

pub fn run(args: RunArgs) -> LocalBoxFuture<'static, Result<u8, Failure>> {
    Box::pin(async move {
        let context = Context::new(
            Host::os(),
            Output::new(OutputFormat::Table),
            ConnectArgs::default(),
        );
        run_agent(args, &context).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn anything_else_is_left_to_the_parser() {
        for line in [
            "agent run",
            "agent run --config --help",
            "agent run --config ",
            "agent run --config a.toml --color never",
            "server run --config a.toml",
        ] {
            assert!(parse(&words(line)).is_none(), "{line}");
        }
    }
}
