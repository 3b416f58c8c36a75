//! `mintmark version`: prints version and build information.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;

pub fn run(context: &Context) -> Result<(), Failure> {
    let fips = aws_lc_rs::try_fips_mode().is_ok();
    let profile = if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    };
    let has_daemons = cfg!(feature = "daemons");
    context.output.print_record(&record! {
        "version": env!("CARGO_PKG_VERSION") => label("version");
        "profile": profile => label("profile");
        "target": format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS) => label("target");
        // Both fields are always false in release builds, and are kept for compatibility.
        "failpoints": false;
        "mutations": false;
        "agent_protocol": "mintmark.agent.v1" => label("agent protocol");
        "peer_protocol": "mintmark.raft.v1" => label("peer protocol");
        "cryptography": cryptographic_module(fips) => label("cryptography");
        "fips": fips;
        "daemons": has_daemons => text(if has_daemons { "" } else { "not in this build" }), optional_label("daemons");
    })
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
