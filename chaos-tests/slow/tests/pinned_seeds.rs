//! Seeds of the fault scripts that found bugs, with their stories. A later change of the planner may lead a seed
//! elsewhere, so each bug also has a test of its own.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::process::Command;
use std::sync::Mutex;
use std::thread;

use chaos_tests::real_processes::binary::simulator_binary;

/// Seed 160: the authority of an agent's SVID was revoked while its renewal waited for a hung server. The other servers
/// rejected that SVID, so the agent got no updates. A revocation now ends the renewal (`node_agent::agent_svid`).
const A_HUNG_RENEWAL_DELAYED_A_REVOCATION: u64 = 160;

/// Seed 101: server 2 had not yet applied an entry that server 1 had acknowledged, and rejected an
/// update to it as not found. A server now confirms with the quorum before it reports this
/// (`ca_server_api::services::entry`).
const ACKNOWLEDGED_ENTRY_WAS_DENIED: u64 = 101;

/// Seed 1: the clock of an agent ran five seconds ahead, more than the 40 % of life after which SVIDs are
/// renewed. Every new SVID was due at once, and the agent renewed in a loop. Now an SVID lives at least a
/// twentieth of its life with the agent (`mintmark_identity::rotation`).
const FAST_CLOCK_RENEWED_IN_A_LOOP: u64 = 1;

/// Seed 71: every call of an agent with an expired SVID was rejected. The agent counted this as a
/// failure of each entry, so its workloads waited for up to a minute after it recovered. Only
/// errors about an entry now count against that entry (`node_agent::rotation`).
const ENTRIES_WAITED_FOR_THE_AGENTS_FAULT: u64 = 71;

/// Seed 2000000006: a removed server kept running, and had the upstream CA sign an intermediate at each retry. A server
/// now calls the upstream only while its state is current (`mintmark_signer::authority::upstream::watch`).
const A_REMOVED_SERVER_CALLED_THE_UPSTREAM: u64 = 2_000_000_006;

/// Seed 162: a bit flipped in a certificate in `server.json`; the server could not be reached by the others
/// and went on taking itself for the leader of a term long gone. Now the file has a checksum, and the
/// server does not start (`ca_server::app::identity_files`).
const ROTTEN_CERTIFICATE_WAS_BELIEVED: u64 = 162;

/// Seed 91: a bit flipped in a store, and the store's library panicked on opening it. Now that is an error
/// like other damage (`mintmark_consensus::store::database`).
const ROTTEN_STORE_PANICKED: u64 = 91;

/// Seed 235: all servers lost power just after an entry was acknowledged. The leader resumed the
/// same term with a lower commit index, and confirmed a read index below that entry, so an operator
/// got "not found". A term now ends with the process that led it (`mintmark_consensus::log_store`).
const RESUMED_LEADER_FORGOT_WHAT_IT_ACKNOWLEDGED: u64 = 235;

/// Seed 286: a bit flipped in an audit leaf, and the server could not give its audit log any more. Now a
/// damaged leaf counts as missing and is fetched from the others (`mintmark_consensus::store::leaves`).
const ROTTEN_LEAF_WAS_NEVER_REPLACED: u64 = 286;

/// Seed 1633: an agent was banned while it was reopening its stream, with one of three servers
/// down. Two servers reported the ban, but the agent kept serving until the third timed out. A
/// denial by a majority of servers is now final (`node_agent::connection`).
const A_DEAD_SERVER_PUT_OFF_A_BAN: u64 = 1633;

/// Seed 176: an authority was tainted with one of five servers down, and an agent's SVID expired
/// before the next authority became active. The agent's bundle lacked that authority, so it could
/// verify no server. The last server that it tried was the one that was down, so it did not refresh
/// its bundle. It now does so as soon as one server fails verification
/// (`node_agent::connection`).
const A_DEAD_SERVER_HID_THAT_THE_BUNDLE_WAS_OUTDATED: u64 = 176;

/// Seed 1892: a server and the leader were partitioned from the others, and a later leader
/// truncated entries that the server had acknowledged. The first leader restarted, recalled the
/// acknowledgement, and expelled the server for losing them. Only entries that no later leader can
/// have truncated now count as lost (`mintmark_consensus::session`).
const WHAT_A_LATER_LEADER_CUT_OFF_WAS_TAKEN_FOR_LOST: u64 = 1892;

/// Seed 2434: two servers joined, installed a snapshot and became voters. They had only queried
/// each other for the audit leaves that both lacked when the first server failed permanently, so
/// the leaves were lost. A server now votes only once it holds them, and queries all peers before
/// it backs off (`mintmark_consensus::{membership, backfill}`).
const LEAVES_WERE_LOST_WITH_THE_FIRST_SERVER: u64 = 2434;

/// Seed 2750: an authority was revoked, and a workload that asked in that moment was given the new bundle together with
/// its SVID of that authority. Now both go in one step (`node_agent::cache::state`).
const A_NEW_BUNDLE_CAME_WITH_AN_OLD_SVID: u64 = 2750;

