//! `audit export`: writes the evidence for a period to one file.
//!
//! The file contains no leaves from outside the period and no secrets from the configuration. Its format is in
//! `evidence`.

use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::config::load;
use mintmark_runtime::disk::MODE_SECRET;
use mintmark_tlog::checked_tiles::{edge_tiles, tile_containing_node};
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::tile::{
    LEVEL_MAX, TILE_HEIGHT, TILE_WIDTH, TileId, TileLevel, encode_bundle, encode_hashes,
};
use serde::Serialize;

use super::archive::FilesByName;
use super::evidence::{self, EvidenceManifest};
use super::leaf_time::first_leaf_since;
use super::log_args::LogArgs;
use super::log_source::CHECKPOINT_PATH;
use super::redacted_config::redact_config;
use super::search::DateOrAge;
use super::signed_log::{LeafContents, SignedLog, tampered_log_error};
use crate::command::bundle;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::installation::Installation;
use crate::output::print_note;

/// Maximum leaves per file: about 200 MB, which is read into memory at once.
const LEAVES_MAX: u64 = 400_000;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Output file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Export events since this time, such as 24h, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: DateOrAge,
    /// Export events before this time (default: now).
    #[arg(long, value_name = "TIME")]
    until: Option<DateOrAge>,
    /// Server configuration file (default: the one written by `mintmark init`).
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    log_args: LogArgs,
    /// The incident document to include, if any.
    #[arg(skip)]
    incident: Option<Vec<u8>>,
}

/// The parameters of an incident export.
#[derive(Debug)]
pub struct IncidentExport {
    pub output_path: PathBuf,
    pub since: Timestamp,
    pub until: Timestamp,
    pub config_path: Option<PathBuf>,
    pub incident_document: Vec<u8>,
}

/// Writes an evidence file that includes an incident document.
pub async fn export_incident(evidence: IncidentExport, context: &Context) -> Result<(), Failure> {
    let args = ExportArgs {
        file: evidence.output_path,
        since: DateOrAge::At(evidence.since),
        until: Some(DateOrAge::At(evidence.until)),
        config: evidence.config_path,
        log_args: LogArgs::default(),
        incident: Some(evidence.incident_document),
    };
    run(args, context).await
}

#[derive(Serialize)]
struct ExportSummary {
    file: String,
    sha256: String,
    #[serde(flatten)]
    about: EvidenceManifest,
}

pub async fn run(args: ExportArgs, context: &Context) -> Result<(), Failure> {
    let now = context.now();
    let since = args.since.resolve(now);
    let until = args.until.map_or(now, |until| until.resolve(now));
    if until <= since {
        let what = format!("{until} is not after {since}");
        return Err(Failure::new("MM-3532", Exit::Usage, what));
    }
    let (source, verifier) = args.log_args.open_log(context).await?;
    let mut log = SignedLog::open(&source, &verifier).await?;
    let start = first_leaf_since(&mut log, since).await?;
    let range = start..first_leaf_since(&mut log, until).await?.max(start);
    check_count(range.end.saturating_sub(range.start))?;
    let mut files = part_of_log(&mut log, &range).await?;
    add_surroundings(&args, &mut files, context).await?;
    let incident = args
        .incident
        .map(|text| (evidence::INCIDENT_FILE.to_owned(), text));
    files.extend(incident);
    let log = (verifier.name().to_owned(), verifier.to_string());
    let times = [since, until, now].map(|time| time.to_string());
    let about = EvidenceManifest::new(log, &range, times);
    let content = evidence::write_evidence(&about, files)?;
    context.write_with_owner(None, &args.file, &content, MODE_SECRET)?;
    let document = ExportSummary {
        file: args.file.display().to_string(),
        sha256: evidence::sha256_hex(&content),
        about,
    };
    document.report(&verifier, context)
}

/// Rejects an export that would be too large to read back.
fn check_count(count: u64) -> Result<(), Failure> {
    if count <= LEAVES_MAX {
        return Ok(());
    }
    let what = format!("that time has {count} leaves, and a file can hold {LEAVES_MAX}");
    Err(Failure::new("MM-3532", Exit::Usage, what))
}

