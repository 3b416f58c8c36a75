//! Reports the changes that a restore could not reapply exactly, the fallbacks applied instead, and the operator's next
//! steps.

use std::collections::BTreeMap;

use mintmark_backup::restore::denials::{LostDenial, Remedy};
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;

/// Describes the denials that require manual follow-up, for JSON and YAML output.
pub fn describe_manual_denials<'a>(
    denials: impl IntoIterator<Item = &'a LostDenial>,
) -> Vec<Record> {
    let describe = |denial: &LostDenial| {
        let remedy = match denial.remedy {
            Remedy::Unspecified => "none",
            Remedy::Narrowed => "narrowed",
            Remedy::Withdrawn => "withdrawn",
        };
        record! { "action": denial.action; "subject": denial.subject; "remedy": remedy }
    };
    denials.into_iter().map(describe).collect()
}

/// Returns one line for each action and remedy.
pub fn manual_steps(denials: &[LostDenial]) -> Vec<String> {
    let mut groups = BTreeMap::<(&str, Remedy), Vec<&str>>::new();
    for denial in denials {
        let subjects = groups.entry((&denial.action, denial.remedy)).or_default();
        subjects.push(&denial.subject);
    }
    let groups = groups.into_iter();
    groups
        .map(|((action, remedy), subjects)| advice(action, remedy, &subjects.join(", ")))
        .collect()
}

const TURN_SIGN_IN_ON: &str = "`mintmark cluster settings --oidc-issuer URL --oidc-client-id ID`";

fn advice(action: &str, remedy: Remedy, named: &str) -> String {
    use Remedy::{Narrowed, Unspecified, Withdrawn};
    match (action, remedy) {
        ("entry.update", Withdrawn) => format!(
            "entries that were moved or changed after the restore point are deleted: {named}. Recreate them with \
             `mintmark entry apply`, and restore their access to secrets with `mintmark secret allow`"
        ),
        ("entry.update", Narrowed) => format!(
            "entries that were changed after the restore point allow only what both versions allow: {named}. Apply your files \
             with `mintmark entry apply`"
        ),
        ("entry.update", Unspecified) => format!(
            "entries that were changed after the restore point are reverted to their old version: {named}. Apply your \
             files with `mintmark entry apply`"
        ),
        ("agent.ban", _) => format!(
            "banned after the restore point, but able to attest again: {named}. When `mintmark agent list` shows one, run \
             `mintmark agent ban`"
        ),
        ("agent.evict" | "agent.replace-key", _) => format!(
            "evicted after the restore point, but still listed: {named}. Run `mintmark agent delete ID` for each, unless it \
             should stay banned: an eviction lifts a ban"
        ),
        ("operator.suspend" | "operator.withhold", Withdrawn) => format!(
            "sign-in is disabled, because users who are not in the restored data were suspended or locked out: {named}. \
             Remove them from their groups at the identity provider, then run {TURN_SIGN_IN_ON}"
        ),
        ("operator.suspend" | "operator.withhold", _) => format!(
            "suspended or locked out after the restore point: {named}. They can sign in again while sign-in is enabled. \
             Delete their grants, or run `mintmark operator suspend` when they sign in"
        ),
        ("settings.change", Withdrawn) => format!(
            "sign-in is disabled, because the identity provider may have been changed after the restore point. Check \
             `mintmark cluster settings`, then run {TURN_SIGN_IN_ON}"
        ),
        ("settings.change", _) => {
            "the cluster's settings were changed after the restore point: check `mintmark cluster settings`".to_owned()
        }
        ("witnesses.change", _) => {
            "the witnesses were changed after the restore point: check `mintmark cluster witnesses`".to_owned()
        }
        ("approvals.change", Withdrawn) => "the approval rule was changed after the restore point, and the strictest rule applies \
             until you set yours on a server with `mintmark governance approvals`".to_owned(),
        ("approvals.change", _) => {
            "the approval rule was changed after the restore point: check `mintmark governance approvals`".to_owned()
        }
        ("policy.change", Withdrawn) => "the policy was changed after the restore point, and everything that it governs is denied \
             until you set it again on a server with `mintmark policy update`".to_owned(),
        ("policy.change", _) => "the policy was changed after the restore point: check `mintmark policy show`".to_owned(),
        ("federation.update" | "federation.refresh", Withdrawn) => format!(
            "the federation with {named} is removed, because its bundle or endpoint changed after the restore point. Ask \
             the partner to run `mintmark federation invite`, and accept the invitation"
        ),
        ("federation.update" | "federation.refresh", Narrowed) => format!(
            "the bundle of {named} changed after the restore point, so only the authorities that remained in it are \
             trusted until the next fetch. If `mintmark federation list` shows a failure or no endpoint, ask the \
             partner for a new invitation or bundle"
        ),
        ("kubernetes.connect", Narrowed) => format!(
            "Kubernetes clusters that were changed after the restore point keep only what both assignments allow: {named}. \
             Check `mintmark kubernetes list`"
        ),
        ("kubernetes.connect", Withdrawn) => format!(
            "connected or changed after the restore point, and disconnected until you run `mintmark kubernetes create`: {named}"
        ),
        ("server.remove", _) => format!(
            "removed after the restore point: {named}. If `mintmark cluster status` lists one, remove it again"
        ),
        ("issuer.update", Withdrawn) => format!(
            "changed after the restore point, and removed until you add them again with `mintmark issuer create`: {named}"
        ),
        ("secret.rotate", Withdrawn) => format!(
            "rotated after the restore point, and deleted until you store them again with `mintmark secret create`: {named}"
        ),
        ("server.compromise" | "trust-domain-key.prepare", _) => {
            "the trust-domain key was replaced after the restore point, and an attacker may have the restored one: follow \
             `mintmark help runbooks/compromise`"
                .to_owned()
        }
        _ => format!("failed to reapply {action} for {named}; repeat it on a server"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_fits_the_action_and_what_the_restore_did() {
        use Remedy::{Narrowed, Unspecified, Withdrawn};
        let cases = [
            ("server.compromise", Unspecified, "runbooks/compromise"),
            (
                "trust-domain-key.prepare",
                Unspecified,
                "runbooks/compromise",
            ),
            ("approvals.change", Narrowed, "check `mintmark governance"),
            ("approvals.change", Withdrawn, "the strictest rule"),
            ("policy.change", Unspecified, "`mintmark policy show`"),
            ("policy.change", Withdrawn, "`mintmark policy update`"),
            ("issuer.update", Withdrawn, "`mintmark issuer create`: it"),
            ("issuer.update", Unspecified, "failed to reapply"),
            ("secret.rotate", Withdrawn, "`mintmark secret create`: it"),
            ("entry.update", Withdrawn, "are deleted: it"),
            ("federation.refresh", Withdrawn, "with it is removed"),
            ("operator.withhold", Unspecified, "operator suspend`"),
            ("operator.suspend", Withdrawn, "sign-in is disabled"),
            ("kubernetes.connect", Narrowed, "both assignments allow: it"),
            ("kubernetes.connect", Withdrawn, "kubernetes create`: it"),
            ("grant.end", Unspecified, "reapply grant.end for it"),
        ];
        for (action, remedy, advice) in cases {
            let denial = LostDenial {
                action: action.to_owned(),
                subject: "it".to_owned(),
                remedy,
                ..LostDenial::default()
            };
            let steps = manual_steps(&[denial]).concat();
            assert!(steps.contains(advice), "{steps}");
            assert_eq!(steps.contains("compromise"), advice.contains("compromise"));
        }
    }
}
