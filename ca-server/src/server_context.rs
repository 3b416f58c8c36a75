//! The components of a running server, shared by its services and jobs. Production and tests construct them the same
//! way.

use std::sync::Arc;

use mintmark_attestation::registry::{AttestationSettings, Attestors};
use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_audit::AuditLog;
use mintmark_audit::published::PublishedLog;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::federation::BundleEndpoint;
use mintmark_identity::tls::ClusterAuthoritiesSource;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_vault::Vault;
use mintmark_vault::keyring::Keyring;

use crate::authority::rotation::AuthorityRotation;
use crate::authority::upstream::UpstreamSetting;
use crate::config::checked::SignInSettings;
use crate::fanout::PushStreams;
use crate::fanout::acknowledgements::AcknowledgementQueue;
use crate::federation::fetch::BundleFetcher;
use crate::federation::refresh::BundleRefresher;
use crate::federation::settings::FetchSettings;
use crate::issuance::SvidIssuer;
use crate::issuance::admission::Admission;
use crate::issuance::batch::IntentBatcher;
use crate::issuance::limits::RequestLimits;
use crate::issuance::svid_requests::SvidRequestHandler;
use crate::job_failures::JobFailures;
use crate::metrics::Metrics;
use crate::own_svid::OwnSvid;
use crate::request::RequestGuard;
use crate::request::denials::DenialRecorder;
use crate::site_policy::PolicyEvaluator;
use crate::state::State;

/// Handles to a server's components. Clones refer to the same server.
#[derive(Debug, Clone)]
pub struct ServerContext {
    pub host: Host,
    pub consensus: Consensus,
    pub guard: RequestGuard,
    pub attestors: Attestors,
    /// Verifies pods that ask to become servers.
    pub server_pods: Option<ServerPodVerifier>,
    pub issuer: Arc<SvidIssuer>,
    pub svid_requests: SvidRequestHandler,
    pub keyring: Arc<Keyring>,
    pub push_streams: PushStreams,
    pub audit: AuditLog,
    pub rotation: AuthorityRotation,
    /// The SVID that this server presents to callers.
    pub own_svid: OwnSvid,
    /// Fetches the bundles of other trust domains.
    pub bundle_refresher: BundleRefresher,
    /// This server's bundle endpoint, if enabled.
    pub bundle_endpoint: Option<BundleEndpoint>,
    pub metrics: Metrics,
    pub sign_in: SignInSettings,
    /// Problems that background jobs report to operators.
    pub job_failures: JobFailures,
    /// The tasks of streams.
    pub tasks: Tasks,
    /// When this process started.
    pub started_at: Timestamp,
}

/// The resources that a server opens before its services start.
pub struct ServerResources<'a> {
    pub host: Host,
    pub consensus: Consensus,
    /// The keys on disk.
    pub vault: Arc<Vault>,
    pub audit: AuditLog,
    pub upstream: UpstreamSetting,
    pub attestation: &'a AttestationSettings,
    /// Verifies pods that ask to become servers.
    pub server_pods: Option<ServerPodVerifier>,
    pub sign_in: SignInSettings,
    pub limits: RequestLimits,
    /// Evaluates the site's policy.
    pub policy_evaluator: PolicyEvaluator,
    /// How the bundles of other trust domains are fetched.
    pub bundle_fetching: FetchSettings,
    /// This server's bundle endpoint, if enabled.
    pub bundle_endpoint: Option<BundleEndpoint>,
}

impl ServerContext {
    /// Starts the components. `tasks` owns the jobs, and `serving_tasks` the streams, which stop first.
    pub fn start(resources: ServerResources<'_>, tasks: &Tasks, serving_tasks: &Tasks) -> Self {
        let ServerResources {
            host,
            consensus,
            vault,
            audit,
            upstream,
            attestation,
            server_pods,
            sign_in,
            limits,
            policy_evaluator,
            bundle_fetching,
            bundle_endpoint,
        } = resources;
        let node_id = consensus.node_id();
        let keyring = Arc::new(Keyring::new(vault, node_id));
        let metrics = Metrics::default();
        let admission = Admission::new(limits.queue_wait, host.entropy.clone(), metrics.clone());
        let issuer = Arc::new(SvidIssuer::new(
            host.clone(),
            consensus.clone(),
            Arc::clone(&keyring),
            IntentBatcher::start(consensus.clone(), admission.clone(), &host, tasks),
        ));
        let svid_requests =
            SvidRequestHandler::new(issuer.clone(), metrics.clone(), admission.clone(), limits);
        let rotation = AuthorityRotation::start(
            host.clone(),
            consensus.clone(),
            Arc::clone(&keyring),
            upstream,
            tasks,
        );
        let fetcher = BundleFetcher {
            host: host.clone(),
            settings: bundle_fetching,
        };
        Self {
            guard: RequestGuard::new(
                host.clone(),
                consensus.clone(),
                AcknowledgementQueue::start(consensus.clone(), node_id, tasks),
                DenialRecorder::start(consensus.clone(), node_id, tasks),
                metrics.clone(),
                policy_evaluator,
                admission,
                &limits,
            ),
            attestors: Attestors::new(
                &host,
                attestation,
                Arc::new(ReplicatedTrust(consensus.clone())),
            ),
            server_pods,
            svid_requests,
            issuer,
            push_streams: PushStreams::start(consensus.clone(), &host, &metrics, tasks),
            metrics,
            own_svid: OwnSvid::default(),
            bundle_refresher: BundleRefresher {
                consensus: consensus.clone(),
                fetcher,
            },
            bundle_endpoint,
            sign_in,
            job_failures: JobFailures::default(),
            started_at: host.clock.now(),
            host,
            consensus,
            keyring,
            audit,
            rotation,
            tasks: serving_tasks.clone(),
        }
    }
}

/// The authorities that the cluster currently trusts.
#[derive(Debug)]
struct ReplicatedTrust(Consensus);

impl ClusterAuthoritiesSource for ReplicatedTrust {
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        self.0.read(State::cluster_authorities)
    }
}

impl From<&ServerContext> for PublishedLog {
    fn from(parts: &ServerContext) -> Self {
        Self::new(parts.consensus.clone(), parts.audit.clone())
    }
}
