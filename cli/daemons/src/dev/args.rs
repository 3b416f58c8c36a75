//! The arguments of `mintmark dev`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::post_quantum::PostQuantumMode;
use mintmark_identity::trust_domain::TrustDomain;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mintmark dev                                   one server and one agent, until Ctrl-C
  mintmark dev --servers 3 --x509-svid-ttl 30s   three servers; watch SVIDs rotate
  mintmark dev --pq hybrid                       add an ML-DSA-65 signature to each certificate
  mintmark dev --dir ./cluster                   keep the state for the next start
  mintmark dev --exec -- mintmark x509 fetch     run a command with an identity

--exec sets SPIFFE_ENDPOINT_SOCKET and MINTMARK_DIR for the command, forwards signals to it, and
returns its exit code: 127 if it is not found, 126 if it cannot be executed.

The flags of the first start are saved in --dir. Later starts need only --dir, and fail if other flags
conflict with the saved ones.")]
pub struct DevArgs {
    /// Number of servers (default: 1).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub servers: Option<u8>,
    /// Store state in this directory and reuse it on the next start.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Trust domain name (default: generated).
    #[arg(long, value_name = "NAME", value_parser = TrustDomain::from_id_or_name)]
    pub trust_domain: Option<TrustDomain>,
    /// X.509-SVID TTL (default: 2m).
    #[arg(long = "x509-svid-ttl", alias = "x509-ttl", value_name = "DURATION")]
    pub x509_ttl: Option<Seconds>,
    /// CA TTL. Must be at least six times the SVID TTL.
    #[arg(long, value_name = "DURATION")]
    pub ca_ttl: Option<Seconds>,
    /// Post-quantum signature mode (default: off).
    #[arg(long, value_enum)]
    pub pq: Option<PostQuantumMode>,
    /// Run a command as soon as an SVID is available, and stop the cluster when the command exits.
    #[arg(long, requires = "command")]
    pub exec: bool,
    /// Command for --exec, given after `--`.
    #[arg(last = true, value_name = "COMMAND", requires = "exec")]
    pub command: Vec<OsString>,
}
