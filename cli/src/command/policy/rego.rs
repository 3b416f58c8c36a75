//! Evaluates Rego policies, which can deny an action or require approvals.
//!
//! Any evaluation error is reported, even in a rule that would not have denied anything, and a policy can never allow
//! an otherwise forbidden action. The calling process enforces time and memory limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use mintmark_events::site_policy::{PolicyEvent, PolicyQuery, PolicyVerdict};
use mintmark_identity::clock::Timestamp;
use regorus::unstable::{Module, Ref};
use regorus::{Engine, Value};
use serde::de::DeserializeOwned;

use super::builtins;

/// The package that a policy must declare.
const PACKAGE: &str = "data.mintmark";
/// The rule that yields a set of denial reasons.
pub const DENY: &str = "deny";
/// The rule that yields a set of required approval counts.
pub const APPROVALS: &str = "approvals";

/// Evaluates the policy for each event.
pub fn evaluate_policy(question: PolicyQuery) -> Vec<PolicyVerdict> {
    let PolicyQuery { policy, events } = question;
    let mut policy = LoadedPolicy::load(policy);
    let judge = |event: &PolicyEvent| policy.as_mut().map_err(|error| error.clone())?.judge(event);
    let verdicts = events.iter().map(judge);
    let or_error = |error| PolicyVerdict {
        error: Some(error),
        ..PolicyVerdict::default()
    };
    verdicts
        .map(|verdict| verdict.unwrap_or_else(or_error))
        .collect()
}

/// A parsed policy.
pub struct LoadedPolicy {
    engine: Engine,
    /// The result of `time.now_ns`: the time of the current event.
    now_ns: Arc<AtomicI64>,
}

impl LoadedPolicy {
    pub fn load(text: String) -> Result<Self, String> {
        let (mut engine, now_ns) = (Engine::new(), Arc::default());
        engine.set_strict_builtin_errors(true);
        builtins::install(&mut engine, Arc::clone(&now_ns)).map_err(|error| error.to_string())?;
        let package = engine.add_policy("policy".to_owned(), text);
        match package.map_err(|error| error.to_string())?.as_str() {
            PACKAGE => Ok(Self { engine, now_ns }),
            other => Err(format!(
                "the package must be `mintmark`, not `{}`",
                other.trim_start_matches("data.")
            )),
        }
    }

    pub fn module(&mut self) -> Option<Ref<Module>> {
        self.engine.get_modules().first().cloned()
    }

    pub fn judge(&mut self, event: &PolicyEvent) -> Result<PolicyVerdict, String> {
        let time = event.time.parse::<Timestamp>();
        let millis = time.map_err(|error| error.to_string())?.unix_millis();
        self.now_ns
            .store(millis.saturating_mul(1_000_000), Ordering::Relaxed);
        let mut verdict = judge_event(&mut self.engine, event)?;
        if let Some(former) = event.under_former_action() {
            let other = judge_event(&mut self.engine, &former)?;
            verdict.approvals = verdict.approvals.max(other.approvals);
            verdict.deny.extend(other.deny);
            verdict.deny.sort_unstable();
            verdict.deny.dedup();
        }
        Ok(verdict)
    }
}

fn judge_event(engine: &mut Engine, event: &PolicyEvent) -> Result<PolicyVerdict, String> {
    let input = serde_json::to_string(event).map_err(|error| error.to_string())?;
    let input = Value::from_json_str(&input).map_err(|error| error.to_string())?;
    engine.set_input(input);
    let deny = read_rule::<Vec<String>>(engine, DENY)?;
    let approvals = read_rule::<Vec<u32>>(engine, APPROVALS)?;
    if deny.is_none() && approvals.is_none() {
        // Fail here, because a misspelled rule name would otherwise silently allow every action.
        return Err(format!(
            "it has no `{DENY} contains …` or `{APPROVALS} contains …` rule"
        ));
    }
    Ok(PolicyVerdict {
        deny: deny.unwrap_or_default(),
        approvals: approvals.into_iter().flatten().max().unwrap_or_default(),
        error: None,
    })
}

