//! Replays changes to Kubernetes cluster assignments. A cluster retains only the permissions that are granted by both
//! the backup and the log.

use mintmark_proto::mintmark::kubernetes::v1::Cluster;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{ConnectKubernetesCluster, DeleteKubernetesCluster};
use mintmark_state::changes::values_after;
use mintmark_state::{ConnectedCluster, State};

use super::{DenialReplayStep, LostDenial, Remedy, id_in};

/// Deletes a cluster even if it is absent from the state, because a configuration file could otherwise enable it
/// without restrictions.
pub(super) fn deletion(subject: &str) -> Body {
    Body::DeleteKubernetesCluster(DeleteKubernetesCluster {
        name: id_in(subject).to_owned(),
        even_unknown: true,
    })
}

pub(super) fn changed_assignment(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let deletion = deletion(&denial.subject);
    let old = state.connected_cluster(id_in(&denial.subject));
    let Some((old, new)) = old.and_then(|old| Some((old, assignment_after(denial, old)?))) else {
        return DenialReplayStep::withdraw(Some(deletion));
    };
    let common = |list: fn(&Cluster) -> &Vec<String>,
                  allows: fn(&ConnectedCluster, &str) -> bool| {
        let mut kept = list(old.spec()).clone();
        kept.retain(|one| allows(&new, one));
        let mut narrower = list(new.spec()).clone();
        narrower.retain(|one| allows(old, one) && !kept.contains(one));
        [kept, narrower].concat()
    };
    let kept = Cluster {
        identities: common(|one| &one.identities, ConnectedCluster::allows_identities),
        dns_suffixes: common(|one| &one.dns_suffixes, ConnectedCluster::allows_dns_name),
        federates_with: common(
            |one| &one.federates_with,
            |cluster, domain| cluster.check_federation(domain).is_ok(),
        ),
        ..old.spec().clone()
    };
    if kept == *old.spec() {
        return DenialReplayStep::NothingToReplay;
    }
    let cluster = Some(kept);
    let narrowing = Body::ConnectKubernetesCluster(ConnectKubernetesCluster { cluster });
    DenialReplayStep::NeedsOperator(vec![
        (Remedy::Narrowed, narrowing),
        (Remedy::Withdrawn, deletion),
    ])
}

/// Returns `None` if the event contains no assignment, or if it changes which agents and resources are trusted.
fn assignment_after(denial: &LostDenial, old: &ConnectedCluster) -> Option<ConnectedCluster> {
    let change = denial.change.as_ref()?;
    let list = |field| values_after(change, field).to_vec();
    let old = old.spec();
    if list("namespace").concat() != old.namespace || list("class_name").concat() != old.class_name
    {
        return None;
    }
    let new = Cluster {
        identities: list("identities"),
        dns_suffixes: list("dns_suffixes"),
        federates_with: list("federates_with"),
        ..old.clone()
    };
    ConnectedCluster::new(new, 0).ok()
}
