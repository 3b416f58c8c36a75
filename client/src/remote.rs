//! Connects commands to servers on other machines.
//!
//! A server must prove that it belongs to the trust domain before anything is sent to it. A command that targets a
//! remote cluster never falls back to the local cluster or to any other cluster.

pub mod callback;
pub mod contexts;
pub mod identity;
pub mod openid;
pub mod session;
pub mod trust;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::tls::{
    Authorizer, ClusterAuthoritiesPolicy, mtls_client_config, tls_client_config,
};
use mintmark_proto::code;
use mintmark_proto::header::DEFAULT_API_PORT;
use mintmark_runtime::grpc::status::{
    describe_with_causes, is_certificate_rejected, is_server_unverified, lacks_required_algorithm,
};
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::tls::with_operator_priority;
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::contexts::{ClusterContext, ContextName, Contexts, LOCAL_CONTEXT};
use self::identity::{ClientIdentity, IdentitySource, IdentityWithBundle};
use self::session::SignInSession;
use crate::BoxFuture;
use crate::connect::{ConnectArgs, channel_options, parse_address_flag};
use crate::failover::{StaggeredProbes, is_serving};
use crate::failure::Failure;
use crate::workload_api::IdentityChoice;

/// Servers obtain their ML-DSA SVIDs within this time after the cluster has started to require them.
const POST_QUANTUM_SWITCH_TIME: Duration = Duration::from_secs(2);

impl ConnectArgs {
    /// Connects to a remote server using an X.509-SVID, or to a local server through its admin socket. If there are
    /// several servers, the first to respond is used.
    pub fn connect_server<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            match RemoteCluster::from_args_or_context(self, host)? {
                Some(remote) => Box::pin(remote.connect(self, host)).await,
                None => self.connect_local_server(host).await,
            }
        })
    }
}

/// A context as loaded from the store.
pub struct StoredContext {
    /// The store that contains this context.
    pub contexts: Contexts,
    pub name: ContextName,
    pub cluster: ClusterContext,
}

impl StoredContext {
    /// Returns the context's directory.
    pub fn folder(&self) -> PathBuf {
        self.contexts.folder_of(&self.name)
    }
}

/// The remote cluster that a command targets.
pub struct RemoteCluster {
    /// Addresses to try, in this order.
    pub servers: Vec<Address>,
    /// The context, unless only addresses were given.
    pub cluster: Option<StoredContext>,
    /// The explicitly requested identity.
    identity: Option<PathBuf>,
}

impl RemoteCluster {
    /// Builds the target from `--server`, if it is given.
    pub fn from_addresses(args: &ConnectArgs) -> Result<Option<Self>, Failure> {
        let servers = args.servers.iter().filter(|text| !text.is_empty());
        let servers = servers.map(|text| parse_address_flag("--server", text, DEFAULT_API_PORT));
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        let identity = args.identity.clone();
        let remote = Self {
            servers,
            cluster: None,
            identity: identity.filter(|path| !path.as_os_str().is_empty()),
        };
        Ok((!remote.servers.is_empty()).then_some(remote))
    }

    /// Selects the remote cluster from the command line, the environment or the current context.
    pub fn from_args_or_context(args: &ConnectArgs, host: &Host) -> Result<Option<Self>, Failure> {
        let addressed = Self::from_addresses(args)?;
        let context = args.context.as_deref().filter(|name| !name.is_empty());
        let name = match context {
            Some(LOCAL_CONTEXT) => None,
            Some(name) => Some(ContextName::parse(name)?),
            None if addressed.is_some() || args.targets_local_cluster() => None,
            None => Contexts::for_user(host).and_then(|contexts| contexts.current()),
        };
        let Some(name) = name else {
            return Ok(addressed);
        };
        let contexts = Contexts::require_for_user(host)?;
        let cluster = contexts.get(&name)?;
        let servers = addressed.map_or_else(|| cluster.servers.clone(), |given| given.servers);
        let identity = args.identity.clone();
        let identity = identity.filter(|path| !path.as_os_str().is_empty());
        Ok(Some(Self {
            servers,
            identity: identity.or_else(|| cluster.identity.clone()),
            cluster: Some(StoredContext {
                contexts,
                name,
                cluster,
            }),
        }))
    }

