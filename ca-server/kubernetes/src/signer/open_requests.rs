//! The queue of pending Pod Certificate requests. This module does no I/O.
//!
//! A request is handled by at most one task at a time, and is retried shortly after an entry starts to match its pod.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use mintmark_k8s::ObjectChange;
use mintmark_state::ScheduledPod;
use serde_json::Value;
use tokio::time::Instant;

use super::PodCertificateError;
use super::request::CertificateRequest;

/// Every request is retried after this delay, since its pod's labels may have changed.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Base delay after a transient error.
const SHORT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive failures after which even a transient error is reported.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// Maximum number of pods checked for a matching entry per call.
const PODS_PER_ENTRY_CHECK: usize = 500;

/// The pending requests, by UID.
#[derive(Debug, Default)]
pub struct OpenRequests {
    all: BTreeMap<String, OpenRequest>,
    /// The requests that are not in progress, ordered by due time.
    due: BTreeSet<(Instant, String)>,
    /// The UID at which the last check for entries stopped.
    looked_at: String,
}

#[derive(Debug)]
struct OpenRequest {
    request: Arc<CertificateRequest>,
    /// `None` while a task is handling the request.
    due: Option<Instant>,
    /// The pod, if the request is waiting for an entry.
    pod: Option<Box<ScheduledPod>>,
    failures: u32,
    /// The last problem reported in an event.
    told: String,
}

impl OpenRequests {
    /// Applies a watch event.
    pub fn update(&mut self, change: ObjectChange<Value>, now: Instant) {
        match change {
            ObjectChange::Snapshot(all) => {
                let open = all
                    .into_iter()
                    .filter_map(CertificateRequest::parse_if_pending);
                let open = open.map(|one| (one.metadata.uid.clone(), one));
                let open: BTreeMap<_, _> = open.collect();
                let gone = self.all.keys().filter(|uid| !open.contains_key(*uid));
                for uid in gone.cloned().collect::<Vec<_>>() {
                    self.remove(&uid);
                }
                for request in open.into_values() {
                    self.insert(request, now);
                }
            }
            ObjectChange::Upserted(object) => {
                let uid = uid(&object);
                match CertificateRequest::parse_if_pending(object) {
                    Some(request) => self.insert(request, now),
                    None => self.remove(&uid),
                }
            }
            ObjectChange::Deleted(object) => self.remove(&uid(&object)),
        }
    }

    fn insert(&mut self, request: CertificateRequest, now: Instant) {
        let (uid, request) = (request.metadata.uid.clone(), Arc::new(request));
        if let Some(known) = self.all.get_mut(&uid) {
            known.request = request;
            return;
        }
        self.due.insert((now, uid.clone()));
        let open = OpenRequest {
            request,
            due: Some(now),
            pod: None,
            failures: 0,
            told: String::new(),
        };
        self.all.insert(uid, open);
    }

    fn remove(&mut self, uid: &str) {
        if let Some(due) = self.all.remove(uid).and_then(|open| open.due) {
            self.due.remove(&(due, uid.to_owned()));
        }
    }

    /// Takes the next request that is due.
    pub fn take_due(&mut self, now: Instant) -> Option<Arc<CertificateRequest>> {
        let is_due = self.due.first().is_some_and(|(due, _)| *due <= now);
        let (_, uid) = is_due.then(|| self.due.pop_first()).flatten()?;
        let open = self.all.get_mut(&uid)?;
        open.due = None;
        Some(Arc::clone(&open.request))
    }

    /// Schedules waiting requests for an immediate retry if an entry now matches their pod. Each call checks a limited
    /// number of requests.
    pub fn wake_requests_with_entries(
        &mut self,
        now: Instant,
        has_entry: impl Fn(&ScheduledPod) -> bool,
    ) {
        let from = Excluded(std::mem::take(&mut self.looked_at));
        let some = self
            .all
            .range_mut::<String, _>((from, Unbounded))
            .take(PODS_PER_ENTRY_CHECK);
        for (count, (uid, open)) in some.enumerate() {
            if let Some(due) = open.due
                && open.pod.as_ref().is_some_and(|pod| has_entry(pod))
            {
                self.due.remove(&(due, uid.clone()));
                self.due.insert((now, uid.clone()));
                open.due = Some(now);
            }
            if count + 1 == PODS_PER_ENTRY_CHECK {
                self.looked_at.clone_from(uid);
            }
        }
    }

    /// Removes a completed request.
    pub fn close(&mut self, request: &CertificateRequest) {
        self.remove(&request.metadata.uid);
    }

    /// Schedules a retry. Returns true if the problem should be reported as an event on the pod.
    pub fn postpone(
        &mut self,
        request: &CertificateRequest,
        problem: &PodCertificateError,
        now: Instant,
    ) -> bool {
        let uid = &request.metadata.uid;
        let Some(open) = self.all.get_mut(uid) else {
            return false;
        };
        open.failures = open.failures.saturating_add(1);
        open.pod = match problem {
            PodCertificateError::NoEntry { pod, .. } => Some(pod.clone()),
            _ => None,
        };
        let pause = if problem.is_transient() {
            SHORT_RETRY_DELAY
                .saturating_mul(open.failures)
                .min(LONG_RETRY_DELAY)
        } else {
            LONG_RETRY_DELAY
        };
        let due = now + pause;
        open.due = Some(due);
        self.due.insert((due, uid.clone()));
        let is_soon_over = problem.is_transient() && open.failures < FAILURES_BEFORE_REPORT;
        if is_soon_over || matches!(problem, PodCertificateError::PodGone) {
            return false;
        }
        let text = problem.to_string();
        let is_new = open.told != text;
        open.told = text;
        is_new
    }
}

fn uid(object: &Value) -> String {
    let uid = object.pointer("/metadata/uid").and_then(Value::as_str);
    uid.unwrap_or_default().to_owned()
}
