//! Reuses the configuration from an earlier run of `mintmark init`.

use std::path::Path;

use ca_server::app::was_admitted;
use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::installation::DaemonPaths;

use super::answers::join;
use super::args::InitArgs;
use super::server_config_file;

/// Rejects answers that contradict an existing configuration, and returns true if the file was changed. Only a server
/// with no cluster, because its disk was lost or it was abandoned, may change its join target.
pub fn reconcile_existing_config(
    args: &InitArgs,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<bool, Failure> {
    let mut config = load(&paths.config, context)?;
    let has_cluster = was_admitted(&*context.host.disk, &config.data_dir);
    let mut has_changed = false;
    if let Some(join) = join(args)?.filter(|_| !has_cluster) {
        has_changed = server_config_file::update_join_target(&join, paths, context)?;
        config = load(&paths.config, context)?;
    }
    let known = [
        (
            "--trust-domain",
            &args.trust_domain,
            Some(config.trust_domain.to_string()),
        ),
        (
            "--join",
            &args.join,
            config.join.map(|join| join.address.to_string()),
        ),
    ];
    for (flag, given, there) in known {
        if given.is_some() && *given != there {
            let what = format!(
                "{} already exists, and has a different {flag}",
                paths.config.display()
            );
            let there = there.unwrap_or_else(|| "nothing".to_owned());
            return Err(Failure::new("MM-3514", Exit::Conflict, what)
                .with_reason(format!("it has {there}; nothing was changed"))
                .with_next_step(
                    "omit the flag to continue with that server; to start over, move the file away",
                ));
        }
    }
    Ok(has_changed)
}

/// Loads a configuration as the server would.
fn load(path: &Path, context: &Context) -> Result<Config, Failure> {
    ca_server::app::load_file(&context.host, path).map_err(|error| {
        let error = ca_server::RunError::from(ca_server::StartError::from(error));
        Failure::from_daemon_error("MM-3016", &error).with_exit(Exit::Usage)
    })
}
