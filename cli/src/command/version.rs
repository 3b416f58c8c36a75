//! `mintmark version`: prints version and build information.

use serde::Serialize;

use crate::context::Context;
use crate::failure::Failure;

#[derive(Serialize)]
struct Version {
    version: &'static str,
    profile: &'static str,
    target: String,
    /// Always false, as in every release. Kept for compatibility.
    failpoints: bool,
    /// Always false, like `failpoints`.
    mutations: bool,
    agent_protocol: &'static str,
    peer_protocol: &'static str,
    cryptography: String,
    /// Whether the cryptographic module is in FIPS mode.
    fips: bool,
}

pub fn run(context: &Context) -> Result<(), Failure> {
    let fips = aws_lc_rs::try_fips_mode().is_ok();
    let version = Version {
        version: env!("CARGO_PKG_VERSION"),
        profile: if cfg!(debug_assertions) {
            "debug"
        } else {
            "release"
        },
        target: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        failpoints: false,
        mutations: false,
        agent_protocol: "mintmark.agent.v1",
        peer_protocol: "mintmark.raft.v1",
        cryptography: cryptographic_module(fips),
        fips,
    };
    let fields = [
        ("version", version.version.to_owned()),
        ("profile", version.profile.to_owned()),
        ("target", version.target.clone()),
        ("agent protocol", version.agent_protocol.to_owned()),
        ("peer protocol", version.peer_protocol.to_owned()),
        ("cryptography", version.cryptography.clone()),
    ];
    context.output.print_item(&version, &fields)
}

/// Returns the name and version of the cryptographic module.
fn cryptographic_module(fips: bool) -> String {
    let version = aws_lc_rs::awslc_version();
    if fips {
        format!("AWS-LC FIPS {version}")
    } else {
        format!("AWS-LC {version} (not a FIPS module)")
    }
}
