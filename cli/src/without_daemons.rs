//! Placeholders for the commands that are unavailable in builds without the `daemons` feature.
//!
//! The placeholders are hidden from the help and accept any arguments, so that a command copied from a guide prints an
//! explanation instead of a usage error.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use mintmark_client::failure::Failure;
use mintmark_proto::code;

#[derive(Debug, Args)]
#[command(hide = true, disable_help_flag = true)]
pub struct DaemonCommand {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

impl DaemonCommand {
    /// Returns the error for the named command. The suggested next step is taken from the error index.
    pub fn refuse(&self, name: &str) -> Failure {
        let message = format!("this build has no daemons, so it cannot run `mintmark {name}`");
        Failure::new(code::CLIENT_ONLY_BUILD, message)
    }
}

#[derive(Debug, Subcommand)]
pub enum TopLevelCommand {
    Init(DaemonCommand),
    Dev(DaemonCommand),
    Server(DaemonCommand),
    Config(DaemonCommand),
    Backup(DaemonCommand),
}

impl TopLevelCommand {
    pub fn refuse(&self) -> Failure {
        match self {
            Self::Init(command) => command.refuse("init"),
            Self::Dev(command) => command.refuse("dev"),
            Self::Server(command) => command.refuse("server"),
            Self::Config(command) => command.refuse("config"),
            Self::Backup(command) => command.refuse("backup"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use mintmark_client::failure::Exit;

    use super::*;

    #[test]
    fn a_daemon_command_is_refused_whatever_its_arguments() {
        for line in [
            "dev",
            "dev --help",
            "dev --exec -- true",
            "server run --config server.toml",
        ] {
            let parser = TopLevelCommand::augment_subcommands(clap::Command::new("mintmark"));
            let words = ["mintmark"].into_iter().chain(line.split(' '));
            let matches = parser.try_get_matches_from(words).unwrap();
            let command = TopLevelCommand::from_arg_matches(&matches).unwrap();
            let failure = command.refuse();
            assert_eq!(
                (failure.code(), failure.exit()),
                (code::CLIENT_ONLY_BUILD, Exit::Usage)
            );
            let name = matches.subcommand_name().unwrap();
            assert!(failure.message().contains(name), "{failure}");
            assert!(failure.next_step().unwrap().contains("Linux"), "{failure}");
        }
    }

    /// Returns the names of the packages that the binary is built from.
    fn dependencies(flags: &[&str]) -> Vec<String> {
        let mut cargo = std::process::Command::new(env!("CARGO"));
        cargo.args("tree --offline -p mintmark --edges normal --prefix none".split(' '));
        cargo.args(flags).current_dir(env!("CARGO_MANIFEST_DIR"));
        let output = cargo.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let tree = String::from_utf8(output.stdout).unwrap();
        let names = tree.lines().filter_map(|line| line.split(' ').next());
        names.map(str::to_owned).collect()
    }

    #[test]
    fn only_the_default_build_depends_on_daemon_crates() {
        let (full, client) = (dependencies(&[]), dependencies(&["--no-default-features"]));
        for name in [
            "ca-server",
            "node-agent",
            "mintmark-attestation",
            "mintmark-audit",
            "mintmark-backup",
            "mintmark-consensus",
            "mintmark-daemon-commands",
            "mintmark-federation",
            "mintmark-kubernetes",
            "mintmark-pages",
            "mintmark-signer",
            "mintmark-tpm",
        ] {
            assert!(full.iter().any(|package| package == name), "{name}");
            assert!(!client.iter().any(|package| package == name), "{name}");
        }
    }
}
