//! Finds and parses configuration files, and merges their documents.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_identity::entry::validate_owner;
use mintmark_identity::text::find_lookalike_character;
use mintmark_proto::code;
use mintmark_proto::header::EntryOrigin;
use mintmark_runtime::config::{YamlDocument, YamlError};
use serde::Deserialize;

use super::federations::FederationDocument;
use super::ownership::{Ownership, Source};
use super::plan::Kind;
use super::secrets::SecretDocument;
use super::{Options, invalid};
use crate::command::entry::document::{EntryDocument, parse_entries};
use crate::command::entry::field_formats::null_as_default;
use crate::command::entry::syntax_errors::describe_yaml_error;
use crate::command::grant::GrantFileEntry;
use crate::command::issuer::IssuerDocument;

/// Extensions of the files to read from a directory.
const EXTENSIONS: &[&str] = &["yaml", "yml", "json"];

/// Limits that abort a run that was pointed at the wrong directory. For reference, 100,000 entries take about 20 MiB.
const PATHS_MAX: usize = 200_000;
const DEPTH_MAX: usize = 16;
const BYTES_MAX: u64 = 128 * 1024 * 1024;

/// Keys whose default is less strict than a value, so that an unset template variable must not select it.
const NEVER_NULL: &[&str] = &[
    "owner",
    "moved_to",
    "until",
    "review_by",
    "scope",
    "expires_at",
    "entry_expiry",
    "require_post_quantum",
    "url",
    "audience",
    "keys",
    "keys_file",
    "policy",
    "policy_file",
];

/// A list of values, each paired with the name of the file that declares it.
pub type Declared<T> = Vec<(String, T)>;

/// One YAML document.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    owner: Option<String>,
    moved_from: Option<String>,
    moved_to: Option<String>,
    adopt: bool,
    #[serde(deserialize_with = "null_as_default")]
    exclusive: Vec<Kind>,
    #[serde(deserialize_with = "null_as_default")]
    settings: BTreeMap<String, Option<String>>,
    #[serde(deserialize_with = "null_as_default")]
    issuers: Vec<IssuerDocument>,
    #[serde(deserialize_with = "null_as_default")]
    federations: Vec<FederationDocument>,
    #[serde(deserialize_with = "null_as_default")]
    entries: Vec<EntryDocument>,
    #[serde(deserialize_with = "null_as_default")]
    grants: Vec<GrantFileEntry>,
    #[serde(deserialize_with = "null_as_default")]
    secrets: Vec<SecretDocument>,
    policy: Option<String>,
    policy_file: Option<PathBuf>,
}

/// The content of all files.
#[derive(Default)]
pub struct Files {
    pub ownership: Ownership,
    owner_file: String,
    /// A file that moves or adopts objects, which requires an owner.
    moving_file: Option<String>,
    pub settings: Declared<(String, String)>,
    pub issuers: Declared<IssuerDocument>,
    pub federations: Declared<FederationDocument>,
    pub entries: Vec<(Arc<Source>, EntryDocument)>,
    pub grants: Vec<(Arc<Source>, GrantFileEntry)>,
    pub secrets: Declared<SecretDocument>,
    pub policies: Declared<String>,
}

impl Files {
    fn has_only_entries(&self) -> bool {
        self.settings.is_empty()
            && self.issuers.is_empty()
            && self.federations.is_empty()
            && self.grants.is_empty()
            && self.secrets.is_empty()
            && self.policies.is_empty()
    }

    /// Rejects pruning if the files do not specify an owner or do not declare any objects.
    fn prepare_pruning(&mut self, options: &Options) -> Result<(), Failure> {
        if self.ownership.name.is_none() {
            if !options.is_entries_only {
                let what = "--prune needs to know which objects belong to the files";
                return Err(Failure::new(code::PRUNE_NEEDS_OWNER, what));
            }
            self.ownership.exclusive.push(Kind::Entries);
        }
        if self.has_only_entries() && self.entries.is_empty() {
            let what = "the files declare no objects, so --prune would delete everything they own";
            return Err(Failure::new(code::PRUNE_INPUT_EMPTY, what));
        }
        self.ownership.prune_scope.clone_from(&options.prune_scope);
        Ok(())
    }

