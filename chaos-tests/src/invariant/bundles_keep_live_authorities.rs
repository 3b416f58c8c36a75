//! P6: a bundle loses an authority only after its last SVID expired, or by revocation. Checked against the
//! SVIDs that workloads hold, and in the end against all that were signed, tokens too.

use std::collections::BTreeMap;

use mintmark_proto::mintmark::state::v1::AuthorityState;

use super::{Invariant, InvariantInput, Scope};

#[derive(Default)]
pub struct BundlesKeepLiveAuthorities {
    checked: BTreeMap<String, u64>,
    /// By when each authority was retired, in the cluster's time.
    retired: BTreeMap<String, i64>,
}

impl Invariant for BundlesKeepLiveAuthorities {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "bundles keep live authorities"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (name, view) in input.servers.servers() {
            if self.checked.insert(name.clone(), view.bundle_sequence) == Some(view.bundle_sequence)
            {
                continue;
            }
            let retired: Vec<&str> = view
                .authorities
                .iter()
                .filter(|authority| authority.state() == AuthorityState::Retired)
                .filter(|authority| !input.world.oracle.expired_early.contains(&authority.id))
                .map(|authority| authority.id.as_str())
                .collect();
            for id in &retired {
                let by = self.retired.entry((*id).to_owned());
                let by = by.or_insert(view.command_time_ms);
                *by = view.command_time_ms.min(*by);
            }
            let held = input.world.oracle.held.values().flatten();
            for svid in held.filter_map(|held| held.verified.as_ref().ok()) {
                let end = svid.validity.not_after.unix_millis();
                if retired.contains(&svid.authority_id.as_str()) && end > view.command_time_ms {
                    return Err(format!(
                        "{name} retired {} while a workload holds {} of it until {}",
                        svid.authority_id, svid.spiffe_id, svid.validity.not_after
                    ));
                }
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for leaf in input.world.oracle.longest_log() {
            let Some(issuance) = leaf.issuance.filter(|_| leaf.decision == "accepted") else {
                continue;
            };
            let retired = self.retired.get(&issuance.authority_id);
            if let Some(by) = retired.filter(|by| issuance.not_after_ms > **by) {
                return Err(format!(
                    "{} was retired by {by}, and leaf {} is of one that is valid until {}",
                    issuance.authority_id, leaf.index, issuance.not_after_ms
                ));
            }
        }
        Ok(())
    }
}
