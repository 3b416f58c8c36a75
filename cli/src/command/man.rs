//! `mintmark man`: generates a man page for each command.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap_mangen::Man;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::disk::{MODE_PARENT_DIRECTORY, MODE_PUBLIC};

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  mintmark man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Output directory. Created if it does not exist.
    #[arg(value_name = "DIR")]
    output_dir: PathBuf,
}

pub fn run(args: &ManArgs, command: clap::Command, context: &Context) -> Result<(), Failure> {
    context.make_directory(&args.output_dir, MODE_PARENT_DIRECTORY)?;
    let pages = pages(command).map_err(|e| {
        Failure::new(code::ENCODING_FAILED, "cannot generate a man page").with_cause(&e)
    })?;
    for (name, text) in pages {
        context.write(&args.output_dir.join(name), &text, MODE_PUBLIC)?;
    }
    Ok(())
}

/// Renders a man page for each command listed in the help, keyed by file name.
pub fn pages(root: clap::Command) -> std::io::Result<BTreeMap<String, String>> {
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let (mut pages, mut pending) = (BTreeMap::new(), vec![&root]);
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands().filter(|one| !one.is_hide_set()));
        let (page, mut text) = (Man::new(command.clone()), Vec::new());
        page.render(&mut text)?;
        pages.insert(page.get_filename(), String::from_utf8_lossy(&text).into());
    }
    Ok(pages)
}
