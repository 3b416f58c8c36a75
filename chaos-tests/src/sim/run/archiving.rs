//! The phases of a run with an audit archive.
//!
//! The servers must release events before the faults start, and again after they end. Then the archive fails on its own,
//! and finally an empty server replaces one whose disk is wiped.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Clock as _;
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY};

use super::{Simulation, server_names, spare_names};
use crate::invariant::InvariantViolation;
use crate::server_views::ServerView;
use crate::sim::archive::bucket::{BUCKET_MACHINE, Bucket};
use crate::sim::archive::{ARCHIVE_DIRECTORY, ArchiveFault, ArchiveKind};
use crate::sim::disk::DiskImage;
use crate::sim::machine::SimMachine;
use crate::sim::plan::{FaultTarget, PlannedFaultKind, RunParameters};
use crate::sim::server::FIRST_SERVER;
use crate::sim::situations::REPLACEMENT;
use crate::sim::world::SharedWorld;

const RELEASES: &str = "servers release events while the archive works";
const REPORTS: &str = "servers report a failing archive";
const KEEPS_EVENTS: &str = "nothing is released while the archive fails";
const KEEPS_ISSUING: &str = "issuance continues while the archive fails";

const UNHEALTHY: &str = "mintmark_audit_archive_healthy 0";
/// Covers the longest backoff, and the reports of the other servers' progress.
const RELEASE_LIMIT: Duration = Duration::from_secs(120);
/// Time for a release that was already verified to commit.
const COMMIT_TIME: Duration = Duration::from_secs(2);
/// Time for the leader to come across a damaged object among those that were released.
const SCRUB_TIME: Duration = Duration::from_secs(20);
/// Longer than any SVID's TTL, a request's timeout, and the interval between two releases.
const OUTAGE_TIME: Duration = Duration::from_secs(35);
/// Workloads restart now and then, and a new process has to fetch its first SVID.
const FIRST_SVID_LIMIT: Duration = Duration::from_secs(2);

pub(super) fn add_archive(
    kind: ArchiveKind,
    shape: &RunParameters,
    sim: &mut turmoil::Sim<'static>,
    world: &SharedWorld,
) {
    if kind == ArchiveKind::Directory {
        let disk = world.machine(FIRST_SERVER).disk();
        disk.create_dir_all(Path::new(ARCHIVE_DIRECTORY), MODE_DIRECTORY)
            .unwrap();
        return;
    }
    let bucket = Arc::new(Bucket::new(kind == ArchiveKind::WriteOnceBucket));
    for name in server_names(shape).into_iter().chain(spare_names(shape)) {
        bucket.provision(&world.machine(&name).disk());
    }
    world.lock().bucket = Some(Arc::clone(&bucket));
    let machine = SimMachine::new(BUCKET_MACHINE, shape.seed, world.time.clone());
    sim.host(BUCKET_MACHINE, move || {
        Box::pin(Arc::clone(&bucket).serve(machine.start_process()))
    });
}

impl Simulation<'_> {
    /// Waits until every server has released more events than any has so far.
    pub(super) fn wait_for_release(&mut self) -> Result<(), InvariantViolation> {
        if self.plan.shape.archive.is_none() {
            return Ok(());
        }
        let before = self.released();
        self.until(RELEASES, RELEASE_LIMIT, |this| {
            let has_released = |name: &String| {
                this.views
                    .servers()
                    .get(name)
                    .is_some_and(|view| view.released > before)
            };
            let behind = this
                .members()
                .1
                .into_iter()
                .find(|name| !has_released(name));
            behind.map_or(Ok(()), |name| {
                Err(format!("{name} still keeps event {before}"))
            })
        })
    }

    /// Lets the active faults of the bucket damage their objects.
    pub(super) fn damage_archive(&self) {
        let world = self.world.lock();
        if let Some(bucket) = &world.bucket
            && self.views.changed().next().is_some()
            && let Some(view) = self.furthest_view()
        {
            // The leader judges an event's age by its own clock, which may be ahead.
            let clocks = world
                .machines
                .values()
                .map(|one| one.clock().now().unix_millis());
            let now_ms = clocks.fold(view.command_time_ms, i64::max);
            bucket.damage_objects(view.released, now_ms);
        }
    }

    pub(super) fn check_archive(&mut self) -> Result<(), InvariantViolation> {
        self.wait_for_release()?;
        let Some(outage) = self.plan.shape.archive_outage else {
            return Ok(());
        };
        self.run_archive_outage(outage)?;
        self.wait_for_release()?;
        self.replace_wiped_server()
    }

    fn run_archive_outage(&mut self, outage: ArchiveFault) -> Result<(), InvariantViolation> {
        self.begin_fault(&PlannedFaultKind::Archive(outage), Duration::MAX);
        self.keep_issuing_for(match outage {
            ArchiveFault::Lost(_) | ArchiveFault::Altered(_) => SCRUB_TIME,
            _ => COMMIT_TIME,
        })?;
        let before = self.released();
        self.keep_issuing_for(OUTAGE_TIME)?;
        // The first request to time out may be the deletion of a partial tile, which does not make the archive unhealthy.
        if matches!(outage, ArchiveFault::Slow(_)) {
            self.keep_issuing_for(OUTAGE_TIME)?;
        }
        if self.released() > before {
            let seen = format!(
                "events {before}..{} were released during {outage:?}",
                self.released()
            );
            return Err(self.violation(KEEPS_EVENTS, seen));
        }
        if !self.reports_failing_archive() {
            return Err(self.violation(REPORTS, format!("none reports {outage:?}")));
        }
        self.faults.end_all(&mut self.sim, &self.world);
        Ok(())
    }

    fn keep_issuing_for(&mut self, duration: Duration) -> Result<(), InvariantViolation> {
        let end = self.sim.elapsed() + duration;
        while self.sim.elapsed() < end {
            self.until(KEEPS_ISSUING, FIRST_SVID_LIMIT, |this| {
                this.have_valid_svids()
            })?;
        }
        Ok(())
    }

    fn reports_failing_archive(&self) -> bool {
        let world = self.world.lock();
        world.servers.keys().any(|name| {
            let text = world.server_metrics[name].prometheus_text().unwrap();
            text.lines().any(|line| line == UNHEALTHY)
        })
    }

    /// The new server can obtain the released events only from the archive.
    fn replace_wiped_server(&mut self) -> Result<(), InvariantViolation> {
        // The spare machine is in use, or the cluster cannot afford another loss.
        if self.grown || self.members().0 < 3 {
            return Ok(());
        }
        let Some(name) = super::leader(&self.views) else {
            return Ok(());
        };
        self.world.trace_event(&name, "its disk is wiped");
        self.begin_fault(&PlannedFaultKind::Crash(FaultTarget::Leader), Duration::MAX);
        self.world
            .machine(&name)
            .disk()
            .set_image(&DiskImage::default());
        self.gone.insert(name);
        self.until("everything heals", self.plan.shape.healing, Self::heals)?;
        self.give_up_lost_servers()?;
        self.grown = true;
        self.invite_again();
        self.until("everything heals", self.plan.shape.healing, Self::heals)?;
        self.situations.add(REPLACEMENT, 1);
        self.wait_for_release()
    }

    fn furthest_view(&self) -> Option<&ServerView> {
        self.views
            .servers()
            .values()
            .max_by_key(|view| view.position)
    }

    fn released(&self) -> u64 {
        self.furthest_view().map_or(0, |view| view.released)
    }
}
