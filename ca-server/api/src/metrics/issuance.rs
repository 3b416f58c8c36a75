//! Metrics for whether this server and each member can issue.

use std::collections::BTreeMap;

use mintmark_proto::issuance::IssuanceBlockers;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MemberLabels {
    member: u64,
    reason: &'static str,
}

#[derive(Debug, Clone, Default)]
pub(super) struct IssuanceMetrics {
    own: Gauge,
    members: Family<MemberLabels, Gauge>,
}

impl IssuanceMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "1 while this server can issue SVIDs";
        registry.register("can_issue", help, self.own.clone());
        let help = "1 while a member can issue SVIDs, otherwise 0 with the main reason";
        registry.register("member_can_issue", help, self.members.clone());
    }

    pub(super) fn set(&self, own: &IssuanceBlockers, members: &BTreeMap<u64, IssuanceBlockers>) {
        self.own.set(i64::from(own.is_empty()));
        self.members.clear();
        for (&member, blockers) in members {
            let reason = blockers.first().map_or("none", |blocker| blocker.id());
            self.members
                .get_or_create(&MemberLabels { member, reason })
                .set(i64::from(blockers.is_empty()));
        }
    }
}
