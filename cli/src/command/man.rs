//! `mintmark man`: generates a man page for each command.

use std::path::PathBuf;

use clap::Args;
use clap_mangen::Man;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_runtime::disk::{MODE_PARENT_DIRECTORY, MODE_PUBLIC};

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  mintmark man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Output directory. Created if it does not exist.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub fn run(args: &ManArgs, command: clap::Command, context: &Context) -> Result<(), Failure> {
    context.make_directory(&args.directory, MODE_PARENT_DIRECTORY)?;
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write(&command, args, context)
}

fn write(command: &clap::Command, args: &ManArgs, context: &Context) -> Result<(), Failure> {
    for below in command.get_subcommands().filter(|one| !one.is_hide_set()) {
        write(below, args, context)?;
    }
    let page = Man::new(command.clone());
    let mut text = Vec::new();
    page.render(&mut text).map_err(|e| {
        Failure::new("MM-3002", Exit::Failure, "cannot generate a man page").with_cause(&e)
    })?;
    let path = args.directory.join(page.get_filename());
    context.write(&path, &String::from_utf8_lossy(&text), MODE_PUBLIC)
}
