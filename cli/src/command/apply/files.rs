//! Finds and parses configuration files, and merges their documents.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::text::find_lookalike_character;
use mintmark_proto::header::EntryOrigin;
use serde::Deserialize;

use super::federations::FederationDocument;
use super::invalid;
use super::plan::{Kind, Ownership};
use super::secrets::SecretDocument;
use crate::command::entry::document::{EntryDocument, for_length, parse_entries};
use crate::command::entry::field_formats::null_as_default;
use crate::command::entry::syntax_errors::describe_yaml_error;
use crate::command::grant::GrantFileEntry;
use crate::command::issuer::IssuerDocument;

/// Extensions of the files to read from a directory.
pub const EXTENSIONS: &[&str] = &["yaml", "yml", "json"];

/// Limits that abort a run that was pointed at the wrong directory. For reference, 100,000 entries take about 20 MiB.
const PATHS_MAX: usize = 200_000;
const DEPTH_MAX: usize = 16;
const BYTES_MAX: u64 = 128 * 1024 * 1024;

/// A list of values, each paired with the name of the file that declares it.
pub type Declared<T> = Vec<(String, T)>;

/// One YAML document.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    owner: Option<String>,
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
    owner: Option<(String, String)>,
    exclusive: BTreeSet<Kind>,
    pub settings: Declared<(String, String)>,
    pub issuers: Declared<IssuerDocument>,
    pub federations: Declared<FederationDocument>,
    pub entries: Declared<EntryDocument>,
    pub grants: Declared<GrantFileEntry>,
    pub secrets: Declared<SecretDocument>,
    pub policies: Declared<String>,
}

impl Files {
    /// If no `owner` is set, new entries are assigned the same IDs that `entry apply` would generate.
    pub fn ownership(&self, paths: &[PathBuf]) -> Ownership {
        let path = match &self.owner {
            Some((_, owner)) => Some(PathBuf::from(owner)),
            None => paths.first().and_then(|one| std::path::absolute(one).ok()),
        };
        Ownership {
            origin: EntryOrigin::from_path(&path.unwrap_or_default()),
            is_named: self.owner.is_some(),
            exclusive: self.exclusive.clone(),
        }
    }

    /// Rejects pruning if the files do not specify an owner or do not declare any objects.
    pub fn check_prunable(&self) -> Result<(), Failure> {
        if self.owner.is_none() {
            let what = "--prune needs to know which objects belong to the files";
            return Err(Failure::new("MM-3834", Exit::Usage, what));
        }
        let counts = [
            self.settings.len(),
            self.issuers.len(),
            self.federations.len(),
            self.entries.len(),
            self.grants.len(),
            self.secrets.len(),
            self.policies.len(),
        ];
        if counts.iter().all(|count| *count == 0) {
            let what = "the files declare no objects, so --prune would delete everything they own";
            return Err(Failure::new("MM-3208", Exit::Usage, what));
        }
        Ok(())
    }

    fn set_owner(&mut self, file: &str, owner: String) -> Result<(), Failure> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if !owner.starts_with(char::is_alphanumeric) || !owner.chars().all(is_allowed) {
            let why = "`owner` must start with a letter or digit, and contain only letters, digits, dots, hyphens \
                 and underscores";
            return Err(invalid(file, why));
        }
        match self.owner.get_or_insert((file.to_owned(), owner.clone())) {
            (other_file, other) if *other != owner => Err(invalid(
                file,
                format!(
                    "its owner is {owner}, but the owner of {other_file} is {other}. Apply each owner's files \
                     separately"
                ),
            )),
            _ => Ok(()),
        }
    }
}

