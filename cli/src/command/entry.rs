//! `mintmark entry`: registration entries.

pub mod advice;
pub mod apply;
pub mod dry_run;
pub mod export;
mod filter;
mod key_types;
pub mod lifetimes;
pub mod local_selectors;
pub mod parents;
pub mod requests;
pub mod safeguards;
pub mod warnings;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::join_token::is_join_token_alias;
use mintmark_cli_common::names::{Names, Subject};
use mintmark_cli_common::output::OutputFormat;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::short_ids::{is_partial_id, matches_partial_id, resolve_unique_id};
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_cli_common::summary::summarize;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{FixedClaims, FixedSubject, KeyType};
use mintmark_proto::code;
use mintmark_proto::convert::entry::FULL_ENTRY_MASK;
use mintmark_proto::spire::entry as wire;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

pub use mintmark_cli_common::entries::{changes, document, field_formats, syntax_errors};

use self::document::{EntryDocument, SelectorDocument};
use self::field_formats::ExpiryArg;
use self::filter::FilterArgs;
use self::requests::BatchOutcomes;
use super::withdrawal::{Withdrawn, print_delays};

/// Subcommands of `mintmark entry`.
#[derive(Debug, Subcommand)]
pub enum EntryCommand {
    /// Register a workload, or several from a file.
    #[command(after_help = "\
Examples:
  mintmark entry create --parent-id spiffe://example.org/node/a \\
      --spiffe-id spiffe://example.org/web --selector unix:user:www-data
  mintmark entry create --file entries.yaml
  generate-entries | mintmark entry create --file -

The file is YAML or JSON. Its keys are the flag names, with underscores instead of hyphens:
  entries:
    - spiffe_id: spiffe://example.org/web
      parent_id: spiffe://example.org/node/a
      selectors: [\"unix:user:www-data\"]")]
    Create(CreateArgs),
    /// Show an entry.
    #[command(after_help = "\
An entry's `revision` increases with each change. A new entry may start above 1, because its revision exceeds those of
all deleted entries.

Example:
  mintmark entry show 6f1c… -o yaml")]
    Show {
        /// Entry ID, or a prefix or suffix of it.
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
    /// List entries, sorted by SPIFFE ID.
    #[command(after_help = "\
Examples:
  mintmark entry list
  mintmark entry list --scope /prod/payments --filter nginx
  mintmark entry list --selector unix:uid:1000 -o wide
  mintmark entry list --spiffe-id spiffe://example.org/web -o json
  mintmark entry list --consistency local         read this server's state, even without a quorum")]
    List(FilterArgs),
    /// Update an entry. Unspecified fields are left unchanged.
    #[command(after_help = "\
--selector replaces all of the entry's selectors, so repeat it for each selector to keep. --dns-name, --jwt-claim and
--federates-with replace their lists too, and an empty value clears them.

If a file specifies a `revision` and the entry has changed since, the update fails (exit code 6).

Examples:
  mintmark entry update 6f1c… --x509-svid-ttl 5m
  mintmark entry update 6f1c… --admin=false
  mintmark entry update 6f1c… --dns-name= --federates-with=
  mintmark entry update 6f1c… --key-type ml-dsa-65 --require-post-quantum
  mintmark entry update 6f1c… --jwt-claim team=payments --subject O=Example,OU=Payments
  mintmark entry update --file entries.yaml")]
    Update(UpdateArgs),
    /// Create or update entries to match files. Entries that already match are left unchanged.
    #[command(after_help = "\
Examples:
  mintmark entry apply -f entries/                 all YAML and JSON files in a directory
  mintmark entry apply -f entries/ --prune --dry-run
  generate-entries | mintmark entry apply -f -

Entries are matched by `id`, or otherwise by SPIFFE ID, parent and selectors. Changing the selectors in a file updates the
entry created from it, and processes that no longer match lose the identity. Changing the parent creates a new entry. The
old entry is kept and reported, as are entries that another user created with the same SPIFFE ID and the same parent or
selectors. If access to a secret depends on which entry you edited, the entry needs its `id`.

If a file specifies a `revision` and the entry has changed since, nothing is applied (exit code 6).")]
    Apply(apply::ApplyArgs),
    /// Show the differences between files and the cluster's entries.
    #[command(after_help = "\
Example:
  mintmark entry diff -f entries/ --prune

The exit code is 8 if they differ.")]
    Diff(apply::EntryFilesArgs),
    /// Print entries in the format accepted by `entry apply`.
    #[command(after_help = "\
Examples:
  mintmark entry export > entries.yaml
  mintmark entry export --parent-id spiffe://example.org/node/a -o json")]
    Export(FilterArgs),
    /// Delete entries. Agents drop their SVIDs within a second.
    #[command(after_help = "Example:\n  mintmark entry delete 6f1c… 90ab…")]
    Delete {
        /// Entry IDs, ID prefixes or suffixes, or SPIFFE IDs that match exactly one entry.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Count entries.
    #[command(
        after_help = "Example:\n  mintmark entry count --parent-id spiffe://example.org/node/a"
    )]
    Count(FilterArgs),
}

