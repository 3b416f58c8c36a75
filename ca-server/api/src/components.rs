//! Constructs a server's components and wires them into the services. This code is shared between production and tests.
//!
//! [`Components`] is only used during startup and is dropped before the server is returned. Services and jobs keep only
//! the handles that they need (docs/design/code.md).

use std::sync::Arc;

use mintmark_access::own_svid::OwnSvid;
use mintmark_access::site_policy::PolicyEvaluator;
use mintmark_attestation::program_token::ProgramTokenVerifier;
use mintmark_attestation::registry::{AttestationSettings, Attestors};
use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_audit::AuditLog;
use mintmark_audit::published::PublishedLog;
use mintmark_backup::create::BackupSource;
use mintmark_consensus::Consensus;
use mintmark_fanout::acknowledgements::AcknowledgementQueue;
use mintmark_fanout::{PushStreams, backlog_reports};
use mintmark_federation::fetch::BundleFetcher;
use mintmark_federation::refresh::BundleRefresher;
use mintmark_federation::settings::FetchSettings;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::federation::BundleEndpoint;
use mintmark_identity::tls::ClusterAuthoritiesSource;
use mintmark_istio::ProxyAuthorizer;
use mintmark_istio::settings::IstioSettings;
use mintmark_kubernetes::clusters::Clusters;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::JobFailures;
use mintmark_runtime::task::Tasks;
use mintmark_signer::authority::upstream::UpstreamSetting;
use mintmark_signer::{Signer, Vault};
use mintmark_state::State;

use crate::cluster::commit_probe::CommitProber;
use crate::health::OtherEpochs;
use crate::issuance::admission::Admission;
use crate::issuance::svid_requests::SvidRequestHandler;
use crate::metrics::Metrics;
use crate::request::RequestGuard;
use crate::request::denials::DenialRecorder;
use crate::request_limits::RequestLimits;
use crate::services::agent::AgentService;
use crate::services::approval::ApprovalService;
use crate::services::audit::AuditService;
use crate::services::bundle::BundleService;
use crate::services::cluster::status::StatusReader;
use crate::services::cluster::{BackupReceipts, ClusterService};
use crate::services::compliance::ComplianceService;
use crate::services::debug::DebugService;
use crate::services::entry::EntryService;
use crate::services::exchange::ExchangeService;
use crate::services::federation::FederationService;
use crate::services::governance::GovernanceService;
use crate::services::istio::IstioService;
use crate::services::kubernetes::KubernetesService;
use crate::services::local_authority::LocalAuthorityService;
use crate::services::logger::LoggerService;
use crate::services::mintmark_agent::MintmarkAgentService;
use crate::services::nodes::NodesService;
use crate::services::routes::Services;
use crate::services::secrets::SecretsService;
use crate::services::sign_in::SignInService;
use crate::services::sign_in::SignInSettings;
use crate::services::sign_in::verifier::SignInVerifier;
use crate::services::svid::SvidService;
use crate::services::trust_domain::TrustDomainService;

/// The resources that a server opens before its components start.
pub struct ServerResources {
    pub host: Host,
    pub consensus: Consensus,
    pub vault: Vault,
    pub audit: AuditLog,
    pub upstream: UpstreamSetting,
    pub limits: RequestLimits,
    pub policy_evaluator: PolicyEvaluator,
    /// How the bundles of other trust domains are fetched.
    pub bundle_fetching: FetchSettings,
    pub kubernetes: Clusters,
}

/// The settings that only gRPC services use.
pub struct ServiceSettings<'a> {
    pub attestation: &'a AttestationSettings,
    /// Verifies pods that request to join as servers.
    pub server_pods: Option<ServerPodVerifier>,
    pub sign_in: SignInSettings,
    /// This server's bundle endpoint, if enabled.
    pub bundle_endpoint: Option<BundleEndpoint>,
}

/// A server's components during startup. Deliberately not `Clone`, so that no task can hold on to all of them.
pub struct Components {
    pub host: Host,
    pub consensus: Consensus,
    pub audit: AuditLog,
    pub signer: Signer,
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
    pub push_streams: PushStreams,
    /// The SVID that this server presents to callers.
    pub own_svid: OwnSvid,
    pub bundle_refresher: BundleRefresher,
    pub kubernetes: Clusters,
    pub metrics: Metrics,
    pub job_failures: JobFailures,
    pub other_epochs: OtherEpochs,
    /// Connections and streams, which are cancelled first at shutdown.
    pub serving: Tasks,
}

impl Components {
    /// Starts the components. `tasks` owns their background work.
    pub fn start(resources: ServerResources, tasks: &Tasks, serving: Tasks) -> Self {
        let ServerResources {
            host,
            consensus,
            vault,
            audit,
            upstream,
            limits,
            policy_evaluator,
            bundle_fetching,
            kubernetes,
        } = resources;
        let node_id = consensus.node_id();
        let metrics = Metrics::default();
        let admission = Admission::new(limits.queue_wait, host.entropy.clone(), metrics.clone());
        let queue = admission.queue().clone();
        queue.fit_to(&host.cpu);
        let stop = tasks.cancellation_token();
        tasks.spawn("background work", async move {
            stop.run_until_cancelled(queue.resume_background_work())
                .await;
        });
        let shedder = Arc::new(admission.clone());
        let signer = Signer::start(&host, &consensus, vault, upstream, shedder, tasks);
        let issuer = Arc::clone(&signer.issuer);
        let push_streams =
            PushStreams::start(consensus.clone(), &host, metrics.fanout.clone(), tasks);
        let load = admission.clone();
        let is_backlogged = Box::new(move || load.is_backlogged());
        backlog_reports::start(
            push_streams.clone(),
            consensus.clone(),
            is_backlogged,
            tasks,
        );
        Self {
            svid_requests: SvidRequestHandler::new(
                issuer,
                metrics.clone(),
                admission.clone(),
                limits,
            ),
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
            push_streams,
            own_svid: OwnSvid::default(),
            bundle_refresher: BundleRefresher {
                consensus: consensus.clone(),
                fetcher: BundleFetcher {
                    host: host.clone(),
                    settings: bundle_fetching,
                },
            },
            job_failures: JobFailures::default(),
            other_epochs: OtherEpochs::default(),
            host,
            consensus,
            audit,
            signer,
            kubernetes,
            metrics,
            serving,
        }
    }

