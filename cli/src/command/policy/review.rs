//! Checks a new policy through static analysis and by evaluating it against sample events.

use mintmark_events::site_policy::{PolicyEvent, PolicyReview};
use mintmark_proto::code;

use super::input::samples;
use super::lint::{lint, rule_name, suggestion};
use super::rego::LoadedPolicy;

pub fn review_policy(text: String) -> Result<PolicyReview, String> {
    let mut policy = LoadedPolicy::load(text)?;
    let module = policy.module().ok_or("it has no rules")?;
    let mut review = lint(&module);
    if !review.errors.is_empty() {
        return Ok(review);
    }
    if let Err(mut error) = policy.judge(&PolicyEvent::empty()) {
        if let Some((_, rest)) = error.rsplit_once("undefined variable `") {
            let mut names = Vec::from_iter(module.policy.iter().map(|rule| rule_name(rule)));
            names.push("input".to_owned());
            let hint = suggestion(rest.split('`').next().unwrap_or_default(), &names);
            error.push_str(&hint);
        } else {
            error.extend(review.warnings.iter().map(|one| format!("; {one}")));
        }
        return Err(error);
    }
    let failure = samples().into_iter().find_map(|event| {
        let error = policy.judge(&event).err()?;
        let action = event.action;
        Some(format!(
            "{}. This would deny an ordinary `{action}` with {}",
            summarize(&error),
            code::POLICY_FAILED
        ))
    });
    review.warnings.extend(failure);
    Ok(review)
}