/// Reads the given files, and the YAML and JSON files under the given directories.
pub fn read(paths: &[PathBuf], context: &Context) -> Result<Files, Failure> {
    let mut reader = Reader {
        context,
        files: Files::default(),
        seen: BTreeSet::new(),
        attachments: BTreeSet::new(),
        bytes: 0,
    };
    let mut found = Vec::new();
    for path in paths {
        let is_repeated = reader.seen.contains(&resolved(path));
        let before = found.len();
        reader.find(path, 0, &mut found)?;
        if found.len() == before && !is_repeated {
            let what = format!("{} contains no YAML or JSON file", path.display());
            return Err(Failure::new("MM-3003", Exit::Usage, what)
                .with_next_step("specify the directory that contains the files"));
        }
    }
    // A JSON file that a YAML file refers to, such as a key set, is not itself configuration.
    found.sort_by_key(|path| has_extension(path, &["json"]));
    for path in found {
        if !reader.attachments.contains(&resolved(&path)) {
            let text = reader.read_text(&path)?;
            for document in parse(&path.display().to_string(), &text)? {
                reader.add(&path, document)?;
            }
        }
    }
    Ok(reader.files)
}

struct Reader<'a> {
    context: &'a Context,
    files: Files,
    /// Resolved paths, so that symlinks cause neither loops nor duplicates.
    seen: BTreeSet<PathBuf>,
    attachments: BTreeSet<PathBuf>,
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
            Ok(mut names) if name != "-" => {
                // Hidden files include editors' lock files, `.git`, and the internals of a mounted ConfigMap.
                names.retain(|name| !name.starts_with('.'));
                names.sort();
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
                return Err(Failure::new("MM-3003", Exit::Usage, what).with_cause(&error));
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

    fn add(&mut self, path: &Path, mut document: Document) -> Result<(), Failure> {
        for one in &mut document.issuers {
            one.keys = self.attachment(path, "keys", (one.keys.take(), one.keys_file.take()))?;
        }
        for one in &mut document.federations {
            let given = (one.bundle.take(), one.bundle_file.take());
            one.bundle = self.attachment(path, "bundle", given)?;
        }
        let policy = self.attachment(path, "policy", (document.policy, document.policy_file))?;
        let (files, name) = (&mut self.files, path.display().to_string());
        if let Some(owner) = document.owner {
            files.set_owner(&name, owner)?;
        }
        if document.exclusive.contains(&Kind::Settings)
            || document.exclusive.contains(&Kind::Secrets)
        {
            return Err(invalid(
                &name,
                "settings and secrets are never deleted, so they cannot be `exclusive`",
            ));
        }
        files.exclusive.extend(document.exclusive);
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
        declare(&mut files.entries, &name, document.entries);
        declare(&mut files.grants, &name, document.grants);
        declare(&mut files.secrets, &name, document.secrets);
        declare(&mut files.policies, &name, policy);
        Ok(())
    }
}

fn declare<T>(all: &mut Declared<T>, file: &str, values: impl IntoIterator<Item = T>) {
    all.extend(values.into_iter().map(|value| (file.to_owned(), value)));
}

fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

pub fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let own = path.extension().unwrap_or_default();
    extensions.iter().any(|one| own.eq_ignore_ascii_case(one))
}

/// Parses a file in the `apply` format, or in any format that `entry apply` accepts.
fn parse(name: &str, text: &str) -> Result<Vec<Document>, Failure> {
    if text.trim().is_empty() {
        return Err(invalid(
            name,
            "it is empty, possibly because a redirection failed",
        ));
    }
    let parsed = serde_saphyr::from_multiple_with_options(text, for_length(text.len()));
    parsed.or_else(|error| match parse_entries(name, text) {
        Ok(entries) => Ok(vec![Document {
            entries,
            ..Document::default()
        }]),
        Err(failure) if text.contains("selector") && !text.contains("entries") => Err(failure),
        Err(_) => {
            let mut why = describe_yaml_error(&error);
            let line = error.location().map_or(0, |place| place.line());
            let near = (1..).zip(text.lines());
            let mut near = near.filter(|(number, _)| line.abs_diff(*number) < 2);
            if let Some((number, odd)) =
                near.find_map(|(number, line)| Some((number, find_lookalike_character(line)?)))
            {
                why.push_str(&format!("\nline {number} has {odd}"));
            }
            Err(invalid(name, why))
        }
    })
}