/// Seed 3205: a server's clock had been ahead, and issuance stopped for several seconds. An agent
/// whose renewals failed meanwhile scheduled its retry for after its SVID expired. It was then
/// banned, and never learned of it. A retry now happens within a quarter of the remaining lifetime
/// (`node_agent::agent_svid`).
const AN_AGENT_RENEWED_TOO_SELDOM_TO_KEEP_ITS_SVID: u64 = 3205;

/// Seed 2352: a leader restarted on a slow disk and continued to lead. A later leader's snapshot
/// replaced its log while it was reading the log for a follower. The purged entries were treated as
/// corruption, and the server stopped. Such a read now returns no entries
/// (`mintmark_consensus::log_store`).
const A_SNAPSHOT_TOOK_THE_LOG_FROM_UNDER_A_READER: u64 = 2352;

/// Seed 6992: an agent's renewals failed while messages were lost and an authority was revoked.
/// After its SVID expired, the accumulated backoff delayed the next attempt until its workloads'
/// SVIDs had expired too. The backoff is now reset for the first attempt to resume
/// (`node_agent::agent_svid`).
const AN_EXPIRED_AGENT_PAUSED_FOR_ITS_FAILED_RENEWALS: u64 = 6992;

/// Seed 400: a partitioned agent refreshed its bundle just before an authority was replaced. It
/// then treated the servers that it could not verify as outside the trust domain, and refreshed
/// again only after five failures, 30 seconds apart. It now refreshes after every failed verification
/// (`node_agent::connection`).
const AN_AGENT_ASKED_A_MOMENT_TOO_EARLY_WHOM_TO_TRUST: u64 = 400;

/// Seed 17: an agent waited up to 20 s for a server that did not answer before it asked the next, and SVIDs that live for
/// seconds ran out. Now another is asked too after a short patience (`node_agent::connection`).
const A_SILENT_SERVER_HELD_UP_AN_AGENT: u64 = 17;

/// Seeds 9 and 112: an authority was revoked while an agent's SVID expired. The agent's bundle was
/// unexpired but verified no server, and was refreshed only once its certificates had expired. The
/// agent now refreshes it whenever a server fails verification (`node_agent::pinning`).
const A_VALID_BUNDLE_THAT_VERIFIES_NOBODY_WAS_KEPT: [u64; 2] = [9, 112];

/// Seed 362: as seed 1633.
const A_DEAD_SERVER_PUT_OFF_ANOTHER_BAN: u64 = 362;

/// Seeds 2618 and 7865: an agent rejected SVIDs from an authority that it did not know yet, and
/// requested them again only after a long backoff from earlier failures. It now retries when it
/// learns of the authority (`node_agent::rotation`).
const AN_UNKNOWN_AUTHORITY_WAS_THE_ENTRYS_FAULT: [u64; 2] = [2618, 7865];

/// Seeds 8876 and 9056: an authority had just replaced a revoked one, and a server whose clock was
/// behind proposed an SVID that was valid before that authority. The agent treated the refusal as
/// final. An SVID's validity now starts no earlier than its authority's
/// (`mintmark_signer::issuance`).
const A_CLOCK_BEHIND_COULD_NOT_USE_A_NEW_AUTHORITY: [u64; 2] = [8876, 9056];

/// Seed 13028: a leader lost power after it had sent an entry, and before its own disk had it. It came back leading the same term,
/// and gave another entry the same log id. The next leader had the first of the two, took the logs for equal, and a server
/// went on with another state. Now a term ends with the process that led it (`mintmark_consensus::log_store`).
const TWO_ENTRIES_HAD_ONE_LOG_ID: u64 = 13028;

/// Seed 1539: an agent whose disk was full asked for an SVID with the key that it had, and got no answer; then for one with a new
/// key, and was answered. The servers carried out the first request after the second, and knew the agent by a key that it had
/// thrown away. Now all requests that follow one SVID are for one key (`node_agent::agent_svid`).
const A_LATE_RENEWAL_LOCKED_AN_AGENT_OUT: u64 = 1539;

/// Seed 4415: one of two servers was six seconds ahead, and considered an authority expired while
/// its tokens were still valid. The agent learned that the key was removed, but kept serving a
/// token that no longer verified. Such tokens are now dropped with the key
/// (`node_agent::cache::state`).
const A_TOKEN_OUTLIVED_ITS_KEY: u64 = 4415;

/// Seed 1008: an authority was revoked, and the server closed the stream of an agent whose SVID
/// that authority had signed before reporting the revocation. The agent kept serving the
/// authority's SVIDs. The server now sends a final update before it closes the stream
/// (`ca_server_api::request::stream_caller`).
const A_STREAM_ENDED_BEFORE_IT_TOLD_OF_A_REVOCATION: u64 = 1008;