/// Returns the value of a rule, if the policy defines it.
fn read_rule<T: DeserializeOwned>(engine: &mut Engine, rule: &str) -> Result<Option<T>, String> {
    let found = engine.eval_query(format!("{PACKAGE}.{rule}"), false);
    let found = found.map_err(|error| error.to_string())?;
    let expressions = found.result.iter().flat_map(|one| &one.expressions);
    let mut values = expressions.map(|one| &one.value);
    let Some(value) = values.find(|value| **value != Value::Undefined) else {
        return Ok(None);
    };
    let value = serde_json::to_value(value).map_err(|error| error.to_string())?;
    let value = serde_json::from_value(value);
    value.map(Some).map_err(|error| {
        format!("the rule `{rule}` has an invalid result: {error}; write `{rule} contains … if …`")
    })
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::audit::v1::{Change, FieldChange};

    use super::*;

    const POLICY: &str = r#"
package mintmark

payments if startswith(input.entry.spiffe_id, "spiffe://example.org/payments/")

deny contains "payments change on working days only" if {
    payments
    input.weekday in {"Saturday", "Sunday"}
}

approvals contains 2 if payments
"#;

    fn judge(policy: &str, path: &str, time_ms: i64) -> PolicyVerdict {
        let field = |name: &str, path: &str| FieldChange {
            field: name.to_owned(),
            after: vec![format!("spiffe://example.org{path}")],
            ..FieldChange::default()
        };
        let change = Change {
            action: "entry.create".to_owned(),
            fields: vec![field("spiffe_id", path), field("parent_id", "/node")],
            ..Change::default()
        };
        verdict(policy, &change, time_ms)
    }

    fn verdict(policy: &str, change: &Change, time_ms: i64) -> PolicyVerdict {
        let at = Timestamp::from_unix_millis(time_ms);
        let question = PolicyQuery {
            policy: policy.to_owned(),
            events: vec![PolicyEvent::new(change, "", at)],
        };
        evaluate_policy(question).remove(0)
    }

    #[test]
    fn a_policy_denies_or_has_others_approve() {
        // A Wednesday and a Saturday.
        let (wednesday, saturday) = (1_798_039_012_000, 1_798_298_212_000);
        assert_eq!(judge(POLICY, "/web", saturday), PolicyVerdict::default());
        let payments = judge(POLICY, "/payments/api", wednesday);
        assert_eq!((payments.approvals, payments.deny.len()), (2, 0));
        let refused = judge(POLICY, "/payments/api", saturday);
        assert_eq!(refused.deny, ["payments change on working days only"]);
    }

    #[test]
    fn the_current_time_is_that_of_each_event() {
        let policy =
            "package mintmark\ndeny contains time.weekday([time.now_ns(), \"Pacific/Auckland\"])";
        let event = |ms| PolicyEvent::new(&Change::default(), "", Timestamp::from_unix_millis(ms));
        // A Wednesday and a Saturday afternoon in UTC.
        let verdicts = evaluate_policy(PolicyQuery {
            policy: policy.to_owned(),
            events: vec![event(1_798_039_012_000), event(1_798_298_212_000)],
        });
        let days: Vec<_> = verdicts.into_iter().flat_map(|one| one.deny).collect();
        assert_eq!(days, ["Thursday", "Sunday"]);
    }

    #[test]
    fn each_group_of_built_in_functions_works() {
        for condition in [
            r#"glob.match("spiffe://example.org/w**", ["/"], input.entry.spiffe_id)"#,
            r#"not glob.match("unix:*", [":"], "unix:uid:0")"#,
            r#"not glob.match("*", [], "a.b"); glob.match("*", null, "a.b")"#,
            r#"glob.match(glob.quote_meta("[a]?"), [], "[a]?")"#,
            r#"regex.match(`(?i)^SPIFFE://\w+`, input.entry.spiffe_id)"#,
            r#"net.cidr_contains("10.0.0.0/8", "10.1.2.3")"#,
            r#"semver.compare("1.10.0", "1.9.0") == 1"#,
            r#"base64.decode("YQ==") == hex.decode("61"); urlquery.encode("/") == "%2F""#,
            r#"time.parse_duration_ns("1s") == 1000000000"#,
            r#"walk(input, [_, "spiffe://example.org/node"])"#,
        ] {
            let policy = format!("package mintmark\ndeny contains \"x\" if {{ {condition} }}");
            let verdict = judge(&policy, "/web", 0);
            assert_eq!(
                (verdict.deny.len(), verdict.error),
                (1, None),
                "{condition}"
            );
        }
    }

    #[test]
    fn a_rule_with_the_action_names_of_release_0_3_still_denies() {
        for (rule, action, is_denied) in [
            ("issuer.create", "issuer.update", true),
            ("issuer.update", "issuer.update", true),
            ("issuer.update", "issuer.create", false),
            ("federation.update", "federation.create", true),
        ] {
            let policy =
                format!("package mintmark\ndeny contains \"no\" if input.action == {rule:?}");
            let change = Change {
                action: action.to_owned(),
                ..Change::default()
            };
            let deny = verdict(&policy, &change, 0).deny;
            assert_eq!(deny.len(), usize::from(is_denied), "{rule} {action}");
        }
    }

    #[test]
    fn whatever_is_wrong_with_a_policy_is_an_error() {
        for (policy, says) in [
            ("package mintmark\ndeny contains", "policy"),
            ("package other\ndeny contains \"x\" if false", "`other`"),
            (
                "package mintmark\ndenied contains \"x\" if true",
                "has no `",
            ),
            ("package mintmark\ndeny := true", "`deny`"),
            (
                "package mintmark\napprovals contains \"two\"",
                "`approvals`",
            ),
            (
                "package mintmark\ndeny contains \"x\" if to_number(input.action) > 1",
                "to_number",
            ),
            ("package mintmark\ndeny contains http.send({}).body", "http"),
        ] {
            let error = judge(policy, "/web", 0).error.unwrap_or_default();
            assert!(error.contains(says), "{policy}: {error}");
        }
    }
}
