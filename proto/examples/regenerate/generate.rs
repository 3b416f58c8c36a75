//! Generates Rust code and descriptor sets from `proto/`. `main.rs` writes the output, and `tests/bootstrap.rs` checks
//! it.
//!
//! Generation is deterministic and needs no compiler outside of Cargo.

use std::path::{Path, PathBuf};

use prost_build::Config;
use prost_types::FileDescriptorSet;

use super::services::Services;

/// SPIRE's services. Their traits get default methods, so that unsupported calls return `Unimplemented`.
const SPIRE: &[&str] = &[
    "spire/api/types/types.proto",
    "spire/api/server/agent/v1/agent.proto",
    "spire/api/server/bundle/v1/bundle.proto",
    "spire/api/server/debug/v1/debug.proto",
    "spire/api/server/entry/v1/entry.proto",
    "spire/api/server/localauthority/v1/localauthority.proto",
    "spire/api/server/logger/v1/logger.proto",
    "spire/api/server/svid/v1/svid.proto",
    "spire/api/server/trustdomain/v1/trustdomain.proto",
];
const WORKLOAD: &[&str] = &["spiffe/workload/workloadapi.proto"];
const BROKER: &[&str] = &["spiffe/broker/brokerapi.proto"];
const ENVOY: &[&str] = &[
    "envoy/config/core/v3/base.proto",
    "envoy/extensions/transport_sockets/tls/v3/secret.proto",
    "envoy/service/discovery/v3/discovery.proto",
    "envoy/service/secret/v3/sds.proto",
    "envoy/type/v3/semantic_version.proto",
    "google/rpc/status.proto",
];
const ISTIO: &[&str] = &["istio/v1/auth/ca.proto"];
const KUBELET: &[&str] = &["csi/v1/csi.proto", "kubelet/pluginregistration.proto"];
const MINTMARK: &[&str] = &[
    "mintmark/agent/v1/agent.proto",
    "mintmark/agentadmin/v1/agentadmin.proto",
    "mintmark/approval/v1/approval.proto",
    "mintmark/audit/v1/audit.proto",
    "mintmark/backup/v1/backup.proto",
    "mintmark/cluster/v1/cluster.proto",
    "mintmark/compliance/v1/compliance.proto",
    "mintmark/exchange/v1/exchange.proto",
    "mintmark/federation/v1/federation.proto",
    "mintmark/governance/v1/governance.proto",
    "mintmark/kubernetes/v1/kubernetes.proto",
    "mintmark/node/v1/node.proto",
    "mintmark/offlineca/v1/offlineca.proto",
    "mintmark/raft/v1/command.proto",
    "mintmark/raft/v1/compliance.proto",
    "mintmark/raft/v1/federation.proto",
    "mintmark/raft/v1/peer.proto",
    "mintmark/raft/v1/secrets.proto",
    "mintmark/raft/v1/store.proto",
    "mintmark/secrets/v1/secrets.proto",
    "mintmark/signin/v1/signin.proto",
    "mintmark/state/v1/detection.proto",
    "mintmark/state/v1/incident.proto",
    "mintmark/state/v1/federation.proto",
    "mintmark/state/v1/state.proto",
];

/// Messages whose derived `Debug` would print a key or token. `src/redacted.rs` implements `Debug` for them instead.
/// Each entry also covers the message's oneofs.
const SECRET: &[&str] = &[
    ".X509SVID",
    ".JWTSVID",
    ".ValidateJWTSVIDRequest",
    ".WITSVID",
    ".spire.api.types.AttestationData",
    ".spire.api.types.JoinToken",
    ".spire.api.types.JWTSVID",
    ".spire.api.types.WITSVID",
    ".spire.api.server.agent.v1.CreateJoinTokenRequest",
    ".envoy.config.core.v3.DataSource",
    ".envoy.service.discovery.v3.DiscoveryResponse",
    ".envoy.service.discovery.v3.Resource",
    ".mintmark.agent.v1.IssueJwtResponse",
    ".mintmark.backup.v1.DataKey",
    ".mintmark.cluster.v1.JoinRequest",
    ".mintmark.cluster.v1.CreateServerTokenResponse",
    ".mintmark.exchange.v1.ExchangeTokenRequest",
    ".mintmark.exchange.v1.ExchangeTokenResponse",
    ".mintmark.secrets.v1.CreateSecretRequest",
    ".mintmark.secrets.v1.UpdateSecretRequest",
    ".mintmark.secrets.v1.ReadSecretResponse",
    ".mintmark.secrets.v1.FetchSecretResponse",
    ".mintmark.secrets.v1.WatchSecretResponse",
    ".mintmark.signin.v1.SignInByTokenRequest",
    ".mintmark.signin.v1.SignInByKeyRequest",
    ".mintmark.signin.v1.RenewRequest",
    ".mintmark.signin.v1.CreateKeyResponse",
];