/// Flags that set the fields of an entry.
#[derive(Debug, Clone, Default, Args)]
pub struct FieldArgs {
    /// SPIFFE ID to issue to the workload.
    #[arg(long)]
    spiffe_id: Option<String>,
    /// SPIFFE ID of the parent: the agent, node alias or server authorized to serve this entry.
    /// Also accepts the forms that `entry list` shows: /PATH or agent:NAME.
    #[arg(long)]
    parent_id: Option<String>,
    /// Selector that the workload must match. Repeat to require several.
    #[arg(long = "selector", value_name = "KIND:VALUE")]
    selectors: Vec<String>,
    /// X.509-SVID TTL, such as 10m (default: the cluster setting).
    #[arg(long, value_name = "DURATION")]
    x509_svid_ttl: Option<Seconds>,
    /// JWT-SVID TTL (default: the cluster setting).
    #[arg(long, value_name = "DURATION")]
    jwt_svid_ttl: Option<Seconds>,
    /// Federated trust domain for the workload to trust, from `mintmark federation list`. Can be repeated.
    #[arg(long = "federates-with", value_name = "TRUST_DOMAIN")]
    federates_with: Vec<String>,
    /// DNS name to include in the X.509-SVID. Can be repeated up to 64 times.
    #[arg(long = "dns-name", value_name = "NAME")]
    dns_names: Vec<String>,
    /// Organisation and unit of the X.509-SVID, such as O=Example,OU=Payments. An empty value restores the default.
    /// Requires the admin role.
    #[arg(long, value_name = "NAME")]
    subject: Option<FixedSubject>,
    /// String claim to include in JWT-SVIDs. Can be repeated. For other JSON values, use `jwt_claims` in a file.
    /// Requires the admin role.
    #[arg(long = "jwt-claim", value_name = "NAME=VALUE")]
    jwt_claims: Vec<String>,
    /// Label that lets a workload distinguish between its SVIDs.
    #[arg(long)]
    hint: Option<String>,
    /// When the entry expires: a duration such as 8h, a date such as 2027-01-31, or a Unix timestamp in seconds.
    #[arg(long, value_name = "TIME")]
    expires_at: Option<ExpiryArg>,
    /// Key type of the X.509-SVID: ec-p256 (default), ec-p384, rsa-2048 or ml-dsa-65.
    /// ml-dsa-65 requires `mintmark cluster settings --pq full`.
    #[arg(long, value_name = "TYPE")]
    key_type: Option<KeyType>,
    /// Give the workload only ML-DSA roots, so that it rejects peers with classical certificates.
    /// Requires key type ml-dsa-65. Use `--require-post-quantum=false` to remove the requirement.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    require_post_quantum: Option<bool>,
    /// Allow this identity to administer the cluster. Use `--admin=false` to revoke this right.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    admin: Option<bool>,
    /// Set SPIRE's downstream flag. Downstream entries can be changed only by admins, and are not served to brokers.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    downstream: Option<bool>,
    /// Set SPIRE's store-SVID flag. Mintmark agents do not serve the entry's SVID to any workload.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    store_svid: Option<bool>,
}