    /// Loads the requested identity, or the default identity from the agent if none was requested.
    pub fn identity<'a>(
        &'a self,
        args: &'a ConnectArgs,
        host: &'a Host,
    ) -> BoxFuture<'a, Result<IdentityWithBundle, Failure>> {
        Box::pin(async move {
            let source = match &self.identity {
                Some(given) => IdentitySource::parse(given)?,
                None => IdentitySource::Workload(IdentityChoice::First),
            };
            source.load(args, host).await
        })
    }

    /// Connects to the first available server. Uses the sign-in session unless another identity was requested.
    pub fn connect<'a>(
        &'a self,
        args: &'a ConnectArgs,
        host: &'a Host,
    ) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            if let (Some(named), None) = (&self.cluster, &self.identity)
                && let Some(own) = SignInSession::load_or_renew_identity(self, named, host).await?
            {
                return self.connect_as(Some(&own), host).await;
            }
            let (own, bundle) = self.identity(args, host).await?;
            match self.cluster {
                Some(_) => self.connect_as(Some(&own), host).await,
                // Without a pin, the only available trust bundle is the one supplied with the identity.
                None => {
                    let trust = own.server_trust(bundle);
                    Ok(self
                        .connect_with_authorities(Some(&own), &trust, host)
                        .await?)
                }
            }
        })
    }

    /// Connects to the context's cluster, with an optional client identity.
    pub fn connect_as<'a>(
        &'a self,
        client_identity: Option<&'a ClientIdentity>,
        host: &'a Host,
    ) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            let named = self.cluster.as_ref().ok_or_else(no_context_error)?;
            let (mut force_refresh, mut has_waited) = (false, false);
            loop {
                let known = trust::load_or_fetch_trust(named, &self.servers, force_refresh, host);
                let known = known.await?;
                match self
                    .connect_with_authorities(client_identity, &known.authorities, host)
                    .await
                {
                    // The authorities may have rotated since they were saved.
                    Err(unreached) if unreached.is_unverified && !known.is_fresh => {
                        force_refresh = true
                    }
                    Err(unreached)
                        if unreached.is_unverified
                            && known.authorities.is_post_quantum()
                            && !has_waited =>
                    {
                        has_waited = true;
                        tokio::time::sleep(POST_QUANTUM_SWITCH_TIME).await;
                    }
                    reached => return reached.map_err(|unreached| unreached.failure),
                }
            }
        })
    }

    /// Connects to the first verified server that is ready to serve requests. If no server is ready, falls back to any
    /// server that responds.
    pub async fn connect_with_authorities(
        &self,
        client_identity: Option<&ClientIdentity>,
        trust: &Arc<ClusterAuthorities>,
        host: &Host,
    ) -> Result<Channel, NoServerReached> {
        let servers = ClusterAuthoritiesPolicy {
            trust: Arc::new(Arc::clone(trust)),
            authorizer: Authorizer::exactly(SpiffeId::server_id(&trust.bundle().trust_domain)),
        };
        let clock = Arc::clone(&host.clock);
        let tls = match client_identity {
            Some(client_identity) => {
                mtls_client_config(clock, Arc::new(Arc::clone(&client_identity.svid)), servers)
            }
            None => tls_client_config(clock, servers),
        };
        let tls =
            tls.map_err(|e| Failure::new(code::SETUP_FAILED, "cannot set up TLS").with_cause(&e))?;
        let probes = self.servers.iter().map(|server| {
            let target = DialTarget::tcp(server.clone(), Some(with_operator_priority(tls.clone())));
            let connected = Arc::new(AtomicBool::new(false));
            let noted = Arc::clone(&connected);
            let options = ChannelOptions {
                on_connected: Some(Arc::new(move |_| noted.store(true, Ordering::Relaxed))),
                ..channel_options()
            };
            let channel = create_channel(Arc::clone(&host.network), target, options);
            async move {
                (
                    is_serving(channel.clone()).await,
                    server,
                    channel,
                    connected,
                )
            }
        });
        let mut probes = StaggeredProbes::new(probes);
        let (mut idle, mut problems) = (None, Vec::new());
        while let Some((serving, server, channel, connected)) = probes.next().await {
            match serving {
                Ok(true) => return Ok(channel),
                Ok(false) => idle = idle.or(Some(channel)),
                Err(status) => problems.push(ServerFailure {
                    server,
                    status,
                    was_connected: connected.load(Ordering::Relaxed),
                }),
            }
        }
        idle.ok_or_else(|| unreached(&problems, client_identity))
    }
}

