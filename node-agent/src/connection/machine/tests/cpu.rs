//! The CPU of a modelled server: a quota, a run queue, and the lanes in which work waits for admission.
//!
//! Everything that runs shares the run queue, so admitted work and refusals delay heartbeats and consensus.

use std::collections::VecDeque;

use super::fleet::{Job, Ms, Release};

/// CPU time in microseconds.
pub type Cost = usize;

/// Estimates, chosen so that their sums are near the measurements in `docs/performance.md`.
pub mod cost {
    use super::Cost;

    /// Accepting a TCP connection, or reading a request.
    pub const ARRIVAL: Cost = 70;
    /// Refusing work, or noticing that its client has left.
    pub const REFUSAL: Cost = 40;
    pub const HANDSHAKE: Cost = 1_430;
    pub const REQUEST: Cost = 430;
    pub const RECONNECTION: Cost = 2 * ARRIVAL + HANDSHAKE + REQUEST;
    pub const ATTESTATION: Cost = 2_000;
    pub const X509_SVID: Cost = 500;
    pub const TOKEN: Cost = 900;
    pub const HEARTBEAT: Cost = 45;
    /// Sending an update, and reading its acknowledgement.
    pub const UPDATE: Cost = 400;
    /// Every server pays the following.
    pub const RAFT_TICK: Cost = 1_300;
    pub const COMMIT: Cost = 1_200;
    pub const APPLY: Cost = 100;
}

/// Unused quota lapses after this time.
const QUOTA_PERIOD: Ms = 100;
/// Background work starts only while the server uses less than this share of its quota.
const BACKGROUND_PERCENT: usize = 85;
/// The CPU time of one unit of admitted work.
const UNIT: Cost = 400;
/// Authenticated work that starts for each unit of the newcomers' work.
const AUTHENTICATED_SHARE: isize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    Stream,
    Expiring,
    Normal,
    Deferrable,
    Anonymous,
    Handshake,
    BackgroundOwnSvid,
    Background,
}

const AUTHENTICATED: &[Lane] = &[Lane::Stream, Lane::Expiring, Lane::Normal, Lane::Deferrable];
const NEWCOMERS: &[Lane] = &[Lane::Anonymous, Lane::Handshake];
pub const BACKGROUND: &[Lane] = &[Lane::BackgroundOwnSvid, Lane::Background];

impl Lane {
    /// How long work waits at the start of a burst, and under sustained load.
    const fn waits(self, release: Release) -> (Ms, Ms) {
        match (self, release) {
            (Self::Handshake, Release::Previous) => (4_200, 1_400),
            (Self::Handshake | Self::Stream, _) => (4_000, 4_000),
            (Self::Expiring, _) => (2_400, 2_400),
            (Self::BackgroundOwnSvid | Self::Background, _) => (120_000, 120_000),
            _ => (2_400, 800),
        }
    }

    const fn len_max(self) -> usize {
        match self {
            Self::BackgroundOwnSvid | Self::Background => 2_048,
            _ => 8_192,
        }
    }
}

pub struct Work {
    pub job: Job,
    pub cost: Cost,
    /// Whether the steady state has this work too.
    pub is_routine: bool,
}

#[derive(Default)]
struct Queue {
    /// Each piece of work, and when it is shed.
    waiting: VecDeque<(Work, Ms)>,
    congested_since: Ms,
}

#[derive(Default)]
pub struct Cpu {
    pub release: Release,
    /// CPU time per millisecond, so 1,000 is one core.
    pub quota: Cost,
    pub spent: Cost,
    pub spent_beyond_routine: Cost,
    /// The greatest length of the run queue, which is the only one without a limit.
    pub runnable_max: usize,
    credit: Cost,
    credited_at: Ms,
    /// Recent CPU time beyond [`BACKGROUND_PERCENT`].
    debt: Cost,
    /// Each piece of work, and whether it was admitted from a lane.
    runnable: VecDeque<(Work, bool)>,
    admitted: Cost,
    lanes: [Queue; 8],
    waiting: usize,
    newcomer_credit: isize,
}

impl Cpu {
    pub fn new(quota: Cost) -> Self {
        Self {
            quota,
            ..Self::default()
        }
    }

    /// Returns the jobs that are lost.
    pub fn restart(&mut self) -> Vec<Job> {
        self.admitted = 0;
        self.waiting = 0;
        let waiting = self
            .lanes
            .iter_mut()
            .flat_map(|lane| lane.waiting.drain(..));
        let runnable = self.runnable.drain(..).map(|(work, _)| work.job);
        runnable.chain(waiting.map(|(work, _)| work.job)).collect()
    }

