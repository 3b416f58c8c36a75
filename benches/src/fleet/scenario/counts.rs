//! Counts one server's work for each basic operation, and compares it with `benches/counts.json`.
//!
//! Each operation runs alone on a new server, so that no count depends on how requests happen to be batched. Counting continues
//! until the server is quiet, and so includes deferred work such as indexing and inclusion proofs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::rotation;
use crate::cluster::Cluster;
use crate::fleet::agents::{Fleet, OWN_ENTRIES};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::fleet::verdict::{all_pass, check_count};
use crate::issuance::LoadAgent;
use crate::uprobe::{CallCounter, Symbols};

const BASELINE: &str = "benches/counts.json";
/// The functions behind each count. An idle server calls none of them.
const PROBES: [(&str, &[&str]); 5] = [
    ("handshakes", &["::tls13::client_hello::emit_server_hello"]),
    ("signatures", &["_ECDSA_do_sign", "_ml_dsa_65_sign"]),
    ("verifications", &["_ECDSA_do_verify", "_ml_dsa_65_verify"]),
    (
        "syncs",
        &["std::fs::File::sync_all", "std::fs::File::sync_data"],
    ),
    // Only the audit log has an Ed25519 key.
    ("checkpoints", &["_ED25519_sign"]),
];
const ALLOCATORS: [&str; 3] = [
    "mi_malloc_aligned",
    "mi_zalloc_aligned",
    "mi_realloc_aligned",
];
/// Longer than the daemons defer any work in a fleet of one.
const QUIET: Duration = Duration::from_secs(8);
/// A multiple of the intervals of the server's timers and heartbeats.
const IDLE_SAMPLE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Enough that the deferred work after the last one is a small share.
const SVIDS: u32 = 300;
/// The agent renews after 40 to 48 % of this TTL, which leaves time for the server to become quiet first.
const SHORT_AGENT_TTL: &str = "[ttl]\nagent_svid = \"150s\"";
/// Timers add work on a busy machine, so a count that is out of range is measured again, and the lowest value applies.
const ATTEMPTS_MAX: usize = 3;

type Counts = BTreeMap<String, f64>;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let symbols = Symbols::read(binary)?;
    let baseline = std::fs::read(BASELINE).with_context(|| format!("cannot read {BASELINE}"))?;
    let baseline: BTreeMap<String, [f64; 2]> = serde_json::from_slice(&baseline)?;
    let (mut lowest, mut verdict) = (Counts::new(), Ok(()));
    for _ in 0..ATTEMPTS_MAX {
        let start = |config| ProbedServer::start(binary, &symbols, settings, config);
        // They mostly wait, so they run at the same time.
        let operations = [
            svid(start("").await?).boxed_local(),
            enrolment(start("").await?).boxed_local(),
            agent_renewal(start(SHORT_AGENT_TTL).await?).boxed_local(),
            rotate(start("").await?).boxed_local(),
        ];
        for counts in try_join_all(operations).await? {
            let mut row = Row::new(Scenario::Counts);
            for (name, count) in counts {
                row = row.with(&name, count);
                let known = lowest.entry(name).or_insert(count);
                *known = known.min(count);
            }
            report.add(row);
        }
        let checks = lowest.iter().map(|(name, count)| {
            (
                name.clone(),
                check_count(*count, baseline.get(name).copied()),
            )
        });
        verdict = all_pass(checks.collect());
        if verdict.is_ok() {
            break;
        }
    }
    verdict.with_context(|| format!("if the change is intended, update {BASELINE}"))
}

async fn svid(server: ProbedServer) -> Result<Counts> {
    let agents = LoadAgent::attest_many(&server.fleet.cluster.endpoints(), 1).await?;
    let issuing = async {
        for _ in 0..SVIDS {
            agents[0].issue(1).await?;
        }
        Ok(())
    };
    server.count("svid", SVIDS, issuing).await
}

async fn enrolment(mut server: ProbedServer) -> Result<Counts> {
    let (handle, agent) = server.fleet.prepare(1).await?.remove(0);
    let enrolling = async {
        tokio::spawn(agent);
        handle.wait_until(|view| view.svids >= OWN_ENTRIES).await
    };
    server.count("enrolment", 1, enrolling).await
}

