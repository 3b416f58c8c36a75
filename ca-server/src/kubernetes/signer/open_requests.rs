//! Requests that have no answer yet, and when each is looked at.
//!
//! Always: pure; a request is answered by one task at a time, and comes back soon after there is an entry for its pod.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use mintmark_runtime::kubernetes::ObjectChange;
use serde_json::Value;
use tokio::time::Instant;

use super::PodCertificateError;
use super::request::CertificateRequest;
use crate::state::ScheduledPod;

/// After this time a request is tried again whatever it waits for: its pod may have other labels.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The same if it may work a moment later.
const SHORT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Failures in a row after which even a problem is told that may pass.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// Pods for which entries are looked for at a time.
const PODS_PER_ENTRY_CHECK: usize = 500;

/// By the requests' UIDs.
#[derive(Debug, Default)]
pub struct OpenRequests {
    all: BTreeMap<String, OpenRequest>,
    /// When those are due that nobody answers now.
    due: BTreeSet<(Instant, String)>,
    /// Up to where entries were looked for.
    looked_at: String,
}

#[derive(Debug)]
struct OpenRequest {
    request: Arc<CertificateRequest>,
    /// `None` while a task answers it.
    due: Option<Instant>,
    /// What an entry has to be for.
    pod: Option<Box<ScheduledPod>>,
    failures: u32,
    /// The last problem that an event tells.
    told: String,
}

impl OpenRequests {
    /// Takes over what Kubernetes says.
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

    /// A request whose turn it is.
    pub fn take_due(&mut self, now: Instant) -> Option<Arc<CertificateRequest>> {
        let is_due = self.due.first().is_some_and(|(due, _)| *due <= now);
        let (_, uid) = is_due.then(|| self.due.pop_first()).flatten()?;
        let open = self.all.get_mut(&uid)?;
        open.due = None;
        Some(Arc::clone(&open.request))
    }

    /// Makes requests due that wait for an entry, if there is one now. Looks at some of them each time.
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

    /// It has its answer.
    pub fn close(&mut self, request: &CertificateRequest) {
        self.remove(&request.metadata.uid);
    }

    /// It has none yet. Returns whether its pod should say why.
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
        let pause = match problem.may_pass() {
            true => SHORT_RETRY_DELAY
                .saturating_mul(open.failures)
                .min(LONG_RETRY_DELAY),
            false => LONG_RETRY_DELAY,
        };
        let due = now + pause;
        open.due = Some(due);
        self.due.insert((due, uid.clone()));
        let is_soon_over = problem.may_pass() && open.failures < FAILURES_BEFORE_REPORT;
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