/// Seed 118: a server token was created just after a compromised server was removed. Its pin was that of the key being
/// replaced, so the new server could never join. Now the token waits for the new key (`ca_server_api::cluster::admission`).
const A_TOKEN_HAD_THE_PIN_OF_A_REPLACED_KEY: u64 = 118;

/// Seed 1000000014: an agent on an isolated server missed the revocation of its authority. The healthy servers rejected its
/// handshake, which it took for an outage. It now refreshes its bundle (`node_agent::connection`).
const A_REJECTED_HANDSHAKE_HID_A_REVOCATION: u64 = 1_000_000_014;

/// Asserts that the seed violates no property, and returns the simulator's output.
fn simulate(seed: u64, options: &[&str]) -> String {
    let mut fuzz = Command::new(simulator_binary());
    let run = fuzz
        .args(["--seed", &seed.to_string()])
        .args(options)
        .output()
        .unwrap();
    let [stdout, stderr] = [&run.stdout, &run.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(run.status.success(), "seed {seed}: {stdout}\n{stderr}");
    stdout.into_owned()
}

/// Each in a process of its own, as where it was found: the history of a seed is another one behind
/// those of others.
#[test]
fn pinned_seeds_hold_every_property() {
    let seeds = Mutex::new(vec![
        A_HUNG_RENEWAL_DELAYED_A_REVOCATION,
        A_REJECTED_HANDSHAKE_HID_A_REVOCATION,
        A_REMOVED_SERVER_CALLED_THE_UPSTREAM,
        ACKNOWLEDGED_ENTRY_WAS_DENIED,
        FAST_CLOCK_RENEWED_IN_A_LOOP,
        ENTRIES_WAITED_FOR_THE_AGENTS_FAULT,
        ROTTEN_CERTIFICATE_WAS_BELIEVED,
        ROTTEN_STORE_PANICKED,
        RESUMED_LEADER_FORGOT_WHAT_IT_ACKNOWLEDGED,
        ROTTEN_LEAF_WAS_NEVER_REPLACED,
        A_DEAD_SERVER_PUT_OFF_A_BAN,
        A_DEAD_SERVER_HID_THAT_THE_BUNDLE_WAS_OUTDATED,
        WHAT_A_LATER_LEADER_CUT_OFF_WAS_TAKEN_FOR_LOST,
        LEAVES_WERE_LOST_WITH_THE_FIRST_SERVER,
        A_NEW_BUNDLE_CAME_WITH_AN_OLD_SVID,
        AN_AGENT_RENEWED_TOO_SELDOM_TO_KEEP_ITS_SVID,
        A_SNAPSHOT_TOOK_THE_LOG_FROM_UNDER_A_READER,
        AN_EXPIRED_AGENT_PAUSED_FOR_ITS_FAILED_RENEWALS,
        AN_AGENT_ASKED_A_MOMENT_TOO_EARLY_WHOM_TO_TRUST,
        A_SILENT_SERVER_HELD_UP_AN_AGENT,
        A_VALID_BUNDLE_THAT_VERIFIES_NOBODY_WAS_KEPT[0],
        A_VALID_BUNDLE_THAT_VERIFIES_NOBODY_WAS_KEPT[1],
        A_DEAD_SERVER_PUT_OFF_ANOTHER_BAN,
        AN_UNKNOWN_AUTHORITY_WAS_THE_ENTRYS_FAULT[0],
        AN_UNKNOWN_AUTHORITY_WAS_THE_ENTRYS_FAULT[1],
        A_CLOCK_BEHIND_COULD_NOT_USE_A_NEW_AUTHORITY[0],
        A_CLOCK_BEHIND_COULD_NOT_USE_A_NEW_AUTHORITY[1],
        TWO_ENTRIES_HAD_ONE_LOG_ID,
        A_LATE_RENEWAL_LOCKED_AN_AGENT_OUT,
        A_TOKEN_OUTLIVED_ITS_KEY,
        A_STREAM_ENDED_BEFORE_IT_TOLD_OF_A_REVOCATION,
        A_TOKEN_HAD_THE_PIN_OF_A_REPLACED_KEY,
    ]);
    let next = || seeds.lock().unwrap().pop();
    let run_some = || {
        while let Some(seed) = next() {
            let script = match seed {
                A_REJECTED_HANDSHAKE_HID_A_REVOCATION => "partner-faults",
                A_REMOVED_SERVER_CALLED_THE_UPSTREAM => "key-service-faults",
                _ => "faults",
            };
            print!("{}", simulate(seed, &["--script", script]));
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(run_some);
        }
    });
}

#[test]
fn a_partner_that_only_polls_follows_a_rotation_and_the_removal_of_a_server() {
    for seed in [1_000_000_000, 1_000_000_001] {
        let trace = simulate(seed, &["--script=partner-faults", "--calm", "--trace"]);
        let polls = trace.matches("polls server-");
        assert!(polls.count() > 3, "seed {seed}");
    }
}