async fn agent_renewal(mut server: ProbedServer) -> Result<Counts> {
    server.enrol().await?;
    let renewing = async {
        let before = server.calls()["signatures"];
        while server.calls()["signatures"] == before {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    server.count("agent_renewal", 1, renewing).await
}

async fn rotate(mut server: ProbedServer) -> Result<Counts> {
    server.enrol().await?;
    // Polling the server's status would add to its counts, so the workload observes the end.
    let rotating = async {
        let agent = &server.fleet.agents[0];
        let old = agent.view.borrow().x509_authorities.clone();
        rotation::start(server.fleet.cluster.admin()).await?;
        agent
            .wait_until(|view| view.x509_authorities.is_disjoint(&old))
            .await
    };
    server.count("rotation", 1, rotating).await
}

struct ProbedServer {
    fleet: Fleet,
    /// In the order of [`PROBES`].
    probes: Vec<CallCounter>,
    allocations: CallCounter,
}

impl ProbedServer {
    async fn start(
        binary: &Path,
        symbols: &Symbols,
        settings: &Settings,
        config: &str,
    ) -> Result<Self> {
        let mut cluster = Cluster::new(binary)?;
        let copy = cluster.directory().join("mintmark");
        std::fs::copy(binary, &copy)?;
        (cluster.binary, cluster.extra_config) = (copy.clone(), config.to_owned());
        cluster.add_voters(1).await?;
        // Agents run the original, which has no probes.
        cluster.binary = binary.to_owned();
        let attach = |functions: &[&str]| CallCounter::attach(&copy, symbols, functions);
        let settings = Settings {
            agent_processes: true,
            ..settings.clone()
        };
        Ok(Self {
            fleet: Fleet::new(cluster, &settings).await,
            probes: PROBES
                .iter()
                .map(|probe| attach(probe.1))
                .collect::<Result<_>>()?,
            allocations: attach(&ALLOCATORS)?,
        })
    }

    async fn enrol(&mut self) -> Result<()> {
        let (enrolled, _) = self.fleet.enrol(1).await?;
        ensure!(enrolled.failures() == 0, "{:?}", enrolled.errors);
        Ok(())
    }

    fn calls(&self) -> BTreeMap<&'static str, u64> {
        let probes = PROBES.iter().zip(&self.probes);
        probes
            .map(|((name, _), probe)| (*name, probe.calls()))
            .collect()
    }

    async fn wait_until_quiet(&self) {
        let (mut last, mut since) = (self.calls(), Instant::now());
        while since.elapsed() < QUIET {
            sleep(POLL_INTERVAL).await;
            if self.calls() != last {
                (last, since) = (self.calls(), Instant::now());
            }
        }
    }

    /// Returns the work that `operation` causes, divided by `units`.
    async fn count(
        &self,
        name: &str,
        units: u32,
        operation: impl Future<Output = Result<()>>,
    ) -> Result<Counts> {
        self.wait_until_quiet().await;
        // Timers allocate too, and a slower machine would count more of that.
        let (before, started) = (self.allocations.calls(), Instant::now());
        sleep(IDLE_SAMPLE).await;
        let idle_rate =
            (self.allocations.calls() - before) as f64 / started.elapsed().as_secs_f64();

        let start = Sample::take(&self.fleet.cluster).await;
        let (calls, allocations, started) =
            (self.calls(), self.allocations.calls(), Instant::now());
        let finished = tokio::time::timeout(self.fleet.settings.patience(), operation).await;
        finished.with_context(|| format!("{name} did not finish"))??;
        self.wait_until_quiet().await;
        let allocations = (self.allocations.calls() - allocations) as f64
            - idle_rate * started.elapsed().as_secs_f64();
        let increase = |(probe, after): (_, u64)| (probe, (after - calls[probe]) as f64);
        let mut counts = BTreeMap::from_iter(self.calls().into_iter().map(increase));
        let commits = start.until_now(&self.fleet.cluster).await.commits();
        let commits = commits.context("the server exports no metrics")?;

        // A busy server commits a checkpoint every second, so their number depends only on the machine's speed.
        let checkpoints = counts.remove("checkpoints").expect("it is in PROBES");
        counts.insert("commits", commits - checkpoints);
        counts.insert("syncs", counts["syncs"] - checkpoints);
        counts.insert("allocations", allocations.round());
        let per_unit =
            |(count, total): (&str, f64)| (format!("{name}_{count}"), total / f64::from(units));
        Ok(counts.into_iter().map(per_unit).collect())
    }
}
