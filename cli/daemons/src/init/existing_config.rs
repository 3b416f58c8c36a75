//! Reuses the configuration from an earlier run of `mintmark init`.

use std::path::Path;

use ca_server::app::founding_marker::{is_unprotected, marker_file, refuse_second_founding};
use ca_server::app::was_admitted;
use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::installation::DaemonPaths;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_runtime::disk::MODE_PUBLIC;

use super::answers::join;
use super::args::InitArgs;
use super::server_config_file;
use crate::daemon_state::start_over_advice;

/// Rejects settings that conflict with the existing configuration. Returns true if the file changed. The join target
/// can change only if the server has no cluster (it lost its disk or was abandoned).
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
    warn_about_unused_flags(args, &config, &paths.config);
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
                "{} already exists with a different {flag}",
                paths.config.display()
            );
            let there = there.unwrap_or_else(|| "nothing".to_owned());
            return Err(Failure::new(code::ALREADY_CONFIGURED, what)
                .with_reason(format!("it has {there}; nothing was changed"))
                .with_next_step(format!(
                    "omit the flag to continue with that server; {}",
                    start_over_advice(DaemonRole::Server, paths, context)
                )));
        }
    }
    Ok(has_changed)
}

/// Fails if the server has lost its data. The server checks this too, but reports it only in its log.
pub fn check_not_founded(paths: &DaemonPaths, context: &Context) -> Result<(), Failure> {
    let config = load(&paths.config, context)?;
    refuse_second_founding(&*context.host.disk, &config).map_err(|error| {
        Failure::from_daemon_error(code::DAEMON_FAILED, &error).with_exit(Exit::Conflict)
    })
}

/// Creates the founding marker of a running server that could not do so itself.
pub fn mark_founded(paths: &DaemonPaths, context: &Context) {
    let disk = &*context.host.disk;
    if load(&paths.config, context).is_ok_and(|config| is_unprotected(disk, &config)) {
        // After a failure, the final report lists the missing marker.
        let _ = disk.write_atomic(&marker_file(&paths.config), b"", MODE_PUBLIC);
    }
}

/// Warns about flags that take effect only when the file is first written.
fn warn_about_unused_flags(args: &InitArgs, config: &Config, path: &Path) {
    let listen = &config.listen;
    let api = listen
        .advertise_api
        .as_ref()
        .unwrap_or(&listen.api)
        .to_string();
    let peer = listen
        .advertise_peer
        .as_ref()
        .unwrap_or(&listen.peer)
        .to_string();
    for (flag, given, key, present) in [
        ("--name", &args.name, "name", &config.name),
        ("--address", &args.address, "listen.advertise_api", &api),
        (
            "--peer-address",
            &args.peer_address,
            "listen.advertise_peer",
            &peer,
        ),
    ] {
        let host = present
            .rsplit_once(':')
            .map(|(host, _)| host.trim_matches(['[', ']']));
        let differs = |given: &String| {
            !given.eq_ignore_ascii_case(present)
                && !host
                    .is_some_and(|host| host.eq_ignore_ascii_case(given.trim_matches(['[', ']'])))
        };
        if given.as_ref().is_some_and(differs) {
            let path = path.display();
            print_note(&format!(
                "warning: {flag} is ignored, because {path} already has {present}. To change it, edit `{key}` in \
                 that file"
            ));
        }
    }
}

/// Loads a configuration as the server would.
fn load(path: &Path, context: &Context) -> Result<Config, Failure> {
    ca_server::app::load_file(&context.host, path).map_err(|error| {
        let error = ca_server::RunError::from(ca_server::StartError::from(error));
        Failure::from_daemon_error(code::DAEMON_FAILED, &error).with_exit(Exit::Usage)
    })
}