/// A failure to reach any server.
pub struct NoServerReached {
    failure: Failure,
    /// Whether a server responded but failed verification.
    is_unverified: bool,
}

impl From<Failure> for NoServerReached {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            is_unverified: false,
        }
    }
}

impl From<NoServerReached> for Failure {
    fn from(unreached: NoServerReached) -> Self {
        unreached.failure
    }
}

/// Returns the error for an attempt to sign in without a context. A context is required to store the session.
pub fn no_context_error() -> Failure {
    let what = "no context is selected";
    Failure::new(code::CONTEXT_NOT_FOUND, what)
        .with_next_step("select one with --context; to add one, run the command that `mintmark context invite` prints on a server")
}

/// A server that could not be used.
struct ServerFailure<'a> {
    server: &'a Address,
    status: Status,
    /// Whether the client had already verified the server when the server checked the client certificate.
    was_connected: bool,
}

impl ServerFailure<'_> {
    /// Returns true if the server rejected the client certificate.
    fn is_turned_away(&self) -> bool {
        let is_late = self.status.code() == Code::DeadlineExceeded;
        is_certificate_rejected(&self.status) || self.was_connected && !is_late
    }
}

fn unreached(problems: &[ServerFailure<'_>], own: Option<&ClientIdentity>) -> NoServerReached {
    let unverified = problems
        .iter()
        .find(|one| is_server_unverified(&one.status));
    if let Some(ServerFailure { server, status, .. }) = unverified {
        let what = format!("cannot authenticate {server} as a server of this trust domain");
        let failure = Failure::new(code::SERVER_UNTRUSTED, what);
        let failure = if lacks_required_algorithm(status) {
            failure
                .with_reason("it has no ML-DSA SVID, or does not support X25519MLKEM768")
                .with_next_step(
                    "run `mintmark doctor` on that server; if the cluster has left `--pq full`, use a context or a \
                     classical identity",
                )
        } else {
            failure.with_reason(describe_with_causes(status))
        };
        return NoServerReached {
            failure,
            is_unverified: true,
        };
    }
    let turned_away = problems.iter().find(|one| one.is_turned_away());
    if let (Some(ServerFailure { server, status, .. }), Some(own)) = (turned_away, own) {
        let (id, source) = (own.svid.spiffe_id(), &own.source);
        let what = format!("{server} rejected {id} from {source}");
        return Failure::new(code::IDENTITY_REJECTED, what)
            .with_reason(describe_with_causes(status))
            .into();
    }
    let silent = problems.iter();
    let silent: Vec<_> = silent
        .map(|one| (one.server, describe_with_causes(&one.status)))
        .collect();
    no_answer(&silent).into()
}

fn no_answer(servers: &[(&Address, String)]) -> Failure {
    let lines = servers.iter();
    let lines: Vec<_> = lines
        .map(|(server, why)| format!("{server}: {why}"))
        .collect();
    let failure = Failure::new(code::SERVERS_UNREACHABLE, "cannot reach any server");
    failure.with_reason(lines.join("\n"))
}
