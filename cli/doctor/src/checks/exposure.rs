//! The inventory of what a server holds or can create, and what happens to each item after a compromise.
//!
//! `cluster remove --compromised` prints it, `doctor` reports the items whose replacement it can see, and a test compares
//! it with the runbook.

use mintmark_proto::mintmark::cluster::v1::Exposure;

use crate::finding::{Finding, Severity};

enum Remedy {
    /// The cluster replaces the item.
    Replaced,
    /// The cluster voids the item since format 9. Before that, the operator takes this step.
    Voided(&'static str),
    /// The operator takes this step until the count is zero.
    Counted(fn(&Exposure) -> u64, &'static str),
    /// The operator takes this step if it applies. The cluster cannot tell when it is done.
    Manual(fn(&Exposure) -> bool, &'static str),
}

#[rustfmt::skip]
const INVENTORY: [(&str, Remedy); 14] = [
    ("authorities", Remedy::Replaced),
    ("trust-domain key", Remedy::Replaced),
    ("data key", Remedy::Replaced),
    ("join tokens", Remedy::Voided("delete every unused one: `mintmark token list`, `mintmark token delete ID`")),
    ("sessions", Remedy::Voided("end each one: `mintmark operator suspend ID`, then `mintmark operator resume ID`")),
    ("requests", Remedy::Voided("deny every pending one: `mintmark request list`, `mintmark request deny ID`")),
    ("secrets", Remedy::Counted(|all| all.secret_count,
        "change each value at its source, then run `mintmark secret rotate NAME`")),
    ("API keys", Remedy::Counted(|all| all.api_key_count,
        "delete unknown keys, and rotate the others: `mintmark key rotate ID --ttl 30d --overlap 0`")),
    ("changes", Remedy::Manual(|_| true,
        "undo the grants, entries, nodes, servers and other changes that you did not make: `mintmark audit list`")),
    ("contexts", Remedy::Manual(|_| true,
        "operators and CI jobs trust the old key until they get the new pin: `mintmark context invite`")),
    ("credentials", Remedy::Manual(|_| true,
        "replace those on the server for key services, upstream CAs, sinks, clouds and Kubernetes, and a shared KEK")),
    ("archive", Remedy::Manual(|all| all.has_archive,
        "revoke the server's bucket credentials or mount, with which it can destroy audit events")),
    ("log key", Remedy::Manual(|_| true,
        "it can still sign audit checkpoints. To replace it, see `mintmark help runbooks/compromise`")),
    ("backups", Remedy::Manual(|_| true,
        "create a new one, because earlier backups contain the stolen keys: `mintmark backup create`")),
];

/// Returns a labelled line for the voided items, and one for each manual step. Servers of release 0.5 report no exposure,
/// so every step applies to them.
#[must_use]
pub fn exposure_lines(exposure: Option<&Exposure>) -> Vec<(&'static str, String)> {
    let (mut voided, mut lines) = (Vec::new(), Vec::new());
    for (name, remedy) in INVENTORY {
        match remedy {
            Remedy::Replaced => {}
            Remedy::Voided(_) if exposure.is_some_and(|all| all.credentials_voided) => {
                voided.push(name)
            }
            Remedy::Counted(count, _) if exposure.map(count) == Some(0) => {}
            Remedy::Manual(applies, _) if exposure.map(applies) == Some(false) => {}
            Remedy::Voided(step) | Remedy::Counted(_, step) | Remedy::Manual(_, step) => {
                lines.push((name, step.to_owned()));
            }
        }
    }
    if !voided.is_empty() {
        lines.insert(0, ("voided", voided.join(", ")));
    }
    lines
}

pub(super) fn finding(exposure: &Exposure) -> Option<Finding> {
    let remaining = INVENTORY
        .into_iter()
        .filter_map(|(name, remedy)| match remedy {
            Remedy::Counted(count, step) if count(exposure) > 0 => {
                Some((format!("{name} ({})", count(exposure)), step))
            }
            _ => None,
        });
    let (items, steps): (Vec<String>, Vec<&str>) = remaining.unzip();
    (!items.is_empty()).then(|| {
        let what = format!(
            "{} have not been rotated since a server was compromised",
            items.join(" and ")
        );
        Finding::new("exposed", Severity::Warning, what)
            .with_reason("an attacker who controlled that server may know their values")
            .fix(steps.join("; "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbook_has_a_row_for_every_item() {
        let runbook = include_str!("../../../../docs/runbooks/compromise.md");
        for (name, _) in INVENTORY {
            assert!(runbook.contains(&format!("| `{name}` |")), "{name}");
        }
    }

    #[test]
    fn an_item_is_a_manual_step_unless_the_cluster_has_dealt_with_it() {
        let has = |exposure, name| {
            exposure_lines(exposure)
                .iter()
                .any(|(label, _)| *label == name)
        };
        let done = Exposure {
            credentials_voided: true,
            ..Exposure::default()
        };
        let open = Exposure {
            secret_count: 1,
            api_key_count: 2,
            has_archive: true,
            ..Exposure::default()
        };
        for name in ["join tokens", "sessions", "secrets", "API keys", "archive"] {
            assert!(
                has(None, name) && has(Some(&open), name) && !has(Some(&done), name),
                "{name}"
            );
        }
        assert!(has(Some(&done), "log key") && !has(Some(&open), "voided"));
        assert!(finding(&done).is_none() && finding(&open).is_some());
    }
}
