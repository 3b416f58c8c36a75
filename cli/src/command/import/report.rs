//! The result of an import or a dry run.

use std::collections::BTreeMap;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use serde::Serialize;

use crate::command::entry::document::EntryDocument;

/// Maximum number of names listed per reason.
const NAMED_MAX: usize = 5;

/// The outcome for every SPIRE record.
#[derive(Debug, Default, Serialize)]
pub struct ImportReport {
    pub dry_run: bool,
    /// SPIRE authorities that local workloads now trust.
    pub authorities: Vec<String>,
    /// Authorities of this cluster that SPIRE's workloads now trust.
    #[serde(rename = "given_authorities")]
    pub authorities_added_to_spire: Vec<String>,
    /// Imported authorities that SPIRE has revoked, and that local workloads no longer trust.
    pub revoked_authorities: Vec<String>,
    /// Names of the imported trust domains.
    pub federations: Vec<String>,
    pub entries: Vec<EntryDocument>,
    /// Number of records that already existed.
    pub unchanged: usize,
    /// Records that already exist with different contents.
    #[serde(rename = "different")]
    pub conflicts: Vec<String>,
    /// Records that cannot be imported, by reason.
    pub left_out: BTreeMap<String, Vec<String>>,
    /// Additional notes for the user.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl ImportReport {
    pub fn record_skipped(&mut self, item: impl Into<String>, reason: impl Into<String>) {
        let names = self.left_out.entry(reason.into()).or_default();
        names.push(item.into());
    }

    pub fn record_conflict(&mut self, description: String) {
        self.conflicts.push(description);
    }

    pub fn print(&self, context: &Context) -> Result<(), Failure> {
        match context.output.is_machine_readable() {
            true => context.output.print_structured(self)?,
            false => context.output.print_lines(&self.text())?,
        }
        for (why, names) in &self.left_out {
            print_note(&format!("skipped: {}\n  {why}", shortened(names)));
        }
        for note in &self.notes {
            print_note(note);
        }
        Ok(())
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        let verb = match self.dry_run {
            true => "would add",
            false => "added",
        };
        for id in &self.authorities {
            lines.push(format!("{verb}  authority {id} of SPIRE"));
        }
        for id in &self.authorities_added_to_spire {
            lines.push(format!("{verb}  authority {id} to SPIRE's bundle"));
        }
        for domain in &self.federations {
            lines.push(format!("{verb}  federation with {domain}"));
        }
        for entry in &self.entries {
            lines.push(format!("{verb}  {}  {}", entry.spiffe_id, entry.id));
        }
        let added = lines.len();
        let revoked = match self.dry_run {
            true => "would revoke",
            false => "revoked",
        };
        for id in &self.revoked_authorities {
            lines.push(format!(
                "{revoked}  authority {id}, which SPIRE has revoked"
            ));
        }
        for what in &self.conflicts {
            lines.push(format!("conflict, left unchanged  {what}"));
        }
        let left_out: usize = self.left_out.values().map(Vec::len).sum();
        lines.push(format!(
            "{verb}: {added}, already present: {}, different: {}, skipped: {left_out}",
            self.unchanged,
            self.conflicts.len()
        ));
        lines.join("\n")
    }
}

/// Formats the first few names, followed by a count of the rest.
pub fn shortened(names: &[String]) -> String {
    let first = names.iter().take(NAMED_MAX).cloned();
    let first = first.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_is_counted_and_named_once_for_each_reason() {
        let mut report = ImportReport::default();
        for number in 0..7 {
            report.record_skipped(format!("entry-{number}"), "it has expired");
        }
        report.federations.push("partner.example".to_owned());
        let text = report.text();
        assert!(
            text.starts_with("added  federation with partner.example\n"),
            "{text}"
        );
        assert!(
            text.ends_with("added: 1, already present: 0, different: 0, skipped: 7"),
            "{text}"
        );
        let named = shortened(&report.left_out["it has expired"]);
        assert!(named.ends_with("entry-4 and 2 more"), "{named}");
    }
}