/// Arguments of `mintmark entry create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    fields: FieldArgs,
    /// Entry ID (default: generated).
    #[arg(long)]
    entry_id: Option<String>,
    /// Read entries from a JSON or YAML file, or - for standard input.
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["FieldArgs", "entry_id"])]
    file: Option<PathBuf>,
}

/// Arguments of `mintmark entry update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Entry ID, or a prefix or suffix of it.
    #[arg(required_unless_present = "file")]
    id: Option<String>,
    #[command(flatten)]
    fields: FieldArgs,
    /// Read complete entries from a JSON or YAML file, or - for standard input.
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["FieldArgs", "id"])]
    file: Option<PathBuf>,
}

pub async fn run(mut command: EntryCommand, context: &Context) -> Result<(), Failure> {
    let parent = match &mut command {
        EntryCommand::Create(CreateArgs { fields, .. })
        | EntryCommand::Update(UpdateArgs { fields, .. }) => fields.parent_id.as_mut(),
        _ => None,
    };
    if let Some(parent) = parent {
        *parent = parents::resolve_parent(parent, context).await?;
    }
    // Parse first, so that mistakes in files are reported even if no server is reachable.
    let new = match &command {
        EntryCommand::Create(args) => args.entries(context)?,
        _ => Vec::new(),
    };
    let channel = context.args.connect_server(&context.host).await?;
    let mut client =
        EntryClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    if let EntryCommand::List(filter) | EntryCommand::Export(filter) | EntryCommand::Count(filter) =
        &mut command
    {
        filter.resolve(&channel, context).await?;
    }
    match command {
        EntryCommand::Create(args) => create(&mut client, new, args.file.as_deref(), context).await,
        EntryCommand::Show { id, freshness } => {
            let id = resolve_entry_id(&mut client, id).await?;
            let entry = get(&mut client, &id, "show the entry", freshness.consistency).await?;
            resource::print_one(entry.describe(), context).await
        }
        EntryCommand::List(filter) => {
            let mut entries = filter.list(&channel).await?;
            entries.sort_by(|one, other| one.spiffe_id.cmp(&other.spiffe_id));
            // Records are built one at a time, because there may be 100,000 entries.
            let mut names = Names::default();
            let parents = entries
                .iter()
                .filter_map(|one| Subject::parse(&one.parent_id));
            names.fetch(Vec::from_iter(parents), context).await;
            let wide = context.output.format() == OutputFormat::Wide;
            let records = entries
                .iter()
                .map(|one| one.describe().with_names(&names, wide));
            context.output.print_records(records, "entries")
        }
        EntryCommand::Update(args) => update(&mut client, args, context).await,
        EntryCommand::Apply(args) => apply::run(&args, context).await,
        EntryCommand::Diff(wanted) => apply::diff(&wanted, context).await,
        EntryCommand::Export(filter) => {
            let entries = filter.list(&channel).await?;
            export::print_entries(entries, context.output)
        }
        EntryCommand::Delete { ids } => delete(&mut client, channel, ids, context).await,
        EntryCommand::Count(filter) => {
            let count = filter.count(&channel).await?;
            context
                .output
                .print_record(&record! { "count": count => label("entries") })
        }
    }
}

async fn create(
    client: &mut EntryClient<Channel>,
    documents: Vec<EntryDocument>,
    file: Option<&Path>,
    context: &Context,
) -> Result<(), Failure> {
    let outcomes = requests::create(client, &documents, None, context).await?;
    let printed = OneOrList::of(file);
    let made = report(outcomes, &documents, "create", printed, context);
    warnings::print_warnings(&made.entries, context).await;
    made.failure
}

