//! A control group that limits the CPU time of its processes, as a container's limit does. Requires root.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

/// The default of Kubernetes and systemd.
const PERIOD_MICROS: u32 = 100_000;
/// The kernel rejects a quota below 1 ms.
const CORES_MIN: f64 = 0.01;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

/// Removed on drop, by which time its processes must have ended.
#[derive(Debug)]
pub struct ControlGroup {
    path: PathBuf,
    version: Version,
}

impl ControlGroup {
    /// Creates a group without a quota. On a busy machine, it gets the CPU time of `weight` ordinary threads, at most 100.
    pub fn create(name: &str, weight: u32) -> Result<Self> {
        let mounts = std::fs::read_to_string("/proc/mounts")?;
        let (root, version) = find_hierarchy(&mounts).context("no cgroup hierarchy is mounted")?;
        let path = root.join(format!("mintmark-fleet-{}-{name}", std::process::id()));
        std::fs::create_dir(&path)
            .with_context(|| format!("cannot create {}: run as root", path.display()))?;
        let group = Self { path, version };
        match version {
            Version::V1 => {
                group.write("cpu.cfs_period_us", &PERIOD_MICROS.to_string())?;
                group.write("cpu.shares", &(weight * 1024).to_string())?;
            }
            Version::V2 => group
                .write("cpu.weight", &(weight * 100).to_string())
                .with_context(|| {
                    format!("write +cpu to {}/cgroup.subtree_control", root.display())
                })?,
        }
        Ok(group)
    }

    /// Arguments for `sh`, which then joins the group and runs the command that follows them.
    pub fn shell_arguments(&self) -> [String; 3] {
        let members = self.path.join("cgroup.procs").display().to_string();
        [
            "-c".to_owned(),
            r#"echo $$ >"$0" && exec "$@""#.to_owned(),
            members,
        ]
    }

    /// `None` removes the quota.
    pub fn set_quota(&self, cores: Option<f64>) -> Result<()> {
        ensure!(
            cores.is_none_or(|cores| cores >= CORES_MIN),
            "the quota is below 1 % of a core: raise --agents or --cpu-quota-percent"
        );
        let (file, value) = quota_setting(self.version, cores);
        self.write(file, &value)
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        let path = self.path.join(file);
        std::fs::write(&path, value)
            .with_context(|| format!("cannot write {value} to {}", path.display()))
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Prefers version 1, because a controller that is mounted there is unavailable in version 2.
fn find_hierarchy(mounts: &str) -> Option<(&Path, Version)> {
    let mut unified = None;
    for line in mounts.lines() {
        match Vec::from_iter(line.split(' '))[..] {
            [_, path, "cgroup", options, ..] if options.split(',').any(|one| one == "cpu") => {
                return Some((Path::new(path), Version::V1));
            }
            [_, path, "cgroup2", ..] => unified = unified.or(Some((Path::new(path), Version::V2))),
            _ => {}
        }
    }
    unified
}

fn quota_setting(version: Version, cores: Option<f64>) -> (&'static str, String) {
    let micros = cores.map(|cores| (cores * f64::from(PERIOD_MICROS)).round() as i64);
    match (version, micros) {
        (Version::V1, _) => ("cpu.cfs_quota_us", micros.unwrap_or(-1).to_string()),
        (Version::V2, Some(micros)) => ("cpu.max", format!("{micros} {PERIOD_MICROS}")),
        (Version::V2, None) => ("cpu.max", "max".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_set_in_the_hierarchy_that_has_the_cpu_controller() {
        let unified = "cgroup2 /two cgroup2 rw 0 0\ncgroup /set cgroup rw,cpuset 0 0\n";
        let hybrid = format!("{unified}cgroup /one cgroup rw,cpu,cpuacct 0 0\n");
        for (mounts, cores, expected) in [
            (unified, Some(0.06), "/two/cpu.max=6000 100000"),
            (unified, None, "/two/cpu.max=max"),
            (&hybrid, Some(0.06), "/one/cpu.cfs_quota_us=6000"),
            (&hybrid, None, "/one/cpu.cfs_quota_us=-1"),
        ] {
            let (root, version) = find_hierarchy(mounts).unwrap();
            let (file, value) = quota_setting(version, cores);
            assert_eq!(format!("{}/{file}={value}", root.display()), expected);
        }
    }
}