/// Broker API messages that are identical to Workload API messages. `tests/wire.rs` compares their fields.
const SAME_AS_WORKLOAD: &[(&str, &str)] = &[
    ("SubscribeToX509SVIDResponse", "X509svidResponse"),
    ("X509SVID", "X509svid"),
    ("SubscribeToX509BundlesResponse", "X509BundlesResponse"),
    ("FetchJWTSVIDResponse", "JwtsvidResponse"),
    ("JWTSVID", "Jwtsvid"),
    ("SubscribeToJWTBundlesResponse", "JwtBundlesResponse"),
];

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Writes all generated files under `out`.
pub fn generate(crate_dir: &Path, out: &Path) -> Result<(), Error> {
    let protos = crate_dir.join("proto");
    rust(&protos, SPIRE, true, out)?;
    let others = [WORKLOAD, BROKER, ENVOY, ISTIO, KUBELET, MINTMARK].concat();
    rust(&protos, &others, false, out)?;

    let descriptors = out.join("descriptors");
    make_dir(&descriptors)?;
    for (name, files) in [
        ("workload_api", WORKLOAD),
        ("broker_api", BROKER),
        ("spire_server_api", SPIRE),
        ("envoy_sds", ENVOY),
        ("mintmark", MINTMARK),
    ] {
        let set = compile(&protos, files, false)?;
        write(
            &descriptors.join(format!("{name}.bin")),
            &prost::Message::encode_to_vec(&set),
        )?;
    }
    Ok(())
}

fn rust(protos: &Path, files: &[&str], default_stubs: bool, out: &Path) -> Result<(), Error> {
    let mut config = Config::new();
    config
        .default_package_filename("spiffe.workload")
        .btree_map(["."])
        .skip_debug(SECRET);
    for (broker, workload) in SAME_AS_WORKLOAD {
        config.extern_path(
            format!(".spiffe.broker.{broker}"),
            format!("crate::spiffe::workload::{workload}"),
        );
    }
    config
        .service_generator(Box::new(Services::new(default_stubs)))
        .out_dir(out)
        .compile_fds(compile(protos, files, true)?)?;
    Ok(())
}

fn compile(protos: &Path, files: &[&str], with_comments: bool) -> Result<FileDescriptorSet, Error> {
    let mut compiler = protox::Compiler::new([protos])?;
    compiler
        .include_imports(true)
        .include_source_info(with_comments);
    compiler.open_files(files.iter().map(|file| protos.join(file)))?;
    Ok(compiler.file_descriptor_set())
}

/// All files under `dir`, relative to it and sorted.
pub fn files_under(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut found = Vec::new();
    let mut pending = vec![dir.to_path_buf()];
    while let Some(next) = pending.pop() {
        for item in std::fs::read_dir(&next)? {
            let path = item?.path();
            if path.is_dir() {
                pending.push(path);
            } else {
                found.push(path.strip_prefix(dir)?.to_path_buf());
            }
        }
    }
    found.sort();
    Ok(found)
}

#[allow(
    clippy::disallowed_methods,
    reason = "a developer's tool that runs outside of any host"
)]
fn make_dir(path: &Path) -> Result<(), Error> {
    Ok(std::fs::create_dir_all(path)?)
}

#[allow(
    clippy::disallowed_methods,
    reason = "a developer's tool that runs outside of any host"
)]
fn write(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    Ok(std::fs::write(path, bytes)?)
}