    fn add_ownership(&mut self, file: &str, document: &Document) -> Result<(), Failure> {
        let Document {
            owner,
            moved_from,
            moved_to,
            exclusive,
            ..
        } = document;
        for name in [owner, moved_from, moved_to].into_iter().flatten() {
            validate_owner(name).map_err(|error| invalid(file, format!("{name:?}: {error}")))?;
        }
        match (moved_from.is_some() || document.adopt, moved_to.is_some()) {
            (true, true) => {
                let why = "`moved_to` cannot be combined with `moved_from` or `adopt`";
                return Err(invalid(file, why));
            }
            (false, false) => {}
            _ => self.moving_file = Some(file.to_owned()),
        }
        if exclusive.contains(&Kind::Settings) {
            let why = "settings are never deleted, so they cannot be `exclusive`";
            return Err(invalid(file, why));
        }
        self.ownership.exclusive.extend(exclusive);
        self.ownership.predecessors.extend(moved_from.clone());
        match (owner, &self.ownership.name) {
            (Some(owner), Some(other)) if owner != other => {
                let why = format!(
                    "its owner is {owner}, but the owner of {} is {other}. Apply each owner's files separately",
                    self.owner_file
                );
                return Err(invalid(file, why));
            }
            (Some(_), None) => {
                (self.ownership.name, self.owner_file) = (owner.clone(), file.to_owned())
            }
            _ => {}
        }
        Ok(())
    }
}

/// Reads the given files, and the YAML and JSON files under the given directories.
pub fn read(options: &Options, context: &Context) -> Result<Files, Failure> {
    let mut reader = Reader {
        context,
        options,
        files: Files::default(),
        seen: BTreeSet::new(),
        attachments: BTreeSet::new(),
        skipped: Vec::new(),
        bytes: 0,
    };
    let mut all = Vec::new();
    for path in &options.paths {
        let is_repeated = reader.seen.contains(&resolved(path));
        let mut found = Vec::new();
        reader.find(path, 0, &mut found)?;
        if found.is_empty() && !is_repeated {
            let what = format!("{} contains no YAML or JSON file", path.display());
            return Err(Failure::new(code::FILE_UNREADABLE, what)
                .with_next_step("specify the directory that contains the files"));
        }
        let origin = EntryOrigin::from_path(&std::path::absolute(path).unwrap_or_default());
        reader.files.ownership.origins.push(origin);
        all.extend(found.into_iter().map(|path| (path, origin)));
    }
    // A JSON file that a YAML file refers to, such as a key set, is not itself configuration.
    let (json, yaml): (Vec<_>, Vec<_>) =
        all.iter().partition(|one| has_extension(&one.0, &["json"]));
    for (path, origin) in yaml.into_iter().chain(json) {
        if !reader.attachments.contains(&resolved(path)) {
            let text = reader.read_text(path)?;
            for document in parse(&path.display().to_string(), &text, options)? {
                reader.add(path, *origin, document)?;
            }
        }
    }
    let mut files = reader.files;
    if let (Some(file), None) = (&files.moving_file, &files.ownership.name) {
        return Err(invalid(
            file,
            "`moved_from`, `moved_to` and `adopt` require an `owner`",
        ));
    }
    if options.prune {
        files.prepare_pruning(options)?;
        let is_unread = |path: &&PathBuf| !reader.seen.contains(&resolved(path));
        if let (Some(path), Some(_)) =
            (reader.skipped.iter().find(is_unread), &files.ownership.name)
        {
            let what = format!(
                "{} was not searched, so --prune was refused",
                path.display()
            );
            return Err(Failure::new(code::PRUNE_INPUT_EMPTY, what)
                .with_reason("it may declare more of this owner's entries")
                .with_next_step(
                    "pass it with another --file, or pass only the files that you mean",
                ));
        }
    }
    Ok(files)
}