impl ExportSummary {
    fn report(&self, verifier: &NoteVerifier, context: &Context) -> Result<(), Failure> {
        let fields = [
            ("file", self.file.clone()),
            (
                "leaves",
                format!("{}, from {} on", self.about.leaves, self.about.from),
            ),
            ("sha256", self.sha256.clone()),
            ("key", verifier.to_string()),
        ];
        context.output.print_item(self, &fields)?;
        if !context.output.is_machine_readable() {
            print_note("Send the checksum and the key through a different channel than the file.");
        }
        Ok(())
    }
}

/// Collects the checkpoint, the leaves, and the tiles that link them.
async fn part_of_log(log: &mut SignedLog<'_>, range: &Range<u64>) -> Result<FilesByName, Failure> {
    let size = log.size();
    let mut files =
        FilesByName::from([(CHECKPOINT_PATH.to_owned(), log.note.clone().into_bytes())]);
    let tiles = match range.is_empty() {
        true => 0..0,
        false => range.start / TILE_WIDTH..range.end.div_ceil(TILE_WIDTH),
    };
    log.read(tiles.clone(), LeafContents::Required, |stretch| {
        let leaves: Vec<&[u8]> = stretch
            .leaves()
            .map(|(index, leaf)| if range.contains(&index) { leaf } else { &[] })
            .collect();
        let bundle = encode_bundle(&leaves).map_err(|e| tampered_log_error(e.to_string()))?;
        let id = TileId {
            level: TileLevel::Entries,
            index: stretch.tile_index,
            width: leaves.len() as u16,
        };
        files.insert(id.to_string(), bundle);
        Ok(())
    })
    .await?;
    let mut proving: Vec<TileId> = edge_tiles(size).collect();
    for leaf in tiles.map(|tile_index| tile_index.saturating_mul(TILE_WIDTH)) {
        // Include the tile and its ancestors.
        let levels = (0..=LEVEL_MAX).map(|level| level.saturating_mul(TILE_HEIGHT));
        proving.extend(levels.filter_map(|level| tile_containing_node(level, leaf >> level, size)));
    }
    proving.sort_unstable();
    proving.dedup();
    for id in proving {
        if let TileLevel::Hashes(level) = id.level {
            let hashes = log.tile(level, id.index).await?;
            files.insert(id.to_string(), encode_hashes(hashes));
        }
    }
    Ok(files)
}

/// Adds the trust bundle and the configuration, as context for the leaves.
async fn add_surroundings(
    args: &ExportArgs,
    files: &mut FilesByName,
    context: &Context,
) -> Result<(), Failure> {
    if args.log_args.is_server_log() {
        let channel = context.args.connect_server(&context.host).await?;
        let bundle = bundle::fetch_bundle(channel).await?;
        files.insert("bundle.json".to_owned(), bundle.to_document());
    }
    let usual = || {
        let installed = context.args.installation(&context.host);
        let installed = installed.unwrap_or_else(|| Installation::new(None));
        let config = installed.server_paths().config;
        context.host.disk.is_file(&config).then_some(config)
    };
    if let Some(config) = args.config.clone().or_else(usual) {
        let shown = read_config(&config, context)?;
        files.insert("server.toml".to_owned(), shown.into_bytes());
    } else if !context.output.is_machine_readable() {
        print_note(
            "No configuration was found here, so the file has none. Add it with --config FILE.",
        );
    }
    Ok(())
}

fn read_config(path: &Path, context: &Context) -> Result<String, Failure> {
    let wrong = |error: &dyn std::error::Error| {
        let what = format!("cannot read {}", path.display());
        Failure::new("MM-3003", Exit::Usage, what).with_cause(error)
    };
    let content = load(&*context.host.disk, path).map_err(|e| wrong(&e))?;
    redact_config(content).map_err(|e| wrong(&e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_leaves_than_can_be_read_back_are_refused() {
        assert!(check_count(LEAVES_MAX).is_ok());
        let refused = check_count(LEAVES_MAX + 1).unwrap_err().to_string();
        assert!(refused.contains("MM-3532"), "{refused}");
    }
}
