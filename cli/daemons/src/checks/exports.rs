//! Checks the systemd units that run `mintmark export`.

use std::path::Path;

use mintmark_client::shell::quote;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::Disk;

use crate::systemd_unit::UnitStatus;
use crate::unit_log::{last_problem, split_next_step};

/// Also matches a hand-written `mintmark-export.service`.
const UNIT_PATTERN: &str = "mintmark-export*.service";

pub(super) fn findings(disk: &dyn Disk) -> Vec<Finding> {
    UnitStatus::query(UNIT_PATTERN)
        .iter()
        .filter_map(|unit| {
            let finding = match unit.property("ActiveState") {
                "active" => missing_service(unit).or_else(|| check_binary(unit, disk))?,
                "activating" | "failed" => not_started(unit.property("Id")),
                _ => return None,
            };
            Some(finding.about(unit.property("Id").trim_end_matches(".service")))
        })
        .collect()
}

fn missing_service(unit: &UnitStatus) -> Option<Finding> {
    let id = unit.property("Id");
    let (_, service) = id.split_once('@')?;
    (UnitStatus::query(service).first()?.property("LoadState") == "not-found").then(|| {
        Finding::new(
            "export",
            Severity::Warning,
            format!("there is no {service}"),
        )
        .with_reason("an export starts only with the service that it is named after")
        .fix(format!(
            "systemctl disable --now {} # then enable it with the service's name",
            quote(id)
        ))
    })
}

/// Returns `None` if this user cannot inspect the process.
fn check_binary(unit: &UnitStatus, disk: &dyn Disk) -> Option<Finding> {
    let link = format!("/proc/{}/exe", unit.property("MainPID"));
    let binary = disk.link_target(Path::new(&link)).ok()??;
    if disk.is_file(&binary) {
        return Some(Finding::ok(
            "release",
            format!("the export runs the installed {}", binary.display()),
        ));
    }
    Some(
        Finding::new(
            "release",
            Severity::Warning,
            "the export runs a binary that has been replaced",
        )
        .with_reason("an upgrade takes effect when the export restarts")
        .fix(format!("systemctl restart {}", quote(unit.property("Id")))),
    )
}

fn not_started(id: &str) -> Finding {
    let problem = last_problem(id);
    let (cause, next) = split_next_step(problem.as_deref().unwrap_or("the cause is unknown"));
    Finding::new(
        "export",
        Severity::Warning,
        format!("the export has not started: {cause}"),
    )
    .with_reason(
        "its service cannot start without certificate files, and existing ones are not renewed",
    )
    .fix(next.map_or_else(
        || format!("journalctl -u {} -n 20", quote(id)),
        str::to_owned,
    ))
}
