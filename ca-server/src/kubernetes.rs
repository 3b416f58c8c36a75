//! Controllers for the Kubernetes cluster that the servers run in, or that a kubeconfig points to.
//!
//! They run only on the leader, and resynchronize fully after a leader change. They trust the API server, never a pod's
//! own claims. Node attestation is in `mintmark_attestation`, and the bundle ConfigMap in `publication`.

mod deletion_brake;
pub mod entries;
mod events;
mod federated_domains;
#[cfg(test)]
pub(crate) mod fixture;
mod leader_job;
mod object_stream;
pub mod objects;
pub mod settings;
mod signer;
mod surplus_servers;
mod trust_bundles;

use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_runtime::kubernetes::KubernetesClient;
use mintmark_runtime::task::Tasks;

use self::entries::EntryReconciler;
use self::federated_domains::FederationReconciler;
use self::leader_job::run_while_leading;
use self::settings::KubernetesSettings;
use self::signer::PodCertificateSigner;
use self::surplus_servers::ServerPodReconciler;
use self::trust_bundles::TrustBundlePublisher;
use crate::server_context::ServerContext;

/// Returns the limited principal that proposes the contents of custom resources. Their authors have no role here.
fn resource_actor(context: &ServerContext, allow_roles: bool) -> Actor {
    let server = Actor::server(context.keyring.node_id());
    context
        .consensus
        .read(|state| state.limited_actor(server, Source::Kubernetes, allow_roles))
}

impl KubernetesSettings {
    /// Starts the controllers that are enabled.
    pub fn start(&self, context: &ServerContext, tasks: &Tasks) {
        let api = KubernetesClient::new(context.host.clone(), self.access.clone());
        if let Some(servers) = self.servers.clone() {
            let keeper = ServerPodReconciler::new(context.clone(), api.clone(), servers);
            let keeping = run_while_leading(context.clone(), async move || keeper.run().await);
            tasks.spawn("server pods", keeping);
        }
        if let Some(settings) = self.entries.clone() {
            let cluster = self.cluster.clone();
            let federations =
                FederationReconciler::new(context.clone(), api.clone(), &cluster, settings.clone());
            let keeping = run_while_leading(context.clone(), async move || federations.run().await);
            tasks.spawn("federations of custom resources", keeping);
            let entries = EntryReconciler::new(context.clone(), api.clone(), cluster, settings);
            let keeping = run_while_leading(context.clone(), async move || entries.run().await);
            tasks.spawn("entries of custom resources", keeping);
        }
        if let Some(name) = &self.signer_name {
            let (cluster, name) = (self.cluster.clone(), name.clone());
            let signer =
                PodCertificateSigner::new(context.clone(), api.clone(), cluster, name.clone());
            let signing = run_while_leading(context.clone(), async move || signer.run().await);
            tasks.spawn("pod certificates", signing);
            let publisher = TrustBundlePublisher::new(context.clone(), api, name);
            let publishing = run_while_leading(context.clone(), async move || {
                publisher.run().await;
            });
            tasks.spawn("cluster trust bundles", publishing);
        }
    }
}
