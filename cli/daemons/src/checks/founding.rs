//! Checks that a server cannot create its trust domain a second time.

use std::path::Path;

use ca_server::app::founding_marker::{
    MARKER_COMMENT, is_unprotected, marker_file, refuse_second_founding,
};
use ca_server::app::was_admitted;
use ca_server::config::Config;
use mintmark_client::shell::quote_path;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;

/// Reports a cluster member without a founding marker.
pub fn missing_marker_finding(config: &Config, path: &Path, disk: &dyn Disk) -> Option<Finding> {
    (was_admitted(disk, &config.data_dir) && is_unprotected(disk, config)).then(|| {
        let what = "this server would create a second CA if it started with an empty disk";
        let marker = quote_path(&marker_file(path));
        Finding::new("founding", Severity::Warning, what)
            .with_reason("only its data directory records that the cluster exists")
            .fix(format!(
                "touch {marker} # or add this line to the configuration: {MARKER_COMMENT}"
            ))
    })
}

/// Reports a server that refuses to start because its data is missing.
pub fn lost_data_finding(config: &Config, disk: &dyn Disk) -> Option<Finding> {
    let code = refuse_second_founding(disk, config).err()?.code();
    let what = format!(
        "the server cannot start, because {} has lost its data",
        config.data_dir.display()
    );
    let finding = Finding::new("running", Severity::Critical, what)
        .with_reason("its cluster already exists, so it refuses to create a second CA")
        .fix(format!("mintmark help {code}"));
    Some(finding)
}