    pub fn published_log(&self) -> PublishedLog {
        PublishedLog::new(self.consensus.clone(), self.audit.clone())
    }

    pub fn backup_source(&self) -> BackupSource {
        BackupSource {
            host: self.host.clone(),
            consensus: self.consensus.clone(),
            keys: self.signer.backup.clone(),
            tasks: self.serving.clone(),
        }
    }

    /// Creates the gRPC services, each with only the handles that it uses.
    pub fn services(&self, settings: ServiceSettings<'_>) -> Services {
        let (host, signer) = (&self.host, &self.signer);
        let started_at = host.clock.now();
        let attestors = self.attestors(settings.attestation);
        let guard = || self.guard.clone();
        let svid_requests = || self.svid_requests.clone();
        Services {
            agent: AgentService {
                guard: guard(),
                svid_requests: svid_requests(),
                attestors: attestors.clone(),
            },
            entry: EntryService(guard()),
            bundle: BundleService(guard()),
            svid: SvidService {
                guard: guard(),
                svid_requests: svid_requests(),
            },
            mintmark_agent: MintmarkAgentService {
                guard: guard(),
                attestors,
                svid_requests: svid_requests(),
                statements: signer.statements.clone(),
                log_key: signer.log_key.clone(),
                push_streams: self.push_streams.clone(),
                tasks: self.serving.clone(),
                nonces: Arc::default(),
                published_log: self.published_log(),
            },
            cluster: self.cluster_service(settings.server_pods, started_at),
            audit: AuditService {
                guard: guard(),
                audit: self.audit.clone(),
                published_log: self.published_log(),
                tasks: self.serving.clone(),
            },
            compliance: ComplianceService {
                guard: guard(),
                audit: self.audit.clone(),
            },
            exchange: ExchangeService {
                guard: guard(),
                svid_requests: svid_requests(),
                verifier: ProgramTokenVerifier::new(host),
            },
            governance: GovernanceService(guard()),
            approvals: ApprovalService {
                guard: guard(),
                rotation: signer.rotation.clone(),
            },
            trust_domain: TrustDomainService {
                guard: guard(),
                bundle_refresher: self.bundle_refresher.clone(),
            },
            local_authority: self.authority_service(),
            offline_ca: self.authority_service(),
            kubernetes: KubernetesService(guard()),
            nodes: NodesService(guard()),
            logger: LoggerService(guard()),
            debug: DebugService {
                guard: guard(),
                own_svid: self.own_svid.clone(),
                started_at,
            },
            federation: FederationService {
                guard: guard(),
                bundle_endpoint: settings.bundle_endpoint,
            },
            secrets: SecretsService {
                guard: guard(),
                vault: signer.secrets.clone(),
            },
            sign_in: SignInService {
                guard: guard(),
                svid_requests: svid_requests(),
                names: signer.operator_names.clone(),
                verifier: SignInVerifier::new(guard()),
                settings: settings.sign_in,
            },
        }
    }

    pub fn istio_service(&self, settings: &IstioSettings) -> IstioService {
        let (clock, clusters) = (Arc::clone(&self.host.clock), self.kubernetes.clone());
        let authorizer = ProxyAuthorizer::new(settings, clock, self.consensus.clone(), clusters);
        IstioService {
            guard: self.guard.clone(),
            svid_requests: self.svid_requests.clone(),
            authorizer: Arc::new(authorizer),
        }
    }

    fn attestors(&self, settings: &AttestationSettings) -> Attestors {
        let trust = Arc::new(ReplicatedTrust(self.consensus.clone()));
        let clusters = Arc::new(self.kubernetes.clone());
        Attestors::new(&self.host, settings, trust, clusters)
    }

    fn authority_service(&self) -> LocalAuthorityService {
        LocalAuthorityService {
            guard: self.guard.clone(),
            rotation: self.signer.rotation.clone(),
        }
    }

    fn cluster_service(
        &self,
        server_pods: Option<ServerPodVerifier>,
        started_at: Timestamp,
    ) -> ClusterService {
        ClusterService {
            guard: self.guard.clone(),
            admission_keys: self.signer.admission.clone(),
            log_key: self.signer.log_key.clone(),
            server_pods,
            rotation: self.signer.rotation.clone(),
            backup_source: self.backup_source(),
            backup_receipts: BackupReceipts::default(),
            audit: self.audit.clone(),
            status: StatusReader {
                clock: Arc::clone(&self.host.clock),
                consensus: self.consensus.clone(),
                seal: self.signer.seal.clone(),
                job_failures: self.job_failures.clone(),
                other_epochs: self.other_epochs.clone(),
                started_at,
            },
            commit_prober: CommitProber::new(self.consensus.clone(), self.serving.clone()),
        }
    }
}

/// The authorities that the cluster currently trusts.
#[derive(Debug)]
pub struct ReplicatedTrust(pub Consensus);

impl ClusterAuthoritiesSource for ReplicatedTrust {
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        self.0.read(State::cluster_authorities)
    }
}
