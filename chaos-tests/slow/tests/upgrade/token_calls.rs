//! Workloads fetch uncached tokens through a rolling upgrade. The simulator checks this for the other routine steps, but
//! it contains only one release.

use std::path::Path;
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::release::RELEASE_0_6;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::FORMAT_NEWEST;
use mintmark_workload_api::client::Client;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{SERVERS, replace};

/// Calls overlap, so that one of them meets even a short gap in service.
const CALLERS: usize = 4;
const CALL_PAUSE: Duration = Duration::from_millis(20);

#[test]
fn no_token_request_fails_during_a_rolling_upgrade() {
    let runtime = Runtime::new().unwrap();
    for seed in 0..sample_or_exhaustive(1, 4) {
        let mut cluster = DaemonCluster::create(RELEASE_0_6.binary(), &["--servers", "3"]);
        cluster.set_command_binary(mintmark_binary());
        for name in SERVERS {
            cluster.set_daemon_binary(name, RELEASE_0_6.binary());
            cluster.start(name);
        }
        cluster.set_daemon_binary("agent", mintmark_binary());
        cluster.start("agent");
        let socket = format!("unix://{}", cluster.socket("agent").display());
        cluster.run_json_until_success(
            None,
            &["jwt", "fetch", "--audience", "a", "--socket", &socket],
        );
        let endpoint = socket.parse().unwrap();
        let client = runtime.block_on(Client::connect(&endpoint)).unwrap();
        let (step, steps) = watch::channel(String::new());
        let mut callers = JoinSet::new();
        for caller in 0..CALLERS {
            callers.spawn_on(
                keep_calling(client.clone(), caller, steps.clone()),
                runtime.handle(),
            );
        }
        upgrade(&mut cluster, seed, &step);
        drop(step);
        for calls in runtime.block_on(callers.join_all()) {
            assert!(
                matches!(calls, Ok(10..)),
                "seed {seed}: {calls:?}\n{}",
                cluster.log_of("agent")
            );
        }
    }
}

/// Upgrades the servers in a random order, with one rollback. A rotation makes the agent renew its own SVID on the way.
fn upgrade(cluster: &mut DaemonCluster, seed: u64, step: &watch::Sender<String>) {
    let mut order = SERVERS;
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    let mut install = |name: &str, binary: &Path| {
        step.send_replace(format!("the restart of {name} as {}", binary.display()));
        replace(cluster, name, binary);
        cluster.wait_until_issuing(Some(name));
    };
    install(order[0], mintmark_binary());
    install(order[1], mintmark_binary());
    install(order[0], RELEASE_0_6.binary());
    install(order[2], mintmark_binary());

    step.send_replace("the rotation".to_owned());
    let renewals = || {
        cluster
            .log_of("agent")
            .matches("received a new agent SVID")
            .count()
    };
    let before = renewals();
    cluster.run_json_until_success(None, &["authority", "rotate", "--kind", "x509"]);
    wait_until("the agent renews its SVID", WAIT_MAX, || {
        (renewals() > before).then_some(())
    });

    step.send_replace("the end of the upgrade".to_owned());
    replace(cluster, order[0], mintmark_binary());
    let finished = cluster.run_json_until_success(None, &["cluster", "finish-upgrade"]);
    assert_eq!(finished["format"], FORMAT_NEWEST);
    cluster.wait_until_issuing(None);
}

/// Calls without retries until the steps end. Returns the number of calls, or the first failure.
async fn keep_calling(
    mut client: Client,
    caller: usize,
    steps: watch::Receiver<String>,
) -> Result<usize, String> {
    let mut calls = 0;
    while steps.has_changed().is_ok() {
        let audience = [format!("call-{caller}-{calls}")];
        if let Err(error) = client.fetch_jwt(&audience, None).await {
            return Err(format!("during {}: {error}", *steps.borrow()));
        }
        calls += 1;
        tokio::time::sleep(CALL_PAUSE).await;
    }
    Ok(calls)
}