async fn update(
    client: &mut EntryClient<Channel>,
    args: UpdateArgs,
    context: &Context,
) -> Result<(), Failure> {
    let (documents, mask) = match (&args.file, &args.id) {
        (Some(path), _) => {
            let text = context.read_text(path)?;
            let documents = document::parse_entries(&path.display().to_string(), &text)?;
            (documents, FULL_ENTRY_MASK)
        }
        (None, Some(id)) => {
            let id = resolve_entry_id(client, id.clone()).await?;
            let operation = "update the entry";
            let mut entry = get(client, &id, operation, Consistency::Linearizable).await?;
            // Send only the given fields, to avoid overwriting concurrent changes to the others.
            let mask = args.fields.mask();
            if mask == types::EntryMask::default() {
                print_note("nothing to change: specify a field, such as --x509-svid-ttl 5m");
            }
            args.fields.change(&mut entry, context.now())?;
            (vec![entry], mask)
        }
        (None, None) => (Vec::new(), FULL_ENTRY_MASK),
    };
    if mask.selectors {
        documents.iter().try_for_each(advice::check_selectors)?;
    }
    let entries = documents
        .iter()
        .map(|entry| entry.to_wire_at_revision(entry.revision))
        .collect::<Result<Vec<_>, _>>()?;
    let outcomes = requests::update(client, entries, mask, context).await;
    let printed = OneOrList::of(args.file.as_deref());
    let changed = report(outcomes, &documents, "update", printed, context);
    warnings::print_warnings(&changed.entries, context).await;
    changed.failure
}

/// How to print entries. Input from a file is always printed as a list, even if it has one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OneOrList {
    One,
    List,
}

impl OneOrList {
    fn of(file: Option<&Path>) -> Self {
        file.map_or(Self::One, |_| Self::List)
    }
}

/// The entries that a command created or changed, and its first failure.
struct CommandReport {
    entries: Vec<EntryDocument>,
    failure: Result<(), Failure>,
}

/// Prints the successful results and returns them with the first failure.
fn report(
    outcomes: BatchOutcomes,
    asked: &[EntryDocument],
    verb: &str,
    printed: OneOrList,
    context: &Context,
) -> CommandReport {
    let mut failure = None;
    let entries = requests::collect_results(outcomes, asked, verb, &mut failure);
    let shown = match (entries.as_slice(), printed) {
        ([entry], OneOrList::One) => context.output.print_record(&entry.describe()),
        ([], _) => Ok(()),
        (entries, _) => context
            .output
            .print_records(entries.iter().map(EntryDocument::describe), "entries"),
    };
    CommandReport {
        entries,
        failure: shown.and(failure.map_or(Ok(()), Err)),
    }
}

/// Resolves an entry ID from a full ID, a prefix or suffix, or a SPIFFE ID that matches exactly one entry.
pub async fn resolve_entry_id(
    client: &mut EntryClient<Channel>,
    id_or_spiffe_id: String,
) -> Result<String, Failure> {
    let mut filter = wire::list_entries_request::Filter::default();
    let is_spiffe_id = id_or_spiffe_id.contains("://") && !id_or_spiffe_id.contains('…');
    if is_spiffe_id {
        filter.by_spiffe_id = Some(spiffe_id_to_wire("the entry", &id_or_spiffe_id)?);
    } else if !is_partial_id(&id_or_spiffe_id) {
        return Ok(id_or_spiffe_id);
    }
    let entries = requests::list(client, filter, Consistency::Linearizable).await?;
    let ids = entries.iter().map(|entry| &*entry.id);
    let found: Vec<&str> = ids
        .filter(|id| is_spiffe_id || matches_partial_id(id, &id_or_spiffe_id))
        .collect();
    if found.len() > 1 && is_spiffe_id {
        return Err(several_entries(&id_or_spiffe_id, &entries));
    }
    if found.is_empty() && is_spiffe_id {
        let what = format!("no entry found for {id_or_spiffe_id}");
        return Err(Failure::new(code::RPC_NOT_FOUND, what)
            .with_next_step("list the entries with `mintmark entry list`"));
    }
    resolve_unique_id(&id_or_spiffe_id, &found)
}

