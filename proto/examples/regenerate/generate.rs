//! Generates Rust code and descriptor sets from `proto/`. `main.rs` writes the output, and `tests/bootstrap.rs` checks
//! it.
//!
//! Generation is deterministic and needs no compiler outside of Cargo.

use std::path::{Path, PathBuf};

use prost_types::FileDescriptorSet;
use tonic_prost_build::Config;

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

/// Messages whose derived `Debug` would print a key or token, and which `src/redacted.rs` implements instead. An entry
/// also covers the message's oneofs.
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

/// Lets crates that need only the messages skip compiling gRPC.
const WITH_SERVICES: &str = "#[cfg(feature = \"services\")]";

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Writes all generated files under `out`.
pub fn generate(crate_dir: &Path, out: &Path) -> Result<(), Error> {
    let protos = crate_dir.join("proto");
    rust(&protos, SPIRE, true, out)?;
    let others = [WORKLOAD, BROKER, ENVOY, KUBELET, MINTMARK].concat();
    rust(&protos, &others, false, out)?;
    for name in files_under(out)? {
        if name.extension().is_some_and(|extension| extension == "rs") {
            let path = out.join(name);
            let code = share_unary_calls(&use_native_async_traits(&read(&path)?)?)?;
            write(&path, code.as_bytes())?;
        }
    }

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
    tonic_prost_build::configure()
        // Clients use channels from `runtime`, never tonic's connector.
        .build_transport(false)
        .generate_default_stubs(default_stubs)
        .client_mod_attribute(".", WITH_SERVICES)
        .server_mod_attribute(".", WITH_SERVICES)
        .out_dir(out)
        .compile_fds_with_config(compile(protos, files, true)?, config)?;
    Ok(())
}

/// Declares the traits of servers without `async_trait`, so that servers implement them with a plain `async fn`. With the
/// lifetime bounds of that macro, the compiler proves for each method anew that the whole server is `Send` and `Sync`.
fn use_native_async_traits(code: &str) -> Result<String, Error> {
    const TRAIT_END: &str = "\n    }\n";
    const STUB: &str = "Err(tonic::Status::unimplemented(\"Not yet implemented\"))";
    let mut parts = code.split("    #[async_trait]\n");
    let mut native = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (definition, rest) = part.split_once(TRAIT_END).ok_or("a trait has no end")?;
        let definition = definition
            .replace("async fn ", "fn ")
            .replace(
                "-> std::result::Result<",
                "-> impl Future<Output = std::result::Result<",
            )
            .replace("Status>;", "Status>> + Send;")
            .replace("Status> {", "Status>> + Send {")
            .replace("\n        >;", "\n        >> + Send;")
            .replace("\n        > {", "\n        >> + Send {")
            .replace(STUB, &format!("async {{ {STUB} }}"));
        native.extend([&definition, TRAIT_END, rest]);
    }
    Ok(native)
}

/// Replaces tonic's code for each unary server method with a call into `src/unary.rs`, which explains why.
fn share_unary_calls(code: &str) -> Result<String, Error> {
    const ARM_START: &str = "\n                \"/";
    const ARM_END: &str = "\n                }";
    let mut parts = code.split(ARM_START);
    let mut shared = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        shared.push_str(ARM_START);
        let arm = part.split_once(ARM_END);
        let Some((arm, rest)) = arm.filter(|(arm, _)| arm.contains("grpc.unary(method, req)"))
        else {
            shared.push_str(part);
            continue;
        };
        let between = |start: &str, end: char| {
            let (found, _) = arm.split_once(start)?.1.split_once(end)?;
            Some(found)
        };
        let (Some(path), Some(method)) = (between("", '"'), between("<T as ", '(')) else {
            return Err(format!("tonic writes unary methods in a new way:\n{arm}").into());
        };
        shared.push_str(&format!(
            "{path}\" => {{\n                    crate::unary::serve!(self, req, <T as {method})\n                }}"
        ));
        shared.push_str(rest);
    }
    Ok(shared)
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

#[allow(
    clippy::disallowed_methods,
    reason = "a developer's tool that runs outside of any host"
)]
fn read(path: &Path) -> Result<String, Error> {
    Ok(std::fs::read_to_string(path)?)
}
