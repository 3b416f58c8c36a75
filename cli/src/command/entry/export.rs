//! `entry export`: prints entries in the format accepted by `entry apply`.
//!
//! Entries are sorted and server-managed fields are omitted, so the output changes only when an entry does. Entries
//! created by join tokens are omitted too, since they are of no use to another cluster.

use mintmark_cli_common::join_token::is_join_token_alias;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::failure::Failure;
use serde::Serialize;

use super::document::EntryDocument;
use super::field_formats::ExpiryTime;

#[derive(Serialize)]
struct File {
    entries: Vec<ExportedEntry>,
}

#[derive(Serialize)]
struct ExportedEntry {
    id: String,
    spiffe_id: String,
    parent_id: String,
    selectors: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    x509_svid_ttl: u32,
    #[serde(skip_serializing_if = "is_default")]
    jwt_svid_ttl: u32,
    #[serde(skip_serializing_if = "is_default")]
    dns_names: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    hint: String,
    #[serde(skip_serializing_if = "is_default")]
    federates_with: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    expires_at: i64,
    #[serde(skip_serializing_if = "is_default")]
    admin: bool,
    #[serde(skip_serializing_if = "is_default")]
    downstream: bool,
    #[serde(skip_serializing_if = "is_default")]
    store_svid: bool,
    #[serde(skip_serializing_if = "is_default")]
    disable_x509_svid_prefetch: bool,
    #[serde(skip_serializing_if = "is_default")]
    jwt_svid_include_jti: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<EntryDocument> for ExportedEntry {
    fn from(entry: EntryDocument) -> Self {
        let ExpiryTime(expires_at) = entry.expires_at;
        Self {
            selectors: entry.selectors.iter().map(ToString::to_string).collect(),
            id: entry.id,
            spiffe_id: entry.spiffe_id,
            parent_id: entry.parent_id,
            x509_svid_ttl: entry.x509_svid_ttl,
            jwt_svid_ttl: entry.jwt_svid_ttl,
            dns_names: entry.dns_names,
            hint: entry.hint,
            federates_with: entry.federates_with,
            expires_at,
            admin: entry.admin,
            downstream: entry.downstream,
            store_svid: entry.store_svid,
            disable_x509_svid_prefetch: entry.disable_x509_svid_prefetch,
            jwt_svid_include_jti: entry.jwt_svid_include_jti,
        }
    }
}

/// Prints the entries as JSON if requested, otherwise as YAML.
pub fn print_entries(mut entries: Vec<EntryDocument>, output: Output) -> Result<(), Failure> {
    entries.retain(|entry| !is_join_token_alias(&entry.id));
    entries.sort_by(|one, other| {
        (&one.spiffe_id, &one.parent_id, &one.id).cmp(&(
            &other.spiffe_id,
            &other.parent_id,
            &other.id,
        ))
    });
    let entries = entries.into_iter().map(ExportedEntry::from).collect();
    let format = match output.format() {
        OutputFormat::Json => OutputFormat::Json,
        _ => OutputFormat::Yaml,
    };
    Output::new(format).print_structured(&File { entries })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::entry::document::{self, SelectorDocument};

    #[test]
    fn what_is_exported_is_read_as_the_same_entry() {
        let entry = EntryDocument {
            id: "6f1c".to_owned(),
            spiffe_id: "spiffe://example.org/web".to_owned(),
            parent_id: "spiffe://example.org/node".to_owned(),
            selectors: vec![SelectorDocument::Text("unix:uid:1".to_owned())],
            expires_at: ExpiryTime(1_900_000_000),
            dns_names: vec!["web.example.org".to_owned()],
            hint: "no".to_owned(),
            admin: true,
            jwt_svid_include_jti: true,
            ..EntryDocument::default()
        };
        let file = File {
            entries: vec![entry.clone().into()],
        };
        let yaml = serde_saphyr::to_string(&file).unwrap();
        assert!(
            !yaml.contains("revision") && !yaml.contains("store_svid"),
            "{yaml}"
        );
        assert_eq!(document::parse_entries("export", &yaml).unwrap(), [entry]);
    }
}
