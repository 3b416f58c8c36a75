//! `mintmark backup entries`: prints the entries in a backup, to undo a deletion without stopping the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_daemon_commands::backup::BackupFileArgs;
use mintmark_proto::convert::entry::entry_to_spire;

use crate::command::entry::document::{self, EntryDocument};
use crate::command::entry::export;

/// Arguments of `mintmark backup entries`.
#[derive(Debug, Args)]
pub struct EntriesArgs {
    #[command(flatten)]
    opening: BackupFileArgs,
    /// Exclude the entries in this file, such as the output of `mintmark entry export`.
    #[arg(long, value_name = "FILE")]
    except: Option<PathBuf>,
}

pub async fn run(args: EntriesArgs, context: &Context) -> Result<(), Failure> {
    let present = match &args.except {
        Some(file) => {
            let text = context.read_text(file)?;
            document::parse_entries(&file.display().to_string(), &text)?
        }
        None => Vec::new(),
    };
    let examined = args.opening.load_keys(context)?.verify().await?;
    let entries = examined.verified.state.entries();
    let entries = entries.map(|entry| EntryDocument::from_wire(&entry_to_spire(entry, None)));
    let ids: BTreeSet<&str> = present.iter().map(|entry| entry.id.as_str()).collect();
    let alike: BTreeSet<_> = present.iter().map(meaning).collect();
    let missing = entries
        .filter(|entry| !ids.contains(entry.id.as_str()) && !alike.contains(&meaning(entry)));
    export::print_entries(missing.collect(), context.output)
}

/// Returns the key that uniquely identifies an entry.
fn meaning(entry: &EntryDocument) -> (String, String, BTreeSet<String>) {
    let selectors = entry.selectors.iter().map(ToString::to_string);
    (
        entry.spiffe_id.clone(),
        entry.parent_id.clone(),
        selectors.collect(),
    )
}
