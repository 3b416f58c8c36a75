//! `entry apply` and `entry diff`: manage entries declaratively from files.
//!
//! All files are read and validated before any request is sent. Creates and updates run before deletes, so no workload
//! is temporarily left without an identity. Applying is idempotent. The output reports which workloads gain or lose an
//! identity, and which retain an identity that is not defined in the files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_identity::scope::Scope;
use mintmark_proto::convert::entry::FULL_ENTRY_MASK;
use mintmark_proto::header::EntryOrigin;
use mintmark_proto::spire::entry as wire;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use serde::Serialize;
use tonic::transport::Channel;

use super::changes::{DesiredEntry, EntryChanges, EntryUpdate};
use super::document::EntryDocument;
use super::warnings::{Outlook, print_warnings, print_warnings_with};
use super::{advice, changes, document, dry_run, requests, safeguards};
use crate::command::apply::files::{EXTENSIONS, has_extension};
use crate::command::withdrawal::{Withdrawn, print_delays};

/// Maximum number of IDs in the suggested delete command.
const NAMED_MAX: usize = 10;

/// Flags that specify the desired entries.
#[derive(Debug, Args)]
pub struct EntryFilesArgs {
    /// YAML or JSON file, directory of such files, or - for standard input. Can be repeated.
    #[arg(
        short,
        long = "file",
        value_name = "FILE|DIR",
        required_unless_present = "unflagged_files"
    )]
    files: Vec<PathBuf>,
    /// Positional alternative to --file, for users who omit the flag.
    #[arg(value_name = "FILE|DIR", hide = true)]
    unflagged_files: Vec<PathBuf>,
    /// Also delete entries that are not in the files, except those created by join tokens or by `mintmark dev`.
    #[arg(long)]
    prune: bool,
    /// Limit --prune to entries whose SPIFFE ID is in this scope, such as /acme.
    #[arg(long, value_name = "PATH", requires = "prune")]
    prune_scope: Option<Scope>,
}

/// Arguments of `mintmark entry apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    entry_files_args: EntryFilesArgs,
    /// Maximum number of entries that --prune may delete (default: 10 or a quarter of the eligible entries, whichever
    /// is greater).
    #[arg(long, value_name = "COUNT", requires = "prune")]
    prune_max: Option<usize>,
    /// Preview the changes, warnings and errors without applying anything.
    #[arg(long)]
    dry_run: bool,
}

/// The changes that were applied or, in a dry run, would be applied.
#[derive(Debug, Default, Serialize)]
struct ApplySummary {
    dry_run: bool,
    created: Vec<EntryDocument>,
    updated: Vec<EntryDocument>,
    deleted: Vec<EntryDocument>,
    /// Entries absent from the files that share a SPIFFE ID with a created or updated entry.
    kept: Vec<EntryDocument>,
    unchanged: usize,
    /// The changed fields of each updated entry, by entry ID.
    #[serde(skip)]
    differences: BTreeMap<String, FieldChanges>,
    /// Whether any change was rejected. If so, the cluster was not already up to date.
    #[serde(skip)]
    has_failed: bool,
}

