//! Detects node selectors that servers never produce. A node alias that uses such a selector would never match.

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_runtime::config::closest_word;

/// Explains why this selector cannot match any cloud or TPM node.
pub(super) fn describe_problem(text: &str) -> Option<String> {
    let (kind, rest) = text.split_once(':')?;
    let names_of = |method: &str| AttestorKind::from_name(method)?.info().selector_names;
    let Some(names) = names_of(kind) else {
        let spelled = kind.to_ascii_lowercase().replace('-', "_");
        return names_of(&spelled).map(|_| format!("did you mean {spelled}:{rest}?"));
    };
    let found = names
        .iter()
        .find_map(|name| Some((*name, rest.strip_prefix(name)?.strip_prefix(':')?)));
    let Some((name, value)) = found else {
        let near = rest.split_once(':').and_then(|(name, value)| {
            let near = closest_word(name, names).filter(|near| !near.contains(':'))?;
            Some(format!("did you mean {kind}:{near}:{value}?"))
        });
        let all = || format!("valid {kind} selectors are {}", names.join(", "));
        return Some(near.unwrap_or_else(all));
    };
    problem_of_value(kind, name, value)
}

fn problem_of_value(kind: &str, name: &str, value: &str) -> Option<String> {
    let is_account = value.len() == 12 && value.bytes().all(|byte| byte.is_ascii_digit());
    let is_role = value.starts_with("arn:") && value.contains(":role/");
    let lower = value.to_lowercase();
    match (kind, name) {
        (_, "account_id") if !is_account => Some("an account ID must have 12 digits".to_owned()),
        (_, "iamrole") if !is_role => {
            Some("use the role's ARN, such as arn:aws:iam::123456789012:role/web".to_owned())
        }
        ("aws_iid", "tag") | (_, "label" | "metadata" | "vm-tag") if !value.contains(':') => Some(
            format!("add a colon before the value: {kind}:{name}:KEY:VALUE"),
        ),
        (_, "sa") if !value.contains('@') => {
            Some("use the service account's email address".to_owned())
        }
        (_, "resource-group" | "subscription-id") if value != lower => {
            Some(format!("did you mean {kind}:{name}:{lower}?"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::selector_typos::describe_problem;

    #[test]
    fn a_selector_that_no_node_has_is_explained() {
        for (text, expected) in [
            ("aws-iid:region:eu-west-1", "aws_iid:region:eu-west-1?"),
            ("aws_iid:account-id:123456789012", "aws_iid:account_id:"),
            ("aws_iid:account_id:1234-5678-9012", "12 digits"),
            ("aws_iid:tag:role=web", "KEY:VALUE"),
            ("aws_iid:sg:web", "sg:id, sg:name"),
            ("aws_iid:iamrole:web", "ARN"),
            (
                "aws_iam:iamrole:arn:aws:iam::123456789012:instance-profile/web",
                "ARN",
            ),
            ("gcp_iit:project_id:shop", "gcp_iit:project-id:shop?"),
            ("gcp_iit:sa:web", "email"),
            ("gcp_iit:label:env=prod", "KEY:VALUE"),
            ("azure_imds:resource-group:Shop", "resource-group:shop?"),
            ("tpm:ek:db", "pub_hash, name"),
        ] {
            let problem = describe_problem(text).unwrap_or_default();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }

    #[test]
    fn the_selectors_that_servers_produce_are_accepted() {
        for text in [
            "aws_iid:tag:aws:autoscaling:groupName:web",
            "aws_iid:tag:empty:",
            "aws_iid:sg:name:Web servers",
            "aws_iid:instance:id:i-0123456789abcdef0",
            "aws_iid:iamrole:arn:aws-cn:iam::123456789012:role/path/web",
            "gcp_iit:tag:http-server",
            "gcp_iit:metadata:flag:",
            "azure_imds:virtual-network:Main",
            "azure_imds:virtual-network-subnet:Main:front",
            "azure_msi:vm-name:shop:web",
        ] {
            assert_eq!(describe_problem(text), None, "{text}");
        }
    }
}
