//! The sequence of a run: the upgrade, the seeded episodes, and the final checks.

use std::path::Path;
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;

use super::consumers::Consumers;
use super::fault::{Fault, Role};
use super::report::Report;
use super::sandbox::Programs;
use super::site::{MARGIN, NODES, SERVERS, SVID_TTL, Site, all_hosts};
use super::traffic::{Exemption, Traffic};
use super::{doctor, plan};

const ROTATIONS_PER_HOUR_MIN: u64 = 30;

pub struct Run {
    // Dropped first, because their files are in the site's directory.
    consumers: Consumers,
    site: Site,
    traffic: Traffic,
    /// The old release makes no guarantee about `doctor`, and its resource use is not comparable.
    is_upgraded: bool,
    pub report: Report,
}

impl Run {
    pub fn start(programs: Programs, output: &Path) -> Self {
        let site = Site::start(programs, output);
        let handshakes = output.join("handshakes.jsonl");
        let mut traffic = Traffic::create(&handshakes);
        let consumers = Consumers::start(&site, &handshakes);
        assert!(
            traffic.wait_for_recovery(),
            "the consumers did not start; see {}",
            output.display()
        );
        // Clients were calling before all consumers listened.
        traffic.take();
        Self {
            consumers,
            site,
            traffic,
            is_upgraded: false,
            report: Report::start(),
        }
    }

    pub fn execute(&mut self, seed: u64, duration: Duration) {
        self.upgrade();
        let is_over = |run: &Self| run.report.elapsed() + SVID_TTL >= duration;
        for (withdrawal, fault) in plan::episodes(seed) {
            self.episode(&withdrawal.title(), |run| {
                withdrawal.run(&mut run.site, &mut run.report)
            });
            if is_over(self) {
                break;
            }
            self.inject(fault);
            if is_over(self) {
                break;
            }
        }
        // An agent that has stopped renewing is noticed only when its SVIDs expire.
        self.episode("No fault", |_| {
            std::thread::sleep(SVID_TTL);
            None
        });
        self.report.start_episode("Final checks");
        let required = duration.as_secs() * ROTATIONS_PER_HOUR_MIN / 3600;
        if self.report.rotations() < required {
            self.report
                .add_violation(&format!("the CA rotated fewer than {required} times"));
        }
        // The servers' audit logs can be compared only when they stop growing.
        for node in NODES {
            self.site.cluster.kill(node);
        }
        self.site.cluster.check_guarantees(&SERVERS);
    }

    fn upgrade(&mut self) {
        let first = [SERVERS[0], SERVERS[1], NODES[0], NODES[4], NODES[5]];
        self.episode("Upgrade two servers and three agents from 0.4", |run| {
            for host in first {
                run.site.upgrade(host);
            }
            // Every SVID is renewed in the mixed cluster.
            std::thread::sleep(MARGIN);
            None
        });
        self.inject(Fault::CutOffServer(Role::Leader));
        self.episode("Upgrade the rest and finish the upgrade", |run| {
            for host in all_hosts().into_iter().filter(|host| !first.contains(host)) {
                run.site.upgrade(host);
            }
            run.consumers
                .restart_exports(&run.site, mintmark_binary(), "new");
            run.site.cluster.set_command_binary(mintmark_binary());
            run.site.administer("cluster finish-upgrade");
            doctor::create_founding_marker(&run.site, &mut run.report);
            run.is_upgraded = true;
            None
        });
    }

    fn inject(&mut self, fault: Fault) {
        self.episode(&format!("{fault:?}"), |run| {
            fault.run(&mut run.site, run.is_upgraded.then_some(&mut run.report))
        });
    }

    fn episode(&mut self, title: &str, action: impl FnOnce(&mut Self) -> Option<Exemption>) {
        self.report.start_episode(title);
        let exemption = action(self);
        for server in SERVERS {
            self.site.wait_until_issuing(server);
        }
        if !self.traffic.wait_for_recovery() {
            self.report.add_violation("the traffic did not recover");
        }
        for host in all_hosts() {
            assert!(self.site.cluster.is_running(host), "{host} has exited");
        }
        if self.is_upgraded {
            doctor::check_recovered(&self.site, &mut self.report);
            self.report.growth.sample(&self.site);
        }
        self.report
            .finish_episode(&self.traffic.take(), exemption.as_ref());
    }
}
