//! The `policy` section.

use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Names, Plan, Target, Values, Verb, fingerprint};
use crate::command::policy;

/// Ignores differences in line endings and trailing whitespace, which depend on the editor.
pub fn values(text: &str) -> Values {
    vec![("text", text.replace("\r\n", "\n").trim_end().to_owned())]
}

pub async fn plan(
    declared: Declared<String>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    if declared.is_empty() && !target.ownership.owns_all(Kind::Policy) {
        return Ok(());
    }
    let old = Some(policy::fetch(target.context).await?.text).filter(|text| !text.is_empty());
    if declared.is_empty() && old.is_some() {
        let deletion = Change {
            fingerprint: fingerprint(Kind::Policy, &values("")),
            ..Change::new(
                Kind::Policy,
                Verb::Delete,
                "",
                Action::Policy(String::new()),
            )
        };
        plan.prune(Kind::Policy, vec![deletion], 1);
    }
    let mut names = Names::default();
    for (file, text) in declared {
        names.insert("policy", &file)?;
        let name = format!("the policy in {file}");
        let new = policy::check_length(text, &name)?;
        // Check this before parsing, because parse errors quote the offending line and `policy_file` could point to a
        // credential.
        if !new
            .lines()
            .any(|one| one.trim_start().starts_with("package"))
        {
            return Err(invalid(&file, "its policy has no `package` line"));
        }
        let review = policy::review(&new, &name).await?;
        let compared = (old.as_deref().map(values), values(&new));
        match policy::accept(&review, &name, target.context).await {
            // A policy that is already in use must not block changes to other objects.
            Err(_) if compared.0.as_ref() == Some(&compared.1) => {
                for error in &review.errors {
                    print_note(&format!("warning: {name}: {error}"));
                }
            }
            accepted => accepted?,
        }
        if let Some(change) = plan.put(Kind::Policy, "", compared, Action::Policy(new)) {
            for (_, old, new) in &mut change.fields {
                (*old, *new) = differing_lines(old, new);
            }
        }
    }
    Ok(())
}

/// Strips the leading and trailing lines that the two texts have in common.
fn differing_lines(old: &str, new: &str) -> (String, String) {
    let (old, new) = (Vec::from_iter(old.lines()), Vec::from_iter(new.lines()));
    let (mut old, mut new) = (old.as_slice(), new.as_slice());
    while let ([a, old_rest @ ..], [b, new_rest @ ..]) = (old, new)
        && a == b
    {
        (old, new) = (old_rest, new_rest);
    }
    while let ([old_rest @ .., a], [new_rest @ .., b]) = (old, new)
        && a == b
    {
        (old, new) = (old_rest, new_rest);
    }
    (old.join("\n"), new.join("\n"))
}
