//! A simulated workload, which requests its identity from the local agent, and crashes and
//! restarts.
//!
//! It uses the same client library as applications, and immediately reports everything that it
//! receives to the oracle.
//!
//! The SVIDs that it receives are verified in `crate::oracle`.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all};
use mintmark_runtime::Host;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::testing::MemoryProcess;
use mintmark_workload_api::client::Client;
use mintmark_workload_api::error::ClientError;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::agent::{PIDS_PER_UID, UID_BASE};
use super::consumers::envoy::{self, Resource};
use super::consumers::{Consumer, ConsumerKind, Credential, RETRY_DELAY, broker, files};
use super::machine::name_hash;
use super::plan::RunParameters;
use super::workload_secrets::{ask_for_secrets, watch_secret};
use super::world::SharedWorld;

/// The workload of user number `user` on this machine, for as long as the machine runs.
pub async fn run_workload(
    world: SharedWorld,
    machine: String,
    mut host: Host,
    socket: PathBuf,
    user: u32,
    shape: RunParameters,
) {
    let uid = UID_BASE + user;
    let lives = world.machine(&machine).start_count();
    let seed = shape.seed ^ (u64::from(uid) << 32) ^ (lives << 16) ^ name_hash(&machine);
    let mut draws = SmallRng::seed_from_u64(seed);
    for process in 0..PIDS_PER_UID {
        let pid = uid * PIDS_PER_UID + process;
        let memory = MemoryProcess::new(pid, uid, uid);
        let length = Duration::from_millis(draws.gen_range(5_000..60_000));
        host.network = Arc::new(world.machine(&machine).sockets().for_process(&memory));
        let life = run(&world, &machine, &host, &socket, user, &shape);
        let _ = tokio::time::timeout(length, life).await;
        memory.kill();
        let at = world.time.elapsed();
        world.lock().oracle.record_process_end(at, &machine, uid);
        tokio::time::sleep(Duration::from_millis(draws.gen_range(0..500))).await;
    }
}

async fn run(
    world: &SharedWorld,
    machine: &str,
    host: &Host,
    socket: &Path,
    user: u32,
    shape: &RunParameters,
) {
    let options = ChannelOptions {
        connect_timeout: Duration::from_secs(2),
        ..ChannelOptions::default()
    };
    let target = DialTarget::Unix(socket.to_owned());
    let channel = create_channel(Arc::clone(&host.network), target, options);
    let client = Client::over(channel.clone());
    let start = |kind| Consumer::start(world, machine, user, kind);
    let envoy = |resource| envoy::subscribe(world, machine, &channel, resource).boxed_local();
    let mut tasks = vec![
        ask_for_tokens(world, machine, UID_BASE + user, client.clone()).boxed_local(),
        follow(world, machine, user, client.clone()).boxed_local(),
    ];
    if shape.secrets {
        tasks.push(ask_for_secrets(world, machine, user, channel.clone()).boxed_local());
    }
    if user == 0 {
        tasks.extend(
            [
                Resource::Certificate,
                Resource::OwnBundle,
                Resource::ForeignBundle,
            ]
            .map(envoy),
        );
        // Consecutive nodes alternate, so a run with brokers has both.
        let is_broker = shape.has_brokers() && !(name_hash(machine) ^ shape.seed).is_multiple_of(2);
        tasks.push(if is_broker {
            broker::run(start(ConsumerKind::Broker), host, client).boxed_local()
        } else {
            files::export(start(ConsumerKind::Files), host, channel.clone()).boxed_local()
        });
        if shape.secrets {
            tasks.push(envoy(Resource::Secret));
            tasks.push(
                watch_secret(start(ConsumerKind::SecretStream), machine, channel.clone())
                    .boxed_local(),
            );
        }
    }
    join_all(tasks).await;
}

/// Follows the stream of SVIDs, forever. As the specification requires, only a denial discards them.
async fn follow(world: &SharedWorld, machine: &str, user: u32, mut client: Client) {
    let consumer = Consumer::start(world, machine, user, ConsumerKind::WorkloadApi);
    loop {
        let Err(error) = read_stream(world, machine, UID_BASE + user, &consumer, &mut client).await;
        if error.is_no_identity() {
            consumer.hold(Vec::new());
            world
                .lock()
                .oracle
                .held
                .remove(&(machine.to_owned(), UID_BASE + user));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn read_stream(
    world: &SharedWorld,
    machine: &str,
    uid: u32,
    consumer: &Consumer,
    client: &mut Client,
) -> Result<Infallible, ClientError> {
    let mut stream = client.watch_x509().await?;
    loop {
        let update = stream.next().await?;
        consumer.hold(Credential::from_update(&update));
        let now = world.machine(machine).clock().clone();
        let at = world.time.elapsed();
        let mut inner = world.lock();
        let what = inner.oracle.received(at, &now, machine, uid, update);
        inner
            .trace
            .add(at, machine, &format!("user {uid} has {what}"));
    }
}

/// The interval at which a workload requests a token.
const TOKEN_PERIOD: Duration = Duration::from_secs(4);
const AUDIENCE: &str = "reports";

/// Requests tokens forever.
async fn ask_for_tokens(world: &SharedWorld, machine: &str, uid: u32, mut client: Client) {
    loop {
        tokio::time::sleep(TOKEN_PERIOD).await;
        ask_for_token(world, machine, uid, &mut client).await;
    }
}

async fn ask_for_token(world: &SharedWorld, machine: &str, uid: u32, client: &mut Client) {
    let audience = [AUDIENCE.to_owned()];
    let asked = client.fetch_jwt(&audience, None);
    let Ok(Ok(tokens)) = tokio::time::timeout(TOKEN_PERIOD, asked).await else {
        return;
    };
    for token in tokens {
        let valid = client.validate_jwt(AUDIENCE, &token.token).await;
        let at = world.time.elapsed();
        let mut inner = world.lock();
        let verdict = match valid {
            Ok(_) => Some(Ok(())),
            Err(error @ ClientError::Invalid(_)) => Some(Err(error.to_string())),
            // The agent was banned, ended or cut off since it gave the token.
            Err(_) => None,
        };
        let words = match &verdict {
            Some(Ok(())) => "a token",
            Some(Err(_)) => "a token that is not valid",
            None => "a token that nobody judged",
        };
        inner.trace.add(
            at,
            machine,
            &format!("user {uid} has {words} of {}", token.spiffe_id),
        );
        inner.verifier.record_token(&token.token, world.time.now());
        inner.oracle.record_token(at, machine, uid, &token, verdict);
    }
}
