//! Locates the daemons using flags, environment variables, a development cluster directory or an installation's default
//! sockets. Servers on other machines are handled in `remote`.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use clap::Args;
use clap::builder::TypedValueParser as _;
use mintmark_proto::code;
use mintmark_proto::header::Import;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use tonic::transport::Channel;

use crate::BoxFuture;
use crate::approval_args::ApprovalArgs;
use crate::dev_endpoints::{ENDPOINTS_FILE, Endpoints, SPEC_FILE, start_command};
use crate::failover::{HEALTH_CHECK_TIMEOUT, StaggeredProbes, is_frozen};
use crate::failure::Failure;
use crate::installation::{
    DEFAULT_AGENT_SOCKET, DEFAULT_SERVER_SOCKET, DEFAULT_WORKLOAD_SOCKET, Installation,
};
use crate::notice::print_note;

/// Candidate admin socket paths: the path used by an installed server, and the default used when the configuration does
/// not set a path.
const SERVER_SOCKETS: [&str; 2] = [
    DEFAULT_SERVER_SOCKET,
    "/var/lib/mintmark/data/private/admin.sock",
];
/// Delay before a command prints a waiting notice.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Deadline of one CLI request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size. Large enough for a maximum-size request plus the data that the server adds.
pub const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Flags and variables that locate the daemons.
#[derive(Debug, Clone, Default, Args)]
pub struct ConnectArgs {
    /// Set by `mintmark import`. The servers apply imported changes with restricted permissions.
    #[arg(skip)]
    pub import: Option<Import>,
    /// Directory created by `mintmark dev --dir DIR` or `mintmark init --dir DIR`.
    #[arg(
        long = "mintmark-dir",
        global = true,
        env = "MINTMARK_DIR",
        value_parser = any_path(),
        value_name = "DIR",
        help_heading = "Connection"
    )]
    pub directory: Option<PathBuf>,
    /// Admin socket of a server.
    #[arg(
        long,
        global = true,
        env = "MINTMARK_SERVER_SOCKET",
        value_parser = any_path(),
        value_name = "PATH",
        help_heading = "Connection"
    )]
    pub server_socket: Option<PathBuf>,
    /// Admin socket of the node agent.
    #[arg(
        long,
        global = true,
        env = "MINTMARK_AGENT_SOCKET",
        value_parser = any_path(),
        value_name = "PATH",
        help_heading = "Connection"
    )]
    pub agent_socket: Option<PathBuf>,
    /// Address of the Workload API, such as unix:///run/mintmark/agent/public/api.sock.
    #[arg(
        long = "socket",
        global = true,
        env = "SPIFFE_ENDPOINT_SOCKET",
        value_name = "ADDRESS",
        help_heading = "Connection"
    )]
    pub workload_socket: Option<String>,
    /// API address of a remote server. The command authenticates with an X.509-SVID. Separate multiple addresses with
    /// commas to try them in order.
    #[arg(
        id = "server",
        long = "server",
        global = true,
        env = "MINTMARK_SERVER",
        value_delimiter = ',',
        value_name = "HOST:PORT",
        help_heading = "Other clusters"
    )]
    pub servers: Vec<String>,
    /// Context created by `mintmark context create`; `local` selects this machine's cluster.
    #[arg(
        long,
        global = true,
        env = "MINTMARK_CONTEXT",
        value_name = "NAME",
        help_heading = "Other clusters"
    )]
    pub context: Option<String>,
    /// Identity to authenticate with: a directory with svid.pem and svid.key, or the SPIFFE ID of an SVID that the
    /// agent issues to this process.
    #[arg(
        long,
        global = true,
        env = "MINTMARK_IDENTITY",
        value_parser = any_path(),
        value_name = "DIR|ID",
        help_heading = "Other clusters"
    )]
    pub identity: Option<PathBuf>,
    /// Whether the identity was specified on the command line. An identity set in the environment may be intended only
    /// for certain commands.
    #[arg(skip)]
    pub is_identity_from_flag: bool,
    /// The reason shown to approvers.
    #[command(flatten)]
    pub approval: ApprovalArgs,
}