/// Builds the error for an empty file or directory, whose objects would be pruned.
fn incomplete(name: &str) -> Failure {
    let what = format!("{name} declares nothing, so --prune was refused");
    Failure::new(code::PRUNE_INPUT_EMPTY, what)
        .with_reason("the checkout may be incomplete, or a template may have failed")
        .with_next_step("restore or remove it. A placeholder file needs the line `entries: []`")
}

struct Reader<'a> {
    context: &'a Context,
    options: &'a Options,
    files: Files,
    /// Resolved paths, so that symlinks cause neither loops nor duplicates.
    seen: BTreeSet<PathBuf>,
    attachments: BTreeSet<PathBuf>,
    /// The subdirectories that were not searched.
    skipped: Vec<PathBuf>,
    bytes: u64,
}

impl Reader<'_> {
    fn find(&mut self, path: &Path, depth: usize, found: &mut Vec<PathBuf>) -> Result<(), Failure> {
        let name = path.display().to_string();
        if depth > DEPTH_MAX || self.seen.len() >= PATHS_MAX {
            let why = format!("the limits are {PATHS_MAX} files and {DEPTH_MAX} directory levels");
            return Err(invalid(&name, why));
        }
        let listed = self.context.host.disk.list(path);
        let is_wanted = depth == 0 || has_extension(path, EXTENSIONS);
        match listed {
            // `entry apply` does not search subdirectories.
            Ok(_) if self.options.is_entries_only && depth > 0 => {
                self.skipped.push(path.to_owned())
            }
            _ if self.options.is_entries_only && !is_wanted => {}
            Ok(mut names) if name != "-" => {
                // Hidden files include editors' lock files, `.git`, and the internals of a mounted ConfigMap.
                names.retain(|name| !name.starts_with('.'));
                names.sort();
                if names.is_empty() && depth > 0 && self.options.prune {
                    return Err(incomplete(&name));
                }
                if self.seen.insert(resolved(path)) {
                    for name in names {
                        self.find(&path.join(name), depth.saturating_add(1), found)?;
                    }
                }
            }
            // Silently skipping an unreadable directory or a broken symlink could cause the objects declared there to
            // be pruned.
            Err(error) if !is_wanted && error.kind() != std::io::ErrorKind::NotADirectory => {
                let what = format!("cannot read {name}");
                return Err(Failure::new(code::FILE_UNREADABLE, what).with_cause(&error));
            }
            _ if is_wanted && self.seen.insert(resolved(path)) => found.push(path.to_owned()),
            _ => {}
        }
        Ok(())
    }

    fn read_text(&mut self, path: &Path) -> Result<String, Failure> {
        let text = self.context.read_text(path)?;
        self.bytes = self.bytes.saturating_add(text.len() as u64);
        if self.bytes > BYTES_MAX {
            let why = format!(
                "the total size of the files exceeds {} MiB",
                BYTES_MAX >> 20
            );
            return Err(invalid(&path.display().to_string(), why));
        }
        Ok(text.replace("\r\n", "\n"))
    }

    /// Returns the text specified inline under `key`, or the contents of the file specified by `key_file`, which is
    /// resolved relative to `path`.
    fn attachment(
        &mut self,
        path: &Path,
        key: &str,
        (inline, file): (Option<String>, Option<PathBuf>),
    ) -> Result<Option<String>, Failure> {
        let Some(file) = file else {
            return Ok(inline);
        };
        let name = path.display().to_string();
        if inline.is_some() {
            return Err(invalid(
                &name,
                format!("specify `{key}` or `{key}_file`, not both"),
            ));
        }
        let file = path.parent().unwrap_or(path).join(file);
        self.attachments.insert(resolved(&file));
        self.read_text(&file)
            .map(Some)
            .map_err(|e| e.in_file(&name))
    }

    fn add(
        &mut self,
        path: &Path,
        origin: EntryOrigin,
        mut document: Document,
    ) -> Result<(), Failure> {
        let name = path.display().to_string();
        self.files.add_ownership(&name, &document)?;
        for one in &mut document.issuers {
            one.keys = self.attachment(path, "keys", (one.keys.take(), one.keys_file.take()))?;
        }
        for one in &mut document.federations {
            let given = (one.bundle.take(), one.bundle_file.take());
            one.bundle = self.attachment(path, "bundle", given)?;
        }
        let policy = self.attachment(path, "policy", (document.policy, document.policy_file))?;
        let files = &mut self.files;
        // A template with an unset variable must not clear a setting, such as the sign-in provider.
        if let Some((key, _)) = document.settings.iter().find(|(_, value)| value.is_none()) {
            let why = format!("`{key}` has no value. To clear it, set it to \"\"");
            return Err(invalid(&name, why));
        }
        let settings = document.settings.into_iter();
        let settings = settings.map(|(key, value)| (key, value.unwrap_or_default()));
        declare(&mut files.settings, &name, settings);
        declare(&mut files.issuers, &name, document.issuers);
        declare(&mut files.federations, &name, document.federations);
        let source = Arc::new(Source {
            file: name.clone(),
            origin,
            moved_from: document.moved_from,
            moved_to: document.moved_to,
            adopt: document.adopt,
        });
        for entry in document.entries {
            files.entries.push((Arc::clone(&source), entry));
        }
        for grant in document.grants {
            files.grants.push((Arc::clone(&source), grant));
        }
        declare(&mut files.secrets, &name, document.secrets);
        declare(&mut files.policies, &name, policy);
        if self.options.is_entries_only && !files.has_only_entries() {
            let why = "it declares more than entries, so it needs `mintmark apply`";
            return Err(invalid(&name, why));
        }
        Ok(())
    }
}

