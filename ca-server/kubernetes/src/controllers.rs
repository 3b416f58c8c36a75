//! Starts the controllers of each cluster, and restarts them when its assignment changes.
//!
//! Each controller runs in a separate task for each cluster, so an unreachable cluster does not delay the others.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use mintmark_consensus::Consensus;
use mintmark_identity::bundle::Bundle;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::Tasks;
use mintmark_state::{ConnectedCluster, State};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::clusters::{Cluster, Clusters};
use crate::entries::EntryReconciler;
use crate::entries::settings::EntrySettings;
use crate::federated_domains::FederationReconciler;
use crate::publication::config_map::ConfigMapPublisher;
use crate::publication::{BundlePublisher, PublicationMetrics, PublishError, job};
use crate::settings::SignerName;
use crate::signer::{PodCertificateSigner, PodIssuer};
use crate::trust_bundles::TrustBundlePublisher;
use crate::unassigned::delete_unassigned;
use crate::{Watcher, spawn_while_leading};

/// Minimum interval between comparisons of the records. The interval is needed because every SVID issuance also changes
/// the state.
const CHECK_PAUSE: Duration = Duration::from_millis(200);

/// Dependencies shared by the controllers of all clusters.
#[derive(Clone)]
pub struct Controllers {
    pub host: Host,
    pub consensus: Consensus,
    pub clusters: Clusters,
    pub issuer: PodIssuer,
    pub metrics: PublicationMetrics,
    pub failures: JobFailures,
    pub tasks: Tasks,
}

impl Controllers {
    /// Runs until shutdown.
    pub async fn run(self) {
        let token = self.tasks.cancellation_token();
        token.run_until_cancelled(self.follow_records()).await;
    }

    async fn follow_records(&self) {
        // Dropping a guard stops the cluster's controllers.
        let mut running: BTreeMap<String, (Option<ConnectedCluster>, DropGuard)> = BTreeMap::new();
        if let Some(local) = &self.clusters.local {
            let name = local.cluster.as_str();
            running.insert(name.to_owned(), (None, self.start(name, None)));
        }
        let mut position = self.consensus.watch_position();
        loop {
            position.mark_unchanged();
            let changed: Vec<ConnectedCluster> = self.consensus.read(|state: &State| {
                let records = state.connected_clusters().filter(|record| {
                    let known = running.get(record.name());
                    known.is_none_or(|(known, _)| known.as_ref() != Some(*record))
                });
                records.cloned().collect()
            });
            for record in changed {
                let name = record.name().to_owned();
                running.remove(&name);
                let guard = self.start(&name, Some(&record));
                running.insert(name, (Some(record), guard));
            }
            tokio::time::sleep(CHECK_PAUSE).await;
            if position.changed().await.is_err() {
                return;
            }
        }
    }

    fn start(&self, name: &str, record: Option<&ConnectedCluster>) -> DropGuard {
        let token = self.tasks.cancellation_token().child_token();
        if let Some(record) = record.cloned() {
            let job = (self.consensus.clone(), record);
            self.spawn("unassigned entries", &token, job, |(consensus, record)| {
                Box::pin(async move {
                    delete_unassigned(consensus, record).await;
                    std::future::pending::<()>().await;
                })
            });
        }
        let Some(cluster) = self.clusters.get(name) else {
            return token.drop_guard();
        };
        let failures = self.failures.about(format!("Kubernetes cluster {name}"));
        let local = self.clusters.local.as_ref();
        let (entries, signer) = match (local.filter(|local| local.cluster == cluster.name), record)
        {
            (Some(local), _) => (local.entries.clone(), local.signer_name.clone()),
            (None, Some(record)) => {
                self.start_bundle_config_map(&cluster, record, &failures, &token);
                let spec = record.spec();
                (
                    Some(EntrySettings::of_connected(spec)),
                    spec.signer_name.parse().ok(),
                )
            }
            (None, None) => (None, None),
        };
        let watcher = Watcher::new(cluster.api.clone(), self.host.entropy.clone(), failures);
        if let Some(mut settings) = entries {
            settings.assignment = record.cloned();
            self.start_custom_resources(&cluster, &watcher, settings, &token);
        }
        if let Some(signer) = signer {
            self.start_pod_certificates(cluster, watcher, signer, &token);
        }
        token.drop_guard()
    }

