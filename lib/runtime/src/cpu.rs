//! How much CPU the process has used, and how much it may use.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use nix::time::ClockId;

use crate::disk::{Disk as _, OsDisk};

/// The CPU accounting of a process.
pub trait Cpu: Send + Sync + fmt::Debug {
    /// Returns the CPU time that all threads have used so far.
    fn time_used(&self) -> Duration;

    /// Returns the control group's quota in cores, if it has one. It can change while the process runs.
    fn quota(&self) -> Option<f64>;
}

/// The CPU of a simulated host, on which work takes no time.
#[derive(Clone, Copy, Debug)]
pub struct UnmeteredCpu;

impl Cpu for UnmeteredCpu {
    fn time_used(&self) -> Duration {
        Duration::ZERO
    }

    fn quota(&self) -> Option<f64> {
        None
    }
}

/// The operating system's accounting. It reads only the kernel's virtual files, so it never waits for a disk.
#[derive(Clone, Copy, Debug)]
pub struct OsCpu;

impl Cpu for OsCpu {
    fn time_used(&self) -> Duration {
        let used = ClockId::CLOCK_PROCESS_CPUTIME_ID.now();
        used.map(Duration::from).unwrap_or_default()
    }

    fn quota(&self) -> Option<f64> {
        smallest_quota(&|path| String::from_utf8(OsDisk.read(path).ok()?).ok())
    }
}

/// Returns the smallest quota of the process's control group and its ancestors. The ancestors include the mount's root,
/// which is where a container without a cgroup namespace finds its own group.
fn smallest_quota(read: &dyn Fn(&Path) -> Option<String>) -> Option<f64> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let group_of = |controller: &str| {
        memberships.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
            let is_match = controllers.split(',').any(|one| one == controller);
            is_match.then(|| Path::new(group))
        })
    };
    let version_1 = |group: &Path| {
        let directory = Path::new("/sys/fs/cgroup/cpu").join(group);
        let number = |name| positive_number(&read(&directory.join(name))?);
        Some(number("cpu.cfs_quota_us")? / number("cpu.cfs_period_us")?)
    };
    let version_2 = |group: &Path| {
        let text = read(&Path::new("/sys/fs/cgroup").join(group).join("cpu.max"))?;
        let (quota, period) = text.split_once(' ')?;
        Some(positive_number(quota)? / positive_number(period)?)
    };
    match group_of("cpu") {
        Some(group) => group.ancestors().filter_map(version_1).reduce(f64::min),
        None => group_of("")?
            .ancestors()
            .filter_map(version_2)
            .reduce(f64::min),
    }
}

/// Returns `None` for `-1` and `max`, which mean that there is no quota.
fn positive_number(text: &str) -> Option<f64> {
    let number: std::num::NonZeroU32 = text.trim().parse().ok()?;
    Some(number.get().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(memberships: &str, files: &[(&str, &str)]) -> Option<f64> {
        smallest_quota(&|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(name) => {
                let file = files.iter().find(|file| name == Path::new(file.0))?;
                Some(format!("{}\n", file.1))
            }
            Err(_) => Some(memberships.to_owned()),
        })
    }

    #[test]
    fn the_smallest_quota_of_a_version_2_group_and_its_ancestors_applies() {
        let files = [
            ("a/b/c/cpu.max", "200000 100000"),
            ("a/b/cpu.max", "max 100000"),
            ("a/cpu.max", "25000 50000"),
        ];
        assert_eq!(quota("0::/a/b/c\n", &files), Some(0.5));
        assert_eq!(quota("0::/other\n", &files), None);
        assert_eq!(quota("0::/\n", &[("cpu.max", "6000 100000")]), Some(0.06));
        assert_eq!(quota("0::/\n", &[("cpu.max", "6000 0")]), None);
        assert_eq!(quota("", &files), None);
    }

    #[test]
    fn a_version_1_quota_is_found_on_a_host_and_in_a_container() {
        let memberships = "3:cpuset:/\n2:cpu,cpuacct:/ca\n0::/\n";
        for directory in ["cpu/ca", "cpu"] {
            let limit = format!("{directory}/cpu.cfs_quota_us");
            let period = format!("{directory}/cpu.cfs_period_us");
            for (text, expected) in [("6000", Some(0.06)), ("-1", None)] {
                let files = [(limit.as_str(), text), (period.as_str(), "100000")];
                assert_eq!(quota(memberships, &files), expected);
            }
        }
    }

    #[test]
    fn a_running_process_has_used_cpu_time() {
        assert!(OsCpu.time_used() > Duration::ZERO);
    }
}
