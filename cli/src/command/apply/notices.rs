//! Warns about access that a run leaves in place although the files do not account for it.

use mintmark_client::notice::print_note;

use super::plan::{Concern, Plan};
use crate::command::entry::document::EntryDocument;

/// Maximum number of objects that one warning lists.
const NAMED_MAX: usize = 10;

impl Concern {
    /// Returns the name in structured output, the problem and its remedy.
    pub fn texts(self) -> [&'static str; 3] {
        match self {
            Self::Unpruned => [
                "unpruned",
                "objects that are no longer in the files remain in the cluster",
                "Add --prune to delete them",
            ],
            Self::Undeclared => [
                "undeclared",
                "access that these files neither declare nor own stays in effect",
                "If you removed it from the files, revoke it by hand",
            ],
            Self::Unowned => [
                "unowned",
                "objects in the files have no recorded owner, so these files cannot prune them, but others may",
                "Add `adopt: true` to own them",
            ],
            Self::Moving => [
                "moving",
                "objects have not been taken over by their new owner yet",
                "Keep them in these files until then",
            ],
        }
    }
}

pub fn print(plan: &Plan) {
    for concern in [
        Concern::Unpruned,
        Concern::Undeclared,
        Concern::Unowned,
        Concern::Moving,
    ] {
        let all = Vec::from_iter(plan.notices.iter().filter(|one| one.concern == concern));
        let [_, problem, remedy] = concern.texts();
        let mut text = format!("warning: {problem} ({}). {remedy}:", all.len());
        // The limit is per kind, so that many entries cannot hide a grant.
        for kind in all.chunk_by(|a, b| a.kind == b.kind) {
            for one in kind.iter().take(NAMED_MAX) {
                text.push_str(
                    format!("\n  {}  {}  {}", one.kind.nouns().0, one.name, one.id).trim_end(),
                );
            }
            if kind.len() > NAMED_MAX {
                text.push_str("\n  … (-o json lists all)");
            }
        }
        if !all.is_empty() {
            print_note(&text);
        }
    }
    if let Some(warning) = describe_kept(&plan.kept) {
        print_note(&warning);
    }
}

/// Describes the entries that still grant an identity but are not in the files, and how to remove them.
fn describe_kept(kept: &[EntryDocument]) -> Option<String> {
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