/// Builds the error for an ambiguous SPIFFE ID, listing the parent and selectors of each entry.
fn several_entries(spiffe_id: &str, entries: &[EntryDocument]) -> Failure {
    let described = entries.iter().map(EntryDocument::parent_and_selectors_line);
    let described: Vec<String> = described.collect();
    let what = format!("{} entries have the SPIFFE ID {spiffe_id}", described.len());
    Failure::new(code::AMBIGUOUS_ID, what)
        .with_reason(summarize(&described, "\n"))
        .with_next_step("specify the entry ID instead")
}

async fn get(
    client: &mut EntryClient<Channel>,
    id: &str,
    operation: &str,
    consistency: Consistency,
) -> Result<EntryDocument, Failure> {
    let asked = wire::GetEntryRequest {
        id: id.to_owned(),
        output_mask: None,
    };
    let entry = consistency
        .send_request(operation, asked, |asked| client.get_entry(asked))
        .await?;
    Ok(EntryDocument::from_wire(&entry))
}

async fn delete(
    client: &mut EntryClient<Channel>,
    channel: Channel,
    ids: Vec<String>,
    context: &Context,
) -> Result<(), Failure> {
    let mut whole = Vec::with_capacity(ids.len());
    for id in ids {
        whole.push(resolve_entry_id(client, id).await?);
    }
    // When several entries are given, skip any join token aliases, since they were probably included by accident.
    let (kept, ids) = match whole.len() {
        1 => (Vec::new(), whole),
        _ => whole.into_iter().partition(|id| is_join_token_alias(id)),
    };
    let (deleted, failure) = requests::delete(client, ids).await;
    if !deleted.is_empty() {
        context
            .output
            .print_record(&record! { "deleted": deleted => label("deleted") })?;
        if !context.output.is_machine_readable() {
            print_note("Workloads can use their current SVIDs until they expire.");
        }
        print_delays(Withdrawn::Entry, channel, context).await;
    }
    let Some(first) = kept.first() else {
        return failure;
    };
    let what = format!("{} node alias entries were not deleted", kept.len());
    let refused = Failure::new(code::ALIAS_NOT_DELETED, what)
        .with_reason("without them, no agent would serve the entries under these nodes")
        .with_next_step(format!(
            "if no entry needs the node, delete its alias separately: mintmark entry delete {first}"
        ));
    failure.and(Err(refused))
}

impl CreateArgs {
    /// Returns the entries to create.
    fn entries(&self, context: &Context) -> Result<Vec<EntryDocument>, Failure> {
        let now = context.now();
        let entries = match &self.file {
            Some(path) => {
                document::parse_entries(&path.display().to_string(), &context.read_text(path)?)?
            }
            None => vec![self.fields.clone().into_new(self.entry_id.clone(), now)?],
        };
        entries
            .iter()
            .try_for_each(|entry| advice::check_usable(entry, now))?;
        Ok(entries)
    }
}

impl FieldArgs {
    fn into_new(self, id: Option<String>, now: Timestamp) -> Result<EntryDocument, Failure> {
        let needed = [
            ("--parent-id", self.parent_id.is_some()),
            ("--spiffe-id", self.spiffe_id.is_some()),
            ("--selector", !self.selectors.is_empty()),
        ];
        let missing = needed.iter().filter(|(_, is_given)| !is_given);
        let missing: Vec<&str> = missing.map(|(flag, _)| *flag).collect();
        if !missing.is_empty() {
            let what = format!("an entry also requires {}", missing.join(", "));
            return Err(Failure::new(code::ENTRY_INCOMPLETE, what).with_next_step(
                "see `mintmark entry create --help`, or specify a file with --file",
            ));
        }
        let mut entry = EntryDocument {
            id: id.unwrap_or_default(),
            ..EntryDocument::default()
        };
        self.change(&mut entry, now)?;
        Ok(entry)
    }