/// Field name, old value and new value.
pub type FieldChanges = Vec<(&'static str, String, String)>;

pub async fn run(
    client: &mut EntryClient<Channel>,
    channel: Channel,
    args: &ApplyArgs,
    context: &Context,
) -> Result<(), Failure> {
    let changes = args.entry_files_args.changes(client, context).await?;
    let refused = safeguards::find_unsafe_change(&changes, args.prune_max);
    if args.dry_run {
        // Print the plan even if it is unsafe, because the user needs to review it.
        let (planned, outlook, failure) = Box::pin(rehearse(changes, refused, context)).await?;
        planned.print(context)?;
        print_warnings_with(&planned.changed(), &outlook, context).await;
        return failure.map_or(Ok(()), Err);
    }
    if let Some(refused) = refused {
        return Err(refused);
    }
    let (applied, failure) = make(client, changes, context).await?;
    applied.print(context)?;
    print_warnings(&applied.changed(), context).await;
    if !applied.deleted.is_empty() {
        Box::pin(print_delays(Withdrawn::Entry, channel, context)).await;
    }
    failure.map_or(Ok(()), Err)
}

/// Dry-run equivalent of `make`. If `failure` is already set, no changes are checked, because a real run would stop
/// before sending any request.
async fn rehearse(
    changes: EntryChanges,
    mut failure: Option<Failure>,
    context: &Context,
) -> Result<(ApplySummary, Outlook, Option<Failure>), Failure> {
    let mut planned = ApplySummary {
        dry_run: true,
        differences: differences(&changes.update),
        unchanged: changes.unchanged,
        updated: changes.update.iter().map(|one| one.entry.clone()).collect(),
        created: changes.create.into_iter().map(|one| one.entry).collect(),
        deleted: changes.delete,
        kept: changes.kept,
        has_failed: false,
    };
    if failure.is_some() {
        return Ok((planned, Outlook::default(), failure));
    }
    let updates = changes.update.into_iter();
    let updates: Vec<_> = updates
        .map(|one| (one.entry, one.expected_revision))
        .collect();
    let ids: Vec<_> = planned
        .deleted
        .iter()
        .map(|entry| entry.id.clone())
        .collect();
    let checked = dry_run::check(&planned.created, &updates, &ids, context).await?;
    let mut refusals = checked.refusals.into_iter();
    let mut drop_refused = |entries: &mut Vec<EntryDocument>, failure: &mut Option<Failure>| {
        entries.retain(|_| {
            let refusal = refusals.next().flatten();
            refusal
                .map(|one| requests::record_failure(failure, one))
                .is_none()
        });
    };
    drop_refused(&mut planned.created, &mut failure);
    drop_refused(&mut planned.updated, &mut failure);
    if failure.is_some() {
        planned.deleted.clear();
    }
    drop_refused(&mut planned.deleted, &mut failure);
    planned.has_failed = failure.is_some();
    let outlook = Outlook {
        agents: checked.agents,
        ..Outlook::default()
    };
    Ok((planned, outlook, failure))
}

fn differences(updates: &[EntryUpdate]) -> BTreeMap<String, FieldChanges> {
    let each = updates.iter();
    each.map(|one| (one.entry.id.clone(), one.fields.clone()))
        .collect()
}

pub async fn diff(
    client: &mut EntryClient<Channel>,
    entry_files_args: &EntryFilesArgs,
    context: &Context,
) -> Result<(), Failure> {
    let changes = entry_files_args.changes(client, context).await?;
    if changes.is_empty() {
        print_note("no difference");
        return context.output.print_diff(&Vec::<Record>::new(), "");
    }
    let none = FieldChanges::new();
    let created = changes
        .create
        .iter()
        .map(|one| ("create", &one.entry, &none));
    let updated = changes
        .update
        .iter()
        .map(|one| ("update", &one.entry, &one.fields));
    let deleted = changes.delete.iter().map(|entry| ("delete", entry, &none));
    let (mut text, mut all) = (String::new(), Vec::new());
    for (change, entry, fields) in created.chain(updated).chain(deleted) {
        text.push_str(&format!("{change}  {}  {}\n", entry.spiffe_id, entry.id));
        text.push_str(&field_lines(fields));
        let fields = fields.iter().map(|(field, cluster, files)| {
            record! { "field": field; "cluster": cluster; "files": files }
        });
        all.push(record! {
            "change": change;
            "id": entry.id;
            "spiffe_id": entry.spiffe_id;
            "fields": Vec::from_iter(fields);
        });
    }
    context.output.print_diff(&all, &text)?;
    let (planned, outlook, failure) = Box::pin(rehearse(changes, None, context)).await?;
    if let Some(failure) = failure {
        print_note(&failure.to_string());
    }
    print_warnings_with(&planned.changed(), &outlook, context).await;
    let what = match all.len() {
        1 => "one entry differs from the files".to_owned(),
        count => format!("{count} entries differ from the files"),
    };
    Err(Failure::new("MM-3209", Exit::Unhealthy, what))
}

/// Formats the changed fields that are printed under an entry.
fn field_lines(fields: &FieldChanges) -> String {
    let line = |(field, old, new): &_| format!("          {field}: {old} → {new}\n");
    fields.iter().map(line).collect()
}

impl EntryFilesArgs {
    async fn changes(
        &self,
        client: &mut EntryClient<Channel>,
        context: &Context,
    ) -> Result<EntryChanges, Failure> {
        let wanted = self.read(context)?;
        changes::check_no_duplicates(&wanted)?;
        if wanted.is_empty() && self.prune {
            let what =
                "the files contain no entries, so --prune would delete every entry in the cluster";
            return Err(Failure::new("MM-3208", Exit::Usage, what));
        }
        let all = wire::list_entries_request::Filter::default();
        let existing = requests::list(client, all, Consistency::Linearizable).await?;
        let everything = Scope::whole_trust_domain();
        let scope = self.prune_scope.as_ref().unwrap_or(&everything);
        let pruned = self.prune.then_some(scope);
        let changes = EntryChanges::between(wanted, existing, pruned, context.now());
        check_changes(&changes, context)?;
        Ok(changes)
    }

    /// Reads the entries from all files, normalized to the form that servers return.
    fn read(&self, context: &Context) -> Result<Vec<DesiredEntry>, Failure> {
        let mut wanted = Vec::new();
        for given in self.files.iter().chain(&self.unflagged_files) {
            let origin = EntryOrigin::from_path(&std::path::absolute(given).unwrap_or_default());
            for path in files(given, context)? {
                let source_file = path.display().to_string();
                for entry in document::parse_entries(&source_file, &context.read_text(&path)?)? {
                    wanted.push(DesiredEntry::new(&entry, &source_file, origin)?);
                }
            }
        }
        Ok(wanted)
    }
}

/// Rejects entries that can never match a workload, and reports entries that will be skipped or recreated.
pub fn check_changes(changes: &EntryChanges, context: &Context) -> Result<(), Failure> {
    for entry in &changes.expired {
        let id = &entry.spiffe_id;
        print_note(&format!("the entry for {id} has expired, so it is skipped"));
    }
    let gone = changes.create.iter().filter(|one| one.revision > 0).count();
    match gone {
        0 => {}
        1 => print_note(
            "warning: one entry in the files has a `revision` but does not exist in the cluster: it is \
             recreated, even if it was deleted",
        ),
        _ => print_note(&format!(
            "warning: {gone} entries in the files have a `revision` but do not exist in the cluster: they are \
             recreated, even if they were deleted"
        )),
    }
    for one in &changes.create {
        let usable = advice::check_usable(&one.entry, context.now());
        usable.map_err(|wrong| wrong.in_file(&one.source_file))?;
    }
    for one in &changes.update {
        advice::check_usable(&one.entry, context.now())?;
    }
    Ok(())
}

/// Returns the file itself, or the entry files in a directory.
fn files(path: &Path, context: &Context) -> Result<Vec<PathBuf>, Failure> {
    let names = match context.host.disk.list(path) {
        Ok(names) if path.as_os_str() != "-" => names,
        _ => return Ok(vec![path.to_owned()]),
    };
    let found: Vec<PathBuf> = names
        .iter()
        .filter(|name| !name.starts_with('.') && has_extension(Path::new(name), EXTENSIONS))
        .map(|name| path.join(name))
        .collect();
    if found.is_empty() {
        let what = format!("{} contains no YAML or JSON file", path.display());
        return Err(Failure::new("MM-3003", Exit::Usage, what).with_next_step(
            "specify the directory that contains the files; subdirectories are not searched",
        ));
    }
    Ok(found)
}

/// Applies the changes, and returns a summary and the first failure.
async fn make(
    client: &mut EntryClient<Channel>,
    changes: EntryChanges,
    context: &Context,
) -> Result<(ApplySummary, Option<Failure>), Failure> {
    let mut failure = None;
    let mut applied = ApplySummary {
        unchanged: changes.unchanged,
        kept: changes.kept,
        differences: differences(&changes.update),
        ..ApplySummary::default()
    };
    // Group by origin, because each file or directory has its own ID prefix.
    for created in changes
        .create
        .chunk_by(|one, other| one.origin == other.origin)
    {
        let origin = created.first().map(|one| one.origin);
        let entries: Vec<_> = created.iter().map(|one| one.entry.clone()).collect();
        let outcomes = requests::create(client, &entries, origin, context).await?;
        let made = requests::collect_results(outcomes, &entries, "create", &mut failure);
        applied.created.extend(made);
    }
    if !changes.update.is_empty() {
        let updates = changes.update.iter();
        let wire = updates.map(|one| one.entry.to_wire_at_revision(one.expected_revision));
        let wire = wire.collect::<Result<_, _>>()?;
        let outcomes = requests::update(client, wire, FULL_ENTRY_MASK, context).await;
        let entries: Vec<_> = changes.update.into_iter().map(|one| one.entry).collect();
        applied.updated = requests::collect_results(outcomes, &entries, "update", &mut failure);
    }
    // Skip deletions after a failure, because the failed entry may have been meant to replace an entry that is about to
    // be deleted.
    if failure.is_none() && !changes.delete.is_empty() {
        let ids = changes.delete.iter().map(|entry| entry.id.clone());
        let (gone, end) = requests::delete(client, ids.collect()).await;
        let gone = BTreeSet::from_iter(gone);
        failure = end.err();
        let mut deleted = changes.delete;
        deleted.retain(|entry| gone.contains(&entry.id));
        applied.deleted = deleted;
    }
    applied.has_failed = failure.is_some();
    Ok((applied, failure))
}

impl ApplySummary {
    fn changed(&self) -> Vec<EntryDocument> {
        [&*self.created, &*self.updated].concat()
    }

    fn print(&self, context: &Context) -> Result<(), Failure> {
        if let Some(warning) = describe_kept(&self.kept) {
            print_note(&warning);
        }
        if context.output.is_machine_readable() {
            return context.output.print_structured(self);
        }
        let (create, update, delete) = if self.dry_run {
            ("would create", "would update", "would delete")
        } else {
            ("created", "updated", "deleted")
        };
        let mut text = String::new();
        for (verb, entries) in [
            (create, &self.created),
            (update, &self.updated),
            (delete, &self.deleted),
        ] {
            for entry in entries {
                text.push_str(&format!("{verb}  {}  {}\n", entry.spiffe_id, entry.id));
                if let Some(fields) = self.differences.get(&entry.id) {
                    text.push_str(&field_lines(fields));
                }
            }
        }
        let Some(summary) = self.summary() else {
            return Ok(());
        };
        text.push_str(&summary);
        context.output.print_lines(&text)
    }

    /// Returns the summary line, or `None` if every change was rejected. In that case, the error message is sufficient.
    fn summary(&self) -> Option<String> {
        let changed = self.created.len().saturating_add(self.updated.len());
        let changed = changed.saturating_add(self.deleted.len());
        let unchanged = self.unchanged;
        match changed {
            0 if self.has_failed => None,
            0 => Some(format!("nothing to change, {unchanged} unchanged")),
            _ if self.dry_run => Some(format!("{changed} would change, {unchanged} unchanged")),
            _ => Some(format!("{changed} changed, {unchanged} unchanged")),
        }
    }
}

/// Describes the entries that still grant an identity but are not in the files, and how to remove them.
pub fn describe_kept(kept: &[EntryDocument]) -> Option<String> {
    let (stay, have_them) = match kept.len() {
        0 => return None,
        1 => (
            "one entry that is not in the files remains, and grants the same identity".to_owned(),
            "have it",
        ),
        count => (
            format!(
                "{count} entries that are not in the files remain, and grant the same identities"
            ),
            "have them",
        ),
    };
    let named = kept.iter().take(NAMED_MAX);
    let lines = named
        .clone()
        .map(|entry| format!("\n  {}", entry.parent_and_selectors_line()));
    let ids: Vec<&str> = named.map(|entry| &*entry.id).collect();
    Some(format!(
        "warning: {stay} to other processes:{}\n\
         If those processes should not {have_them}: mintmark entry delete {}",
        lines.collect::<String>(),
        ids.join(" ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_change_is_not_called_nothing_to_change() {
        let mut applied = ApplySummary::default();
        let nothing = applied.summary().unwrap();
        assert!(nothing.starts_with("nothing to change"), "{nothing}");
        applied.has_failed = true;
        assert_eq!(applied.summary(), None);
        applied.created.push(EntryDocument::default());
        assert_eq!(applied.summary().unwrap(), "1 changed, 0 unchanged");
    }

    #[test]
    fn entries_that_stay_are_named_with_the_command_that_deletes_them() {
        let entry = |id: &str| EntryDocument {
            id: id.to_owned(),
            parent_id: "spiffe://a.test/node/old".to_owned(),
            ..EntryDocument::default()
        };
        assert_eq!(describe_kept(&[]), None);
        let one = describe_kept(&[entry("6f1c")]).unwrap();
        assert!(
            one.contains("one entry that is not in the files remains"),
            "{one}"
        );
        assert!(one.contains("below spiffe://a.test/node/old\n"), "{one}");
        assert!(one.ends_with(": mintmark entry delete 6f1c"), "{one}");
        let two = describe_kept(&[entry("6f1c"), entry("90ab")]).unwrap();
        assert!(
            two.contains("2 entries that are not in the files remain,"),
            "{two}"
        );
        assert!(two.ends_with(": mintmark entry delete 6f1c 90ab"), "{two}");
    }
}