fn declare<T>(all: &mut Declared<T>, file: &str, values: impl IntoIterator<Item = T>) {
    all.extend(values.into_iter().map(|value| (file.to_owned(), value)));
}

fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let own = path.extension().unwrap_or_default();
    extensions.iter().any(|one| own.eq_ignore_ascii_case(one))
}

/// Parses a file in the `apply` format, or in any format that `entry create` accepts.
fn parse(name: &str, text: &str, options: &Options) -> Result<Vec<Document>, Failure> {
    let parsed = match YamlDocument::parse_all(text) {
        Ok(documents) => {
            check_complete(name, text, &documents, options)?;
            documents.iter().map(YamlDocument::read).collect()
        }
        Err(error) => Err(error),
    };
    let is_bare = text.contains("selector") && !text.contains("entries");
    parsed.or_else(|error| match parse_entries(name, text) {
        Ok(entries) => Ok(vec![Document {
            entries,
            ..Document::default()
        }]),
        Err(failure) if is_bare || (options.is_entries_only && !text.contains("owner:")) => {
            Err(failure)
        }
        Err(_) => Err(invalid(name, describe(&error, text))),
    })
}

/// Rejects the typical results of a failed template or redirection.
fn check_complete(
    name: &str,
    text: &str,
    documents: &[YamlDocument],
    options: &Options,
) -> Result<(), Failure> {
    if text.trim().is_empty() {
        return Err(invalid(
            name,
            "it is empty, possibly because a redirection failed",
        ));
    }
    if let Some((line, key)) = documents.iter().find_map(|one| one.find_null(NEVER_NULL)) {
        let why = format!("line {line}: `{key}` has no value. Set one, or remove the key");
        return Err(invalid(name, why));
    }
    if options.prune && documents.iter().all(YamlDocument::is_blank) {
        Err(incomplete(name))
    } else {
        Ok(())
    }
}

fn describe(error: &YamlError, text: &str) -> String {
    let why = describe_yaml_error(error);
    let mut near = (1..)
        .zip(text.lines())
        .filter(|(number, _)| error.line.abs_diff(*number) < 2);
    match near.find_map(|(number, line)| Some((number, find_lookalike_character(line)?))) {
        Some((number, odd)) => format!("{why}\nline {number} has {odd}"),
        None => why,
    }
}
