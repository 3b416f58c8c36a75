//! Several attestors that look at one process.
#![allow(clippy::unwrap_used, reason = "tests")]

use async_trait::async_trait;

use super::*;
use crate::testing::selector_texts;

/// An attestor that always comes to the same end.
#[derive(Clone, Debug)]
struct Settled(&'static str, Result<AttestedProcess, AttestError>);

#[async_trait]
impl WorkloadAttestor for Settled {
    fn kind(&self) -> &'static str {
        self.0
    }

    async fn attest(
        &self,
        _pid: u32,
        _turn: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        self.1.clone()
    }
}

fn finds(kind: &'static str) -> Settled {
    let mut attested = AttestedProcess::default();
    attested.add(kind, "name", "web");
    Settled(kind, Ok(attested))
}

fn fails(kind: &'static str) -> Settled {
    let reason = format!("{kind} is broken");
    Settled(kind, Err(AttestError::Unreadable { pid: 7, reason }))
}

async fn look(attestors: &[Settled]) -> Result<AttestedProcess, AttestError> {
    let attestors = attestors.iter().cloned();
    let attestors = attestors.map(|one| Box::new(one) as Box<dyn WorkloadAttestor>);
    WorkloadAttestors::new(attestors.collect())
        .attest_pid(7)
        .await
}

#[tokio::test]
async fn an_attestor_that_fails_leaves_its_selectors_unchecked_and_is_named() {
    let found = look(&[fails("unix"), finds("k8s"), finds("docker")]).await;
    let found = found.unwrap();
    assert_eq!(selector_texts(&found), ["docker:name:web", "k8s:name:web"]);
    let [failed] = found.unchecked.as_slice() else {
        panic!("{found:?}")
    };
    assert_eq!(failed.scope, "unix");
    assert!(failed.reason.contains("unix is broken"));
}

#[tokio::test]
async fn a_call_fails_if_nothing_is_left_or_the_process_is_gone() {
    let nothing = Settled("k8s", Ok(AttestedProcess::default()));
    let failed = look(&[fails("unix"), nothing]).await.unwrap_err();
    assert!(failed.to_string().contains("unix is broken"));
    let gone = Settled("unix", Err(AttestError::ProcessExited));
    assert_eq!(
        look(&[finds("k8s"), gone]).await,
        Err(AttestError::ProcessExited)
    );
}

#[test]
fn a_kind_that_an_entry_needs_and_nobody_gives_is_off() {
    let workloads = WorkloadAttestors::new(vec![Box::new(finds("unix"))]);
    let missing = ["unix:uid:1", "k8s:ns:web", "k8s:sa:web", "slurm:job:1"];
    let missing = missing.map(|text| Selector::parse(text).unwrap());
    let off = workloads.disabled_selectors(&missing);
    assert_eq!(off.len(), 1);
    assert_eq!(off.first().unwrap().selector, "k8s");
}