impl ConnectArgs {
    /// Reads the endpoints of the development cluster, if a directory was given.
    pub fn read_dev_endpoints(&self, host: &Host) -> Result<Option<Endpoints>, Failure> {
        let Some(directory) = given(self.directory.as_ref()) else {
            return Ok(None);
        };
        let path = directory.join(ENDPOINTS_FILE);
        let failed = |e: &dyn std::error::Error| missing_endpoints_error(directory, &path, e, host);
        let bytes = host.disk.read(&path).map_err(|e| failed(&e))?;
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|e| failed(&e))
    }

    /// Returns the installation that `mintmark init` created in the given directory, if any.
    pub fn installation(&self, host: &Host) -> Option<Installation> {
        Installation::find(given(self.directory.as_ref())?, &*host.disk)
    }

    /// Returns true if a local cluster was selected explicitly.
    pub fn targets_local_cluster(&self) -> bool {
        let named = [&self.directory, &self.server_socket];
        named.iter().any(|path| given(path.as_ref()).is_some())
    }

    /// Connects to the admin socket of the first local server that responds.
    pub(crate) async fn connect_local_server(&self, host: &Host) -> Result<Channel, Failure> {
        self.reject_id_for_local_server()?;
        let sockets = if let Some(socket) = given(self.server_socket.as_ref()) {
            vec![socket.clone()]
        } else if let Some(installed) = self.installation(host) {
            vec![installed.server_paths().admin_socket]
        } else if let Some(endpoints) = self.read_dev_endpoints(host)? {
            let servers = endpoints.servers.into_iter();
            servers.map(|server| server.admin_socket).collect()
        } else {
            SERVER_SOCKETS.map(PathBuf::from).to_vec()
        };
        self.connect_first_socket(host, &sockets, "a ca-server", "--server-socket")
            .await
    }

    /// Rejects a SPIFFE ID in `--identity` for a local server. The user probably meant it as a filter, and would
    /// mistake the unfiltered output for the result.
    fn reject_id_for_local_server(&self) -> Result<(), Failure> {
        let id = self.identity.as_ref().and_then(|given| given.to_str());
        match id.filter(|id| self.is_identity_from_flag && id.starts_with("spiffe://")) {
            None => Ok(()),
            Some(id) => {
                let what = format!("--identity {id} has no effect on the local server");
                Err(Failure::new(code::USAGE, what)
                    .with_reason("it selects your identity for a remote cluster")
                    .with_next_step("to filter by SPIFFE ID, use --spiffe-id"))
            }
        }
    }

    /// Connects to the agent's admin socket.
    pub fn connect_agent<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            let socket = if let Some(socket) = given(self.agent_socket.as_ref()) {
                socket.clone()
            } else if let Some(installed) = self.installation(host) {
                installed.agent_paths().admin_socket
            } else if let Some(endpoints) = self.read_dev_endpoints(host)? {
                endpoints.agent_admin_socket
            } else {
                DEFAULT_AGENT_SOCKET.into()
            };
            self.connect_first_socket(host, &[socket], "the node agent", "--agent-socket")
                .await
        })
    }

    pub fn workload_api_address(&self, host: &Host) -> Result<String, Failure> {
        if let Some(address) = self.workload_socket.as_ref().filter(|one| !one.is_empty()) {
            self.warn_of_mixed_clusters(address, host);
            return Ok(address.clone());
        }
        if let Some(installed) = self.installation(host) {
            return Ok(format!("unix://{}", installed.workload_socket().display()));
        }
        Ok(match self.read_dev_endpoints(host)? {
            Some(endpoints) => endpoints.workload_socket,
            None => DEFAULT_WORKLOAD_SOCKET.to_owned(),
        })
    }

    /// Warns if the environment mixes two development clusters, which would split commands between them.
    fn warn_of_mixed_clusters(&self, address: &str, host: &Host) {
        let socket = Path::new(address.trim_start_matches("unix://"));
        // The layout that `mintmark dev` uses.
        let other = socket.parent().and_then(Path::parent);
        let own = given(self.directory.as_ref()).and_then(|own| std::path::absolute(own).ok());
        if let (Some(other), Some(own)) = (other, own)
            && *other != own
            && host
                .disk
                .exists(&other.join(ENDPOINTS_FILE))
                .unwrap_or(false)
        {
            print_note(&format!(
                "warning: MINTMARK_DIR is {}, but the Workload API belongs to the cluster in {}",
                own.display(),
                other.display()
            ));
        }
    }

    async fn connect_first_socket(
        &self,
        host: &Host,
        sockets: &[PathBuf],
        who: &str,
        flag: &str,
    ) -> Result<Channel, Failure> {
        let (mut listening, mut last) = (Vec::new(), None);
        for socket in sockets {
            match host.network.connect_unix(socket).await {
                Ok(_probe) => listening.push(socket_channel(host, socket)),
                Err(e) => last = Some((socket, e)),
            }
        }
        let failure = Failure::new(code::SOCKET_UNREACHABLE, format!("cannot reach {who}"));
        if !listening.is_empty() {
            return first_responsive(listening).await.ok_or_else(|| {
                let seconds = HEALTH_CHECK_TIMEOUT.as_secs();
                failure.with_reason(format!(
                    "the servers accept connections, but none responded within {seconds} s"
                ))
            });
        }
        let is_missing = |(socket, e): &(&PathBuf, std::io::Error)| {
            let mut usual = SERVER_SOCKETS
                .iter()
                .chain([&DEFAULT_AGENT_SOCKET])
                .map(Path::new);
            e.kind() == ErrorKind::NotFound && usual.any(|usual| usual == *socket)
        };
        if last.as_ref().is_some_and(is_missing) {
            let places: Vec<_> = sockets
                .iter()
                .map(|one| one.display().to_string())
                .collect();
            return Err(failure
                .with_reason(format!("nothing is listening at {}", places.join(" or ")))
                .with_next_step(format!(
                    "if it should be running on this machine, run `mintmark doctor` to find out why it is not, \
                     or specify its socket with {flag}; if `mintmark dev` is running, paste the `export` line \
                     that it printed into this terminal; if you have no cluster yet, start a development cluster \
                     with `mintmark dev`"
                )));
        }
        let advice = unreachable_advice(flag, last.as_ref().map(|(_, e)| e.kind()));
        Err(match last {
            None => failure,
            Some((socket, e)) => failure.with_reason(match stray_line_end(socket) {
                Some(why) => why.to_owned(),
                None => format!("{}: {e}", socket.display()),
            }),
        }
        .with_next_step(advice))
    }
}

