//! Moves a fresh stream to the nearest ready server.
//!
//! A server counts as near until it has been measured. An agent that is on a local network with its first choice therefore
//! connects to no other server.

use std::time::Duration;

use super::{Action, LinkId, Machine, Server, Time};
use crate::connection::timing::{
    BUSY_SURVEY_DELAY, MEASUREMENT_AGE_MAX, NEAR_MARGIN, SURVEY_DELAY,
};

/// How many surveys try a server that has never responded, since its address may be unreachable from this node.
const UNANSWERED_ROUNDS_MAX: u32 = 4;

#[derive(Debug)]
pub(super) struct Survey<A> {
    start_at: Option<Time>,
    round: u32,
    /// The servers that have failed in this round.
    excluded: Vec<A>,
    /// The server to measure next, and the link on which that is in progress.
    target: Option<(A, Option<LinkId>)>,
}

impl<A> Survey<A> {
    pub(super) const IDLE: Self = Self {
        start_at: None,
        round: 0,
        excluded: Vec::new(),
        target: None,
    };
}

impl<A: Clone + Eq> Machine<A> {
    pub(super) fn schedule_survey(&mut self) {
        // A pending survey keeps its time, or frequent renewals of the agent's SVID would postpone it for ever.
        if self.survey.start_at.is_none_or(|time| time <= self.now) {
            self.schedule_round(1);
        }
    }

    pub(super) fn postpone_survey(&mut self) {
        self.survey.start_at = Some(self.after(BUSY_SURVEY_DELAY));
    }

    fn schedule_round(&mut self, round: u32) {
        self.survey = Survey {
            start_at: Some(self.after(SURVEY_DELAY)),
            round,
            ..Survey::IDLE
        };
    }

    pub(super) fn advance_survey(&mut self) {
        let measuring = self.survey.target.take().and_then(|(_, link)| link);
        let start_at = self.survey.start_at.filter(|_| self.is_settled());
        if !start_at.is_some_and(|time| self.has_passed(time)) {
            return;
        }
        let Some(best) = self.best_server() else {
            return self.finish_round();
        };
        let link = if self.has_stream_at(&best.address) {
            if self.servers.len() == 1 || self.round_trip(best).is_some() {
                return self.finish_round();
            }
            self.stream_link()
        } else if self.is_preferred(best) {
            // The stream is moving there.
            return;
        } else {
            let link = best.link.filter(|link| link.is_connected());
            link.map(|link| link.id)
        };
        self.survey.target = Some((best.address.clone(), link));
        if link != measuring {
            self.actions.extend(link.map(Action::Measure));
        }
    }

    /// Repeats the survey while a better server may recover.
    fn finish_round(&mut self) {
        let Survey {
            round, excluded, ..
        } = std::mem::replace(&mut self.survey, Survey::IDLE);
        let may_recover = |server: &Server<A>| {
            excluded.contains(&server.address)
                && (server.round_trip.is_some() || round < UNANSWERED_ROUNDS_MAX)
        };
        if self.servers.iter().any(may_recover) {
            self.schedule_round(round.saturating_add(1));
            self.advance_survey();
        }
    }

    pub(super) fn record_measurement(&mut self, link: LinkId, round_trip: Option<Duration>) {
        let target = self.survey.target.take_if(|(_, on)| *on == Some(link));
        let Some((address, _)) = target else { return };
        let Some(round_trip) = round_trip else {
            return self.exclude_from_survey(&address);
        };
        if let Some(server) = self.servers.iter_mut().find(|one| one.address == address) {
            server.round_trip = Some((round_trip, self.now));
        }
        if self
            .best_server()
            .is_some_and(|best| best.address == address)
        {
            self.preferred = Some(address);
        }
    }

    pub(super) fn exclude_from_survey(&mut self, address: &A) {
        let is_running = self.survey.start_at.is_some_and(|time| time <= self.now);
        if is_running && !self.survey.excluded.contains(address) {
            self.survey.excluded.push(address.clone());
        }
    }

    pub(super) fn is_survey_target(&self, server: &Server<A>) -> bool {
        matches!(&self.survey.target, Some((address, None)) if *address == server.address)
    }

    fn best_server(&self) -> Option<&Server<A>> {
        self.candidates()
            .find(|server| self.distance(server).is_zero())
    }

    fn candidates(&self) -> impl Iterator<Item = &Server<A>> {
        let servers = self.servers.iter();
        servers.filter(|server| !self.survey.excluded.contains(&server.address))
    }

    /// Returns how much farther away this server is than the group of nearest ones. The stream's server gets twice the
    /// tolerance, so that noise does not cause a move.
    pub(super) fn distance(&self, server: &Server<A>) -> Duration {
        let Some(own) = self.round_trip(server) else {
            return Duration::ZERO;
        };
        let all = self.candidates().map(|one| self.round_trip(one));
        let nearest = all.min().flatten().unwrap_or_default();
        let factor = 1 + u32::from(self.has_stream_at(&server.address));
        own.saturating_sub(nearest + (nearest / 4 + NEAR_MARGIN) * factor)
    }

    fn round_trip(&self, server: &Server<A>) -> Option<Duration> {
        let (round_trip, measured_at) = server.round_trip?;
        // An outdated measurement is still the best guide for a failover.
        let is_outdated = self.has_fresh_stream() && measured_at + MEASUREMENT_AGE_MAX < self.now;
        (!is_outdated).then_some(round_trip)
    }
}