    /// Returns the mask of the fields that were given.
    fn mask(&self) -> types::EntryMask {
        types::EntryMask {
            spiffe_id: self.spiffe_id.is_some(),
            parent_id: self.parent_id.is_some(),
            selectors: !self.selectors.is_empty(),
            x509_svid_ttl: self.x509_svid_ttl.is_some(),
            jwt_svid_ttl: self.jwt_svid_ttl.is_some(),
            federates_with: !self.federates_with.is_empty(),
            dns_names: !self.dns_names.is_empty(),
            hint: self.hint.is_some(),
            subject: self.subject.is_some(),
            jwt_claims: !self.jwt_claims.is_empty(),
            expires_at: self.expires_at.is_some(),
            admin: self.admin.is_some(),
            downstream: self.downstream.is_some(),
            store_svid: self.store_svid.is_some(),
            key_type: self.key_type.is_some(),
            require_post_quantum: self.require_post_quantum.is_some(),
            ..types::EntryMask::default()
        }
    }

    fn change(self, entry: &mut EntryDocument, now: Timestamp) -> Result<(), Failure> {
        if let Some(id) = self.spiffe_id {
            entry.spiffe_id = id;
        }
        if let Some(id) = self.parent_id {
            entry.parent_id = id;
        }
        if !self.selectors.is_empty() {
            entry.selectors = self
                .selectors
                .into_iter()
                .map(SelectorDocument::Text)
                .collect();
        }
        if let Some(ttl) = self.x509_svid_ttl {
            entry.x509_svid_ttl = ttl.0;
        }
        if let Some(ttl) = self.jwt_svid_ttl {
            entry.jwt_svid_ttl = ttl.0;
        }
        if !self.federates_with.is_empty() {
            entry.federates_with = list_or_none(self.federates_with);
        }
        if !self.dns_names.is_empty() {
            entry.dns_names = list_or_none(self.dns_names);
        }
        if let Some(subject) = self.subject {
            entry.subject = subject;
        }
        if !self.jwt_claims.is_empty() {
            entry.jwt_claims = parse_claims(&list_or_none(self.jwt_claims))?;
        }
        if let Some(hint) = self.hint {
            entry.hint = hint;
        }
        if let Some(expires_at) = self.expires_at {
            entry.expires_at = expires_at.resolve(now);
        }
        if let Some(key_type) = self.key_type {
            key_type.as_field().clone_into(&mut entry.key_type);
        }
        entry.require_post_quantum = self
            .require_post_quantum
            .unwrap_or(entry.require_post_quantum);
        entry.admin = self.admin.unwrap_or(entry.admin);
        entry.downstream = self.downstream.unwrap_or(entry.downstream);
        entry.store_svid = self.store_svid.unwrap_or(entry.store_svid);
        Ok(())
    }
}

fn parse_claims(flags: &[String]) -> Result<FixedClaims, Failure> {
    let invalid = |reason: String| {
        Failure::new(code::JWT_CLAIM_INVALID, "invalid --jwt-claim")
            .with_reason(reason)
            .with_next_step("correct the claim, as in `--jwt-claim team=payments`")
    };
    let mut pairs = Vec::new();
    for flag in flags {
        // An empty value is probably an unset variable, or an attempt to remove one claim.
        let pair = flag.split_once('=').filter(|(_, value)| !value.is_empty());
        let (name, value) = pair.ok_or_else(|| invalid(format!("{flag:?} is not NAME=VALUE")))?;
        pairs.push((name.to_owned(), value.into()));
    }
    FixedClaims::new(pairs).map_err(|error| invalid(error.to_string()))
}