/// Returns the first responsive daemon. If there is only one candidate, it is returned without being probed.
async fn first_responsive(mut channels: Vec<Channel>) -> Option<Channel> {
    if channels.len() == 1 {
        return channels.pop();
    }
    let probe = |channel: Channel| async { (!is_frozen(channel.clone()).await).then_some(channel) };
    let mut probes = StaggeredProbes::new(channels.into_iter().map(probe));
    loop {
        if let Some(channel) = probes.next().await? {
            return Some(channel);
        }
    }
}

/// Returns the advice for an unreachable daemon socket.
fn unreachable_advice(flag: &str, error: Option<ErrorKind>) -> String {
    if error == Some(ErrorKind::PermissionDenied) {
        return format!(
            "run the command with sudo or as the daemon's user, or specify another socket with {flag}"
        );
    }
    let usual = format!(
        "check that it is running and that you have permission to open its socket, or specify another \
             socket with {flag}"
    );
    let nothing_listens = matches!(
        error,
        Some(ErrorKind::NotFound | ErrorKind::ConnectionRefused)
    );
    if nothing_listens {
        format!(
            "{usual}; if you have no cluster yet, start a development cluster with `mintmark dev`"
        )
    } else {
        usual
    }
}

/// Returns the error for a directory without a usable endpoints file.
fn missing_endpoints_error(
    directory: &Path,
    path: &Path,
    cause: &dyn std::error::Error,
    host: &Host,
) -> Failure {
    let failed = |what| Failure::new(code::NO_DEV_CLUSTER, what);
    if let Ok(root) = std::path::absolute(directory)
        && host.disk.exists(&root.join(SPEC_FILE)).unwrap_or(false)
    {
        let what = format!(
            "the development cluster in {} is not running",
            directory.display()
        );
        return failed(what).with_next_step(format!("start it: {}", start_command(&root)));
    }
    let what = format!("{} does not describe a development cluster", path.display());
    let failure = match stray_line_end(directory) {
        Some(why) => {
            return failed(what)
                .with_reason(why)
                .with_next_step("save that file with Unix line endings");
        }
        None => failed(what).with_cause(cause),
    };
    failure.with_next_step(
        "if `mintmark dev` is running, paste the `export` line that it printed into this terminal; \
         otherwise, start it",
    )
}

/// Returns a hint if a path ends in a carriage return, as when a shell reads it from a file with Windows line endings.
fn stray_line_end(path: &Path) -> Option<&'static str> {
    let ends = path.as_os_str().as_encoded_bytes().ends_with(b"\r");
    ends.then_some(
        "the path ends with a carriage return: it was read from a file with Windows line endings",
    )
}

