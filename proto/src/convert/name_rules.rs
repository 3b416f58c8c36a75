//! Derives the limits on certificate names from stored authorities.

use mintmark_identity::svid::x509::names::NameRules;

use crate::mintmark::state::v1::Authority;
use crate::mintmark::state::v1::AuthorityState::{Active, Prepared, Published};

/// Returns the combined rules of those authorities that sign now or are about to.
pub fn name_rules<'a>(authorities: impl IntoIterator<Item = &'a Authority>) -> NameRules {
    let mut rules = NameRules::default();
    for one in authorities {
        if matches!(one.state(), Prepared | Published | Active) && !one.tainted && !one.foreign {
            rules.add(&one.certificate);
            one.upstream_chain
                .iter()
                .for_each(|issuer| rules.add(issuer));
        }
    }
    rules
}
