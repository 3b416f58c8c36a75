//! Finds files that root can read, but that the server will not receive when its systemd unit starts.

use std::path::Path;

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::service_manager::is_booted_with_systemd;

use crate::kek_drop_in::CREDENTIAL_STORE_DIR;
use crate::systemd_unit::{Supply, Unit, split_credential_path};

/// systemd makes the server the owner of these directories when it starts.
const MANAGED_DIRS: [&str; 2] = ["/var/lib/mintmark", "/var/log/mintmark"];
/// Credentials that a hypervisor or container manager passed to the whole system.
const SYSTEM_CREDENTIALS: &str = "/run/credentials/@system";
/// An ACL entry also sets the group's bit.
const MODE_SHARED_READ: u32 = 0o044;

/// Returns the server's unit if it runs this configuration file.
pub(super) fn server_unit(config: &Path) -> Option<Unit> {
    let config = std::path::absolute(config).ok()?;
    let unit = is_booted_with_systemd().then(|| Unit::load(DaemonRole::Server.systemd_unit()));
    unit.filter(|unit| unit.runs_config(&config))
}

/// Returns why the server could not read `path` after a restart, and the fix.
pub(super) fn obstacle(unit: &Unit, path: &Path, disk: &dyn Disk) -> Option<(String, String)> {
    let service = DaemonRole::Server.systemd_unit();
    let load = |value: &str| {
        format!("add `LoadCredential={value}` under `[Service]` with `systemctl edit {service}`")
    };
    let name = path.file_name()?.to_str()?;
    let change_path = format!("change the setting to /run/credentials/{service}/{name}");
    let Some((owner, _)) = split_credential_path(path) else {
        return (unit.is_unprivileged() && is_private_to_root(path, disk)).then(|| {
            let load = load(&format!("{name}:{}", path.display()));
            let problem = format!("is readable only by root, but {service} runs as another user");
            (problem, format!("{load}, and {change_path}"))
        });
    };
    if owner != service {
        return Some((format!("is not a credential of {service}"), change_path));
    }
    let Some(supply) = unit.supply(name) else {
        let fix = load(&format!("{name}:{CREDENTIAL_STORE_DIR}/{name}"));
        return Some((format!("is not loaded by {service}"), fix));
    };
    let places = unit.credential_places(name);
    let is_absent = |file: &Path| matches!(disk.exists(file), Ok(false));
    let is_missing = supply != Supply::Other
        && places.iter().all(|place| is_absent(&place.file))
        && is_absent(&Path::new(SYSTEM_CREDENTIALS).join(name));
    let source = places.first()?.file.display();
    is_missing.then(|| {
        let problem = format!("is loaded from {source}, which does not exist");
        (problem, format!("create {source}, with mode 600"))
    })
}

fn is_private_to_root(path: &Path, disk: &dyn Disk) -> bool {
    !MANAGED_DIRS.iter().any(|managed| path.starts_with(managed))
        && disk.is_file(path)
        && disk.owner(path).is_ok_and(|owner| owner.uid == 0)
        && disk
            .permission_bits(path)
            .is_ok_and(|mode| mode & MODE_SHARED_READ == 0)
}