/// Parses an address flag, using `default_port` if no port is specified.
pub fn parse_address_flag(flag: &str, text: &str, default_port: u16) -> Result<Address, Failure> {
    let text = text.trim();
    let with_port =
        Address::parse(text).or_else(|_| Address::parse(&format!("{text}:{default_port}")));
    with_port.map_err(|e| invalid_flag_error(flag, text, &e))
}

/// Returns the error for an invalid flag value.
pub fn invalid_flag_error(flag: &str, value: &str, error: &dyn std::error::Error) -> Failure {
    Failure::new(code::SETTING_INVALID, format!("{flag} cannot be {value:?}")).with_cause(error)
}

/// Treats an empty variable as unset.
fn given(path: Option<&PathBuf>) -> Option<&PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty())
}

/// A path parser that accepts empty values, which [`given`] filters out.
fn any_path() -> impl clap::builder::TypedValueParser<Value = PathBuf> {
    clap::builder::OsStringValueParser::new().map(PathBuf::from)
}

/// Creates a channel to a daemon's admin socket.
pub fn socket_channel(host: &Host, socket: &Path) -> Channel {
    let target = DialTarget::Unix(socket.to_owned());
    create_channel(host.network.clone(), target, channel_options())
}

/// Returns channel options with timeouts longer than the request deadline, so that [`send_request`] always times out
/// first and the error is consistent.
pub fn channel_options() -> ChannelOptions {
    ChannelOptions {
        response_timeout: REQUEST_TIMEOUT.saturating_mul(2),
        keep_alive_interval: REQUEST_TIMEOUT.saturating_mul(2),
        ..ChannelOptions::default()
    }
}

/// Prints a notice once a request is slow, and completes at its deadline.
fn request_deadline() -> BoxFuture<'static, ()> {
    Box::pin(async {
        let deadline = tokio::time::sleep(REQUEST_TIMEOUT);
        tokio::time::sleep(SILENCE_MAX).await;
        print_note(&format!(
            "no response yet; waiting up to {} s",
            REQUEST_TIMEOUT.as_secs()
        ));
        deadline.await;
    })
}

/// Awaits `call`, and prints a notice if it is slow. Returns `None` after [`REQUEST_TIMEOUT`].
pub async fn with_deadline<T>(call: impl Future<Output = T>) -> Option<T> {
    // This is compiled once per RPC, so the timers stay in a function that is not generic.
    let (mut call, mut deadline) = (pin!(call), request_deadline());
    poll_fn(|task| match call.as_mut().poll(task) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if deadline.as_mut().poll(task).is_ready() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    })
    .await
}

/// Runs one request with the CLI's deadline.
pub async fn send_request<T>(
    operation: &str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Failure> {
    match with_deadline(call).await {
        Some(Ok(response)) => Ok(response.into_inner()),
        Some(Err(status)) => Err(Failure::from_status(operation, &status)),
        None => Err(timeout_error(operation)),
    }
}

pub(crate) fn timeout_error(operation: &str) -> Failure {
    let reason = format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
    Failure::from_status(operation, &tonic::Status::deadline_exceeded(reason))
}
#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_succeeds_until_its_deadline() {
        let send = |seconds| {
            send_request("wait", async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(tonic::Response::new(()))
            })
        };
        assert!(send(29).await.is_ok());
        let failure = send(31).await.unwrap_err().to_string();
        assert_eq!(failure, timeout_error("wait").to_string());
    }

    #[test]
    fn where_nothing_listens_a_cluster_to_try_is_offered() {
        let offers =
            |error| unreachable_advice("--server-socket", error).contains("`mintmark dev`");
        assert!(offers(Some(ErrorKind::NotFound)));
        assert!(offers(Some(ErrorKind::ConnectionRefused)));
        assert!(!offers(Some(ErrorKind::PermissionDenied)), "one runs");
    }

    #[test]
    fn an_id_that_would_be_ignored_is_refused_with_the_flag_that_was_meant() {
        let check = |identity: &str, is_identity_from_flag| {
            let args = ConnectArgs {
                identity: Some(identity.into()),
                is_identity_from_flag,
                ..ConnectArgs::default()
            };
            args.reject_id_for_local_server()
        };
        let refused = check("spiffe://demo.test/orders", true).unwrap_err();
        assert!(refused.exit() == Exit::Usage);
        assert!(refused.next_step().unwrap().contains("--spiffe-id"));
        assert!(check("spiffe://demo.test/orders", false).is_ok());
        assert!(check("./ops-tls", true).is_ok());
    }
}