/// A lone empty value clears a list. Among other values it is probably an unset variable, so validation rejects it.
fn list_or_none(values: Vec<String>) -> Vec<String> {
    if values == [""] { Vec::new() } else { values }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn flags_that_a_file_would_silence_are_refused() {
        let parses = |words: &[&str]| {
            let line = ["mintmark", "entry"].iter().chain(words);
            Cli::try_parse_from(line).is_ok()
        };
        assert!(parses(&["create", "--file", "f"]));
        assert!(parses(&["update", "--file", "f"]));
        for words in [
            &["create", "--file", "f", "--expires-at", "1900000000"][..],
            &["create", "--file", "f", "--entry-id", "x"],
            &["create", "--file", "f", "--spiffe-id", "spiffe://a/b"],
            &["update", "--file", "f", "--hint", "x"],
            &["update", "x", "--file", "f"],
        ] {
            assert!(!parses(words), "{words:?}");
        }
    }

    #[test]
    fn everything_that_a_new_entry_lacks_is_named_at_once() {
        let given = FieldArgs {
            spiffe_id: Some("spiffe://a/b".to_owned()),
            ..FieldArgs::default()
        };
        let refused = given.into_new(None, Timestamp::UNIX_EPOCH).unwrap_err();
        assert_eq!(refused.code(), code::ENTRY_INCOMPLETE);
        let words = refused.message().split([' ', ',']);
        let flags = Vec::from_iter(words.filter(|word| word.starts_with("--")));
        assert_eq!(flags, ["--parent-id", "--selector"]);
    }

    #[test]
    fn entries_for_one_identity_are_told_apart_by_their_parents() {
        let below = |id: &str, parent_id: &str| EntryDocument {
            id: id.to_owned(),
            parent_id: parent_id.to_owned(),
            selectors: vec![SelectorDocument::Text("unix:uid:1".to_owned())],
            ..EntryDocument::default()
        };
        let entries = [below("1", "spiffe://a/x"), below("2", "spiffe://a/y")];
        let refused = several_entries("spiffe://a/b", &entries).to_string();
        for line in [
            "1  unix:uid:1  below spiffe://a/x",
            "2  unix:uid:1  below spiffe://a/y",
        ] {
            assert!(refused.contains(line), "{refused}");
        }
    }

    #[test]
    fn an_entry_ends_at_a_time_or_after_one() {
        let now = Timestamp::from_unix_secs(1_000);
        let end = |text: &str| text.parse::<ExpiryArg>().map(|end| end.resolve(now).0);
        assert_eq!(end("8h"), Ok(1_000 + 8 * 3_600));
        assert_eq!(end("2027-01-01"), Ok(1_798_761_600));
        assert_eq!(end("0"), Ok(0));
        assert!(end("soon").unwrap_err().contains("8h"));
    }

    #[test]
    fn a_claim_from_a_flag_is_a_string() {
        let claims = parse_claims(&["b=1".into(), "a=x=y".into()]).unwrap();
        assert_eq!(claims.as_str(), r#"{"a":"x=y","b":"1"}"#);
        for flag in ["", "b", "b=", "sub=x", "a=2"] {
            let refused = parse_claims(&["a=1".into(), flag.into()]).unwrap_err();
            assert_eq!(refused.code(), code::JWT_CLAIM_INVALID);
        }
    }

    #[test]
    fn only_what_is_given_is_sent_in_an_update() {
        let given = FieldArgs {
            hint: Some("x".to_owned()),
            admin: Some(false),
            ..FieldArgs::default()
        };
        let expected = types::EntryMask {
            hint: true,
            admin: true,
            ..types::EntryMask::default()
        };
        assert_eq!(given.mask(), expected);
        let nothing = FieldArgs::default().mask();
        assert_eq!(nothing, types::EntryMask::default());
    }
}
