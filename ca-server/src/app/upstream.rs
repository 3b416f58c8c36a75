//! Connects the check of the upstream's credentials to the `upstream` section of the configuration.

use std::sync::Arc;

use mintmark_runtime::config::parse_file_content;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::rotation::AuthorityRotation;
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, load};

pub(super) async fn keep_credentials(
    host: Host,
    config: Arc<Config>,
    rotation: AuthorityRotation,
    stop: CancellationToken,
) {
    // A pipe cannot be read again.
    let path = config
        .file
        .as_deref()
        .filter(|path| host.disk.is_file(path));
    let table = || {
        let file: Value = parse_file_content(&host.disk.read(path?).ok()?, path?).ok()?;
        file.get("upstream").cloned()
    };
    let at_start = table();
    // The client of an edited table is kept, because a new one would repeat a rejected login until the role is locked.
    let edited = Mutex::new((at_start.clone(), None));
    let changed_upstream = || {
        let (current, mut edited) = (table(), edited.lock());
        let Some(path) = path.filter(|_| current != at_start) else {
            return Ok(None);
        };
        let variable = |name: &str| config.environment.get(name).map(str::to_owned);
        if edited.0 != current {
            let next = load(&*host.disk, path, &variable)
                .map_err(|error| describe_with_causes(&error).replace("\n ", ""))?;
            *edited = (
                current,
                Some(next.upstream.open(&config.key_context(&host))),
            );
        }
        Ok(edited.1.clone())
    };
    let job = rotation.keep_upstream_credentials(&changed_upstream);
    stop.run_until_cancelled(job).await;
}
