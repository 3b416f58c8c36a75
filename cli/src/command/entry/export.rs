//! `entry export`: prints entries in the format accepted by `entry apply`.
//!
//! Entries are sorted and server-managed fields are omitted, so the output changes only when an entry does. Entries
//! created by join tokens are omitted too, since they are of no use to another cluster.

use mintmark_cli_common::join_token::is_join_token_alias;
use mintmark_cli_common::output::{Output, OutputFormat, Record};
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use serde::{Serialize, Serializer};

use super::document::EntryDocument;

/// An entry with server-managed and default-valued fields omitted.
pub struct ExportedEntry<'a>(pub &'a EntryDocument);

impl Serialize for ExportedEntry<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(entry) = self;
        let record = record! {
            "id": entry.id;
            "spiffe_id": entry.spiffe_id;
            "parent_id": entry.parent_id;
            "selectors": entry.selector_texts();
            "x509_svid_ttl": entry.x509_svid_ttl => omit_empty;
            "jwt_svid_ttl": entry.jwt_svid_ttl => omit_empty;
            "dns_names": entry.dns_names => omit_empty;
            "subject": entry.subject => omit_empty;
            "jwt_claims": entry.jwt_claims => omit_empty;
            "hint": entry.hint => omit_empty;
            "federates_with": entry.federates_with => omit_empty;
            "expires_at": entry.expires_at => omit_empty;
            "key_type": entry.key_type => omit_empty;
            "require_post_quantum": entry.require_post_quantum => omit_empty;
            "admin": entry.admin => omit_empty;
            "downstream": entry.downstream => omit_empty;
            "store_svid": entry.store_svid => omit_empty;
            "disable_x509_svid_prefetch": entry.disable_x509_svid_prefetch => omit_empty;
            "jwt_svid_include_jti": entry.jwt_svid_include_jti => omit_empty;
        };
        record.serialize(serializer)
    }
}

/// Removes entries created by join tokens and sorts the rest.
pub fn select_and_sort(entries: &mut Vec<EntryDocument>) {
    entries.retain(|entry| !is_join_token_alias(&entry.id));
    entries.sort_by(|one, other| {
        (&one.spiffe_id, &one.parent_id, &one.id).cmp(&(
            &other.spiffe_id,
            &other.parent_id,
            &other.id,
        ))
    });
}

pub fn print_entries(mut entries: Vec<EntryDocument>, output: Output) -> Result<(), Failure> {
    select_and_sort(&mut entries);
    let file = record! { "entries": Vec::from_iter(entries.iter().map(ExportedEntry)) };
    print_file(&file, output)
}

/// Prints a file as JSON if requested, otherwise as YAML.
pub fn print_file(file: &Record, output: Output) -> Result<(), Failure> {
    let format = match output.format() {
        OutputFormat::Json => OutputFormat::Json,
        _ => OutputFormat::Yaml,
    };
    Output::new(format).print_record(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::entry::document::{self, SelectorDocument};
    use crate::command::entry::field_formats::ExpiryTime;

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
            subject: r"O=Example\, Inc.".parse().unwrap(),
            jwt_claims: r#"{"a":["no","1","null","",-1,false,[]],"1":{"<<":{}}}"#
                .parse()
                .unwrap(),
            jwt_svid_include_jti: true,
            ..EntryDocument::default()
        };
        let file = record! { "entries": [ExportedEntry(&entry)] };
        let yaml = serde_saphyr::to_string(&file).unwrap();
        assert!(
            !yaml.contains("revision") && !yaml.contains("store_svid"),
            "{yaml}"
        );
        assert_eq!(document::parse_entries("export", &yaml).unwrap(), [entry]);
    }
}
