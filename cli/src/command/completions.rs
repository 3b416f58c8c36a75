//! `mintmark completions`: completion scripts.

use clap::Args;
use clap_complete::Shell;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mintmark completions bash > ~/.local/share/bash-completion/completions/mintmark
  mintmark completions fish > ~/.config/fish/completions/mintmark.fish
  mintmark completions zsh > ~/.zfunc/_mintmark     a directory that is in $fpath

Open a new terminal afterwards. The Debian package includes these scripts.")]
pub struct CompletionsArgs {
    /// Shell to generate completions for.
    shell: Shell,
}

pub fn run(
    args: &CompletionsArgs,
    mut command: clap::Command,
    context: &Context,
) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "mintmark", &mut script);
    context.output.print_raw(&String::from_utf8_lossy(&script))
}