    pub fn spawn(&mut self, job: Job, cost: Cost, is_routine: bool) {
        self.runnable.push_back((
            Work {
                job,
                cost,
                is_routine,
            },
            false,
        ));
        self.runnable_max = self.runnable_max.max(self.runnable.len());
    }

    pub fn enqueue(&mut self, now: Ms, lane: Lane, work: Work) {
        if lane == Lane::Stream && self.release == Release::Previous {
            return self.spawn(work.job, work.cost, work.is_routine);
        }
        let queue = &mut self.lanes[lane as usize];
        if queue.waiting.len() >= lane.len_max() {
            return self.refuse(work);
        }
        if queue.waiting.is_empty() {
            queue.congested_since = now;
        }
        let (burst, sustained) = lane.waits(self.release);
        let wait = if now < queue.congested_since + burst {
            burst
        } else {
            sustained
        };
        queue.waiting.push_back((work, now + wait));
        self.waiting += 1;
    }

    fn refuse(&mut self, work: Work) {
        if let Job::Serve(request) = work.job {
            self.spawn(Job::Refuse(request), cost::REFUSAL, false);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.runnable.is_empty()
    }

    /// Grants the quota, and sheds the work that has waited too long. Returns false if the server is idle.
    pub fn tick(&mut self, now: Ms) -> bool {
        if self.is_idle() {
            return false;
        }
        let next = self.runnable.front().map_or(0, |(work, _)| work.cost);
        let elapsed = now - std::mem::replace(&mut self.credited_at, now);
        self.debt = self
            .debt
            .min(self.quota * 1_000)
            .saturating_sub(self.quota * elapsed * BACKGROUND_PERCENT / 100);
        self.credit = (self.credit + self.quota * elapsed).min(self.quota * QUOTA_PERIOD + next);
        if self.waiting > 0 && now.is_multiple_of(50) {
            for lane in 0..self.lanes.len() {
                while self.lanes[lane]
                    .waiting
                    .front()
                    .is_some_and(|(_, at)| *at <= now)
                {
                    let work = self.pop(lane);
                    self.refuse(work);
                }
            }
        }
        self.credit >= next
    }

    /// Returns the next job that the quota has paid for.
    pub fn run(&mut self, is_wanted: impl Fn(&Job) -> bool) -> Option<Job> {
        while self.waiting > 0
            && self.admitted < self.window()
            && let Some(work) = self.next_waiting()
        {
            if is_wanted(&work.job) {
                self.admitted += work.cost;
                self.runnable.push_back((work, true));
            } else {
                self.refuse(work);
            }
        }
        self.credit = self.credit.checked_sub(self.runnable.front()?.0.cost)?;
        let (work, is_admitted) = self.runnable.pop_front()?;
        self.admitted -= if is_admitted { work.cost } else { 0 };
        self.debt += work.cost;
        self.spent += work.cost;
        self.spent_beyond_routine += if work.is_routine { 0 } else { work.cost };
        Some(work.job)
    }

    /// How much admitted work may be in the run queue.
    fn window(&self) -> Cost {
        match self.release {
            // Sized for two threads, whatever their quota.
            Release::Previous => 256 * UNIT + 32 * cost::HANDSHAKE,
            Release::Current => (128 * self.quota / 1_000).clamp(8, 2_048) * UNIT,
        }
    }

    fn next_waiting(&mut self) -> Option<Work> {
        let first = |lanes: &[Lane]| {
            let mut indexes = lanes.iter().map(|lane| *lane as usize);
            indexes.find(|lane| !self.lanes[*lane].waiting.is_empty())
        };
        let (lane, weight) = match (first(AUTHENTICATED), first(NEWCOMERS)) {
            (Some(_), Some(lane)) if self.newcomer_credit > 0 => (lane, -AUTHENTICATED_SHARE),
            (Some(lane), Some(_)) => (lane, 1),
            (Some(lane), None) | (None, Some(lane)) => (lane, 0),
            (None, None) if self.runnable.is_empty() && self.debt <= self.quota * 50 => {
                (first(BACKGROUND)?, 0)
            }
            (None, None) => return None,
        };
        let work = self.pop(lane);
        self.newcomer_credit += weight * work.cost as isize;
        Some(work)
    }

    fn pop(&mut self, lane: usize) -> Work {
        self.waiting -= 1;
        self.lanes[lane].waiting.pop_front().unwrap().0
    }
}
