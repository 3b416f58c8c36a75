//! `mintmark completions`: completion scripts.

use clap::{ArgGroup, Args, Command};
use clap_complete::Shell;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mintmark completions bash > ~/.local/share/bash-completion/completions/mintmark
  mintmark completions fish > ~/.config/fish/completions/mintmark.fish
  mintmark completions zsh > ~/.zfunc/_mintmark     the directory must be in $fpath

Open a new terminal afterwards. The Debian package includes these scripts.")]
pub struct CompletionsArgs {
    /// Shell to generate completions for.
    shell: Shell,
}

pub fn run(args: &CompletionsArgs, command: &Command, context: &Context) -> Result<(), Failure> {
    context.output.print_raw(&script(args.shell, command))
}

pub fn script(shell: Shell, command: &Command) -> String {
    let command = without_hidden(command).version(env!("CARGO_PKG_VERSION"));
    let mut command = command.propagate_version(true);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "mintmark", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Copies a command without its hidden subcommands and flags. The completion generators would otherwise include them,
/// and clap provides no way to remove them from a command.
fn without_hidden(command: &Command) -> Command {
    let args = command.get_arguments();
    let args = Vec::from_iter(args.filter(|arg| !arg.is_hide_set() || arg.is_positional()));
    let groups = command.get_groups().map(|group| {
        let members = group.get_args();
        let members = members.filter(|id| args.iter().any(|arg| arg.get_id() == *id));
        ArgGroup::new(group.get_id().clone()).args(members.cloned())
    });
    let subcommands = command.get_subcommands().filter(|one| !one.is_hide_set());
    // Clap requires static names. Leaking is harmless, because the process exits after printing the script.
    let name: &'static str = command.get_name().to_owned().leak();
    Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .groups(groups)
        .args(args.into_iter().cloned())
        .subcommands(subcommands.map(without_hidden))
}