/// Reduces an interpreter error, which quotes the source, to its innermost line number and cause.
fn summarize(error: &str) -> String {
    let line = error
        .rsplit_once("--> policy:")
        .and_then(|(_, rest)| rest.split(':').next());
    let cause = error.rsplit("error: ").next().unwrap_or(error).trim();
    line.map_or_else(|| cause.to_owned(), |line| format!("line {line}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(rules: &str) -> Result<PolicyReview, String> {
        review_policy(format!("package mintmark\n{rules}\n"))
    }

    /// Reviews a condition that no sample event reaches.
    fn review_condition(condition: &str) -> PolicyReview {
        let rule = format!("deny contains \"no\" if {{ input.hour == 5; {condition} }}");
        review(&rule).unwrap_or_else(|error| panic!("{condition}: {error}"))
    }

    fn assert_one(found: &[String], expected: &str) {
        assert!(
            matches!(found, [one] if one.contains(expected)),
            "{expected}: {found:?}"
        );
    }

    #[test]
    fn a_call_that_always_fails_is_an_error() {
        for (condition, expected) in [
            (
                "starts_with(input.action, \"e\")",
                "line 2: unknown function `starts_with`; did you mean `startswith`?",
            ),
            ("http.send({})", "lists the built-in functions"),
            ("rand.intn(\"a\", 2) == 1", "`rand.intn`"),
            ("count([x | x := crypto.md5(\"a\")]) > 0", "`crypto.md5`"),
            ("contains(input.action)", "1 instead of 2"),
            ("regex.match(\"(\", input.action)", "unclosed group"),
            ("glob.match(\"[\", [], input.action)", "valid glob"),
        ] {
            let review = review_condition(condition);
            assert_one(&review.errors, expected);
            assert!(review.rejection(u32::MAX).is_some());
        }
    }

    #[test]
    fn a_condition_that_can_never_match_is_a_warning() {
        for (condition, expected) in [
            ("input.entry.selector", "`selectors`?"),
            ("input.spiffe_id", "`input.entry.spiffe_id`?"),
            ("e := input.old_entry; e[\"dns_name\"]", "`dns_names`?"),
            ("object.get(input.grant, \"untill\", \"\")", "`until`?"),
            ("input.after.dns_name", "`dns_names`?"),
            ("input.after.ttl.ca", "input.after[\"ttl."),
            ("some s in input.entry.selectors; s.type", "is a string"),
            ("input.action == \"entry.craete\"", "\"entry.create\"?"),
            (
                "input.action in {\"entry.create\", \"entry.delete\"}",
                "not subject",
            ),
            (
                "startswith(input.action, \"entries.\")",
                "never starts with",
            ),
            ("input.weekday != \"sunday\"", "\"Sunday\"?"),
            ("input.grant.role == \"owner\"", "admin, security"),
            ("input.hour > \"17\"", "is a number"),
            ("input.entry.admin == \"true\"", "is a boolean"),
            ("input.entry.selectors == \"unix:uid:0\"", "is an array"),
            ("\"unix:uid:root\" in input.entry.selectors", "is a number"),
            ("\"payments\" in input.entry.spiffe_id", "has no elements"),
            (
                "every id in input.leads_to { startswith(id, \"/payments\") }",
                "spiffe://",
            ),
            ("data.teams[input.actor]", "always undefined"),
        ] {
            let review = review_condition(condition);
            assert_one(&review.warnings, expected);
            assert_eq!(review.rejection(0), None);
        }
    }

    #[test]
    fn rules_without_effect_and_failures_on_ordinary_actions_are_warnings() {
        for (rules, expected) in [
            (
                "denny contains \"x\" if true",
                "line 3: the rule `denny` has no effect; did you mean `deny`?",
            ),
            ("default allow := false", "cannot allow"),
            ("unused if crypto.md5(\"a\")", "`unused` has no effect"),
            (
                "approvals contains \"2\" if input.hour == 5",
                "must contain a number",
            ),
            (
                "bad := {\"key.craete\"}\napprovals contains 1 if input.action in bad",
                "\"key.create\"?",
            ),
            (
                "approvals contains 1 if contains(input.entry.selectors, \"root\")",
                "ordinary `entry.create`",
            ),
            (
                "approvals contains 1 if time.parse_rfc3339_ns(input.grant.until) > 0",
                "ordinary `grant.create`",
            ),
        ] {
            let review = review(&format!("deny contains \"no\" if false\n{rules}")).unwrap();
            assert_one(&review.warnings, expected);
            assert_eq!(review.errors, [""; 0]);
        }
    }

    #[test]
    fn a_misspelled_rule_gets_a_suggestion() {
        let undefined = review("payments if true\ndeny contains \"x\" if paymnts");
        assert!(undefined.unwrap_err().contains("did you mean `payments`?"));
        let only = review("denny contains \"x\" if true");
        assert!(only.unwrap_err().contains("did you mean `deny`?"));
    }

    #[test]
    fn calls_that_release_0_3_lacks_wait_for_the_end_of_the_upgrade() {
        for condition in [
            "glob.match(\"a\", [], input.action)",
            r"regex.match(`\d`, input.action)",
        ] {
            let review = review_condition(condition);
            assert!(review.rejection(5).unwrap().contains("finish-upgrade"));
            assert_eq!(review.rejection(7), None);
        }
    }

    #[test]
    fn correct_policies_have_no_findings() {
        let idioms = r#"
import rego.v1
import input.entry as new

limits.dns := 3
default is_team(_) := false
is_team(id) if startswith(id, "spiffe://example.org/team/")
grant := input.grant
size(grant) := count(grant.members)
level := 2 if new.admin else := 1

deny contains message if {
    count(new.dns_names, n)
    new.jwt_claims.tags.team[0] == new.subject
    object.get(new.jwt_claims, "level", 0) == 1
    n > data.mintmark.limits.dns + size({"members": set()})
    not data.mintmark.is_team(new.spiffe_id)
    regex.match(`^[a-z\\d]+$`, new.selectors[_])
    message := sprintf("%s at %d", [input.after["oidc.issuer"][0], input.hour])
}
approvals contains level if { grant.role == "admin"; input.old_grant != null; input.subject != "" }
test_denies if deny with input as {"other": 1}
"#;
        assert_eq!(review(idioms), Ok(PolicyReview::default()));
        let guide = include_str!("../../../../docs/guides/policies.md");
        for rest in guide.split("```rego\n").skip(1) {
            let review = review_policy(rest.split_once("```").unwrap().0.to_owned()).unwrap();
            assert_eq!((review.errors, review.warnings), (vec![], vec![]));
        }
    }
}