    fn spawn<J: Send + Sync + 'static>(
        &self,
        name: &'static str,
        token: &CancellationToken,
        job: J,
        run: fn(&J) -> BoxFuture<'_, ()>,
    ) {
        let consensus = self.consensus.clone();
        spawn_while_leading(&self.tasks, name, consensus, token.clone(), job, run);
    }

    fn start_bundle_config_map(
        &self,
        cluster: &Cluster,
        record: &ConnectedCluster,
        failures: &JobFailures,
        token: &CancellationToken,
    ) {
        let namespace = &record.spec().namespace;
        let publisher = ConnectedPublisher {
            cluster: record.name().to_owned(),
            config_map: ConfigMapPublisher::with_defaults(cluster.api.clone(), namespace),
            failures: failures.clone(),
        };
        job::spawn(
            &self.host,
            &self.consensus,
            &self.metrics,
            Arc::new(publisher),
            token.clone(),
            &self.tasks,
        );
    }

    fn start_custom_resources(
        &self,
        cluster: &Cluster,
        watcher: &Watcher,
        settings: EntrySettings,
        token: &CancellationToken,
    ) {
        let job = FederationReconciler {
            host: self.host.clone(),
            consensus: self.consensus.clone(),
            api: cluster.api.clone(),
            watcher: watcher.clone(),
            cluster: cluster.name.clone(),
            settings: settings.clone(),
        };
        self.spawn("federations of custom resources", token, job, |job| {
            Box::pin(job.run())
        });

        let job = EntryReconciler {
            host: self.host.clone(),
            consensus: self.consensus.clone(),
            api: cluster.api.clone(),
            watcher: watcher.clone(),
            cluster: cluster.name.clone(),
            settings,
        };
        self.spawn("entries of custom resources", token, job, |job| {
            Box::pin(job.run())
        });
    }

    fn start_pod_certificates(
        &self,
        cluster: Cluster,
        watcher: Watcher,
        signer: SignerName,
        token: &CancellationToken,
    ) {
        let job = PodCertificateSigner {
            host: self.host.clone(),
            consensus: self.consensus.clone(),
            issuer: self.issuer.clone(),
            api: cluster.api.clone(),
            watcher,
            cluster: cluster.name,
            name: signer.clone(),
        };
        self.spawn("pod certificates", token, job, |job| Box::pin(job.run()));

        let job = TrustBundlePublisher {
            host: self.host.clone(),
            consensus: self.consensus.clone(),
            metrics: self.metrics.clone(),
            api: cluster.api,
            signer,
        };
        self.spawn("cluster trust bundles", token, job, |job| {
            Box::pin(job.run())
        });
    }
}

/// Reports publishing failures to `doctor`. Since every server publishes, this also detects a follower that lacks
/// credentials and would be unable to attest the cluster's nodes.
#[derive(Debug)]
struct ConnectedPublisher {
    cluster: String,
    config_map: ConfigMapPublisher,
    failures: JobFailures,
}

#[async_trait]
impl BundlePublisher for ConnectedPublisher {
    fn name(&self) -> &'static str {
        "connected_cluster"
    }

    async fn publish(&self, bundle: &Bundle) -> Result<(), PublishError> {
        let job = ServerJob::KubernetesCluster;
        let Err(mut error) = self.config_map.publish(bundle).await else {
            self.failures.clear_failure(job);
            return Ok(());
        };
        self.failures
            .record_failure(job, describe_with_causes(&error));
        error.publisher = format!("{} of cluster {}", error.publisher, self.cluster);
        Err(error)
    }
}

impl Drop for ConnectedPublisher {
    fn drop(&mut self) {
        self.failures.clear_failure(ServerJob::KubernetesCluster);
    }
}
