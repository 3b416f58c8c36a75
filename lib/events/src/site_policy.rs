//! The input and output of the site policy, and its evaluator.
//!
//! The policy runs in a child process (`mintmark policy evaluate`) with time and memory limits, so a faulty policy can
//! deny an action but cannot take down a server. `event` builds the policy's input, and the server enforces the
//! verdict.

mod event;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_records::format::FORMAT_GUARDS;
use mintmark_runtime::child::run_with_input;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

pub use self::event::{PolicyEvent, governed_actions};

/// Path of the running executable. It remains valid even after an upgrade has replaced the file.
pub const CURRENT_EXECUTABLE_PATH: &str = "/proc/self/exe";
/// Wall-clock timeout, generous enough for a busy host. The child process limits its own CPU time.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent evaluations.
const EVALUATIONS_MAX: usize = 4;

/// A policy and the events to evaluate.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolicyQuery {
    /// The policy's Rego source.
    pub policy: String,
    pub events: Vec<PolicyEvent>,
}

/// The policy's verdict on one event.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// The reasons for denial; empty if the event is allowed.
    pub deny: Vec<String>,
    /// The number of approvals that the policy requires, independently of the cluster's own approval rule.
    pub approvals: u32,
    /// The error if evaluation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Problems found in a policy that loads successfully. Each message starts with a line number, where available.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyReview {
    /// Calls that fail whenever they are evaluated.
    pub errors: Vec<String>,
    /// Parts that have no effect, or can never match.
    pub warnings: Vec<String>,
    /// Calls that fail on a version 0.3 server.
    pub newer_calls: Vec<String>,
}

impl PolicyReview {
    /// Returns the reason why a cluster using this format must reject the policy. Before format 7, a server may still
    /// be running release 0.3, or may be rolled back to it.
    #[must_use]
    pub fn rejection(&self, format: u32) -> Option<String> {
        if !self.errors.is_empty() {
            return Some(self.errors.join("; "));
        }
        (format < FORMAT_GUARDS && !self.newer_calls.is_empty()).then(|| {
            format!(
                "servers of release 0.3 cannot evaluate it ({}). Upgrade all servers and run `mintmark cluster \
                 finish-upgrade` first",
                self.newer_calls.join("; ")
            )
        })
    }
}

/// Evaluates policies in a limited number of concurrent child processes.
#[derive(Debug, Clone)]
pub struct PolicyEvaluator {
    program: Arc<Path>,
    slots: Arc<Semaphore>,
}

impl PolicyEvaluator {
    /// Creates an evaluator that runs `program policy evaluate`.
    #[must_use]
    pub fn new(program: impl Into<Arc<Path>>) -> Self {
        Self {
            program: program.into(),
            slots: Arc::new(Semaphore::new(EVALUATIONS_MAX)),
        }
    }

    /// Checks a policy for mistakes. Only new policies are reviewed, so the evaluation of stored policies is
    /// unaffected.
    ///
    /// # Errors
    /// If the policy cannot be loaded, or fails even for an empty event.
    pub async fn review(&self, policy: &str) -> Result<PolicyReview, String> {
        self.run(&["policy", "review"], policy.as_bytes()).await?
    }

    async fn run<T: DeserializeOwned>(
        &self,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<T, String> {
        let _slot = self.slots.acquire().await;
        let output = run_with_input(&self.program, arguments, input, EVALUATION_TIMEOUT).await;
        let output = output.map_err(|error| {
            format!("its evaluation exceeded the time or memory limits: {error}")
        })?;
        serde_json::from_slice(&output).map_err(|error| error.to_string())
    }

    /// Returns the policy's verdict on each event.
    ///
    /// # Errors
    /// If the child process fails or the policy has an error.
    pub async fn evaluate(&self, query: &PolicyQuery) -> Result<Vec<PolicyVerdict>, String> {
        let verdicts = self.evaluate_each(query).await?;
        let error = verdicts.iter().find_map(|one| one.error.clone());
        error.map_or(Ok(verdicts), Err)
    }

    /// Like [`Self::evaluate`], but leaves an error in the verdict of the event that caused it.
    ///
    /// # Errors
    /// If the child process fails.
    pub async fn evaluate_each(&self, query: &PolicyQuery) -> Result<Vec<PolicyVerdict>, String> {
        let input = serde_json::to_vec(query).map_err(|error| error.to_string())?;
        let verdicts: Vec<PolicyVerdict> = self.run(&["policy", "evaluate"], &input).await?;
        if verdicts.len() != query.events.len() {
            return Err("it did not return a verdict for every event".to_owned());
        }
        Ok(verdicts)
    }
}
