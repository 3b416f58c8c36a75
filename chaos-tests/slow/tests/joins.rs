//! The rules that all cloud attestors share, with real servers and agents and a fake AWS.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests"
)]

mod site;

use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::wait::wait_until;

use self::site::{AGENT, Evidence, INSTANCE, PATIENCE, Site};

const REPLACED: &str = "agent.replace-key";

#[test]
fn a_vm_whose_document_was_used_rejoins_by_the_advised_command() {
    isolated(&[], || {
        let mut site = Site::start(1, "");
        site.start_new_agent(Evidence::Replayable);
        site.wait_until_served(true);

        site.start_new_agent(Evidence::Replayable);
        site.follow_advice("MM-1410");
        site.start_agent();
        site.wait_until_served(true);

        // The agent keeps its directory, with its record of the eviction.
        site.json(&format!("agent evict {AGENT}"));
        site.wait_for_agent_exit();
        site.cluster.kill("server-1");
        site.cluster.start("server-1");
        site.start_agent();
        site.follow_advice("MM-1410");
        site.start_agent();
        site.wait_until_served(true);
        assert_eq!(site.count_events("instance.readmit"), 2);
        assert_eq!(site.count_events(REPLACED), 0);
    });
}

#[test]
fn only_a_lost_key_is_audited_as_replaced() {
    isolated(&[], || {
        let mut site = Site::start(1, "");
        site.json("cluster settings --ttl-agent-svid 10s");
        site.start_new_agent(Evidence::Fresh);
        site.wait_for_attestations(3);
        // The SVID expires while the machine is off.
        site.cluster.stop("agent");
        std::thread::sleep(Duration::from_secs(12));
        let before = site.count_events("agent.attest");
        site.start_agent();
        site.wait_for_attestations(before + 2);
        assert_eq!(site.count_events(REPLACED), 0);

        site.start_new_agent(Evidence::Fresh);
        site.wait_until_served(true);
        assert_eq!(site.count_events(REPLACED), 1);

        site.start_new_agent(Evidence::Replayable);
        site.wait_for_log("cannot be replaced using");
        site.json(&format!("agent ban {AGENT}"));
        site.start_new_agent(Evidence::Fresh);
        site.wait_for_log("banned");
        assert_eq!(site.count_events(REPLACED), 1);
    });
}

#[test]
fn after_a_restore_a_used_document_stays_used_and_fresh_agents_return() {
    isolated(&[], || {
        let mut site = Site::start(1, "");
        let key = site.json("backup keygen key.txt");
        let recipient = key["recipient"].as_str().unwrap();
        site.json(&format!("backup create old.age --recipient {recipient}"));
        site.start_new_agent(Evidence::Fresh);
        site.wait_until_served(true);
        site.cluster.stop("agent");
        let events = site.run("audit tail --from 0 -o json");
        std::fs::write(site.cluster.directory().join("events.jsonl"), events).unwrap();
        let restore = |site: &mut Site| {
            site.cluster.kill("server-1");
            site.cluster.delete_data("server-1");
            site.json("backup restore old.age --identity key.txt --config config/server-1.toml --audit events.jsonl");
            site.cluster.start("server-1");
            site.cluster
                .run_json_until_success(None, &["agent", "list"]);
        };

        restore(&mut site);
        let before = site.count_events("agent.attest");
        site.start_agent();
        site.wait_for_attestations(before + 1);
        site.wait_until_served(true);
        site.cluster.stop("agent");

        restore(&mut site);
        site.start_new_agent(Evidence::Replayable);
        site.wait_for_log(&format!("mintmark agent readmit {INSTANCE}"));
    });
}

#[test]
fn a_vm_waits_until_the_upgrade_from_0_3_is_finished() {
    isolated(&[Counterpart::Release03], || {
        let mut site = Site::create(&Counterpart::Release03.program(), 2);
        site.cluster.start("server-2");
        site.upgrade("server-1", "");
        site.cluster.set_command_binary(mintmark_binary());
        site.create_entries();
        // The old server would only report that it lacks the method.
        site.cluster.edit_config("agent", |text| {
            let mut config: toml::Table = text.parse().unwrap();
            config["server_addresses"]
                .as_array_mut()
                .unwrap()
                .truncate(1);
            config.to_string()
        });
        site.start_new_agent(Evidence::Fresh);
        site.wait_for_log("MM-1219");
        let enrolment = ["tpm", "create", &"ab".repeat(32)];
        let refused = site.cluster.run_json_on(Some("server-1"), &enrolment);
        assert_eq!(refused, None);
        site.cluster.wait_until_issuing(Some("server-2"));

        site.cluster.stop("server-2");
        site.upgrade("server-2", "");
        let finish = ["cluster", "finish-upgrade"];
        site.cluster.run_json_until_success(None, &finish);
        site.wait_until_served(true);
    });
}

#[test]
fn the_leader_evicts_the_agent_of_a_terminated_vm() {
    isolated(&[], || {
        let servers = ["server-1", "server-2", "server-3"];
        let mut site = Site::start(servers.len(), "prune_terminated = true");
        site.start_new_agent(Evidence::Replayable);
        site.wait_until_served(true);
        site.terminate_vm();
        // Younger agents are not checked. A restart brings the next round forward.
        std::thread::sleep(Duration::from_secs(300));
        let restart = |site: &mut Site| {
            servers.iter().for_each(|name| site.cluster.kill(name));
            servers.iter().for_each(|name| site.cluster.start(name));
        };

        site.aws.state().failure = Some(("DescribeInstances", 403, "UnauthorizedOperation"));
        restart(&mut site);
        let failed = |site: &Site, name| site.cluster.log_of(name).contains("cannot check for");
        wait_until("a round fails", PATIENCE, || {
            servers.iter().find(|name| failed(&site, name))
        });
        assert!(site.cluster.agents().contains(AGENT));
        wait_until("doctor reports it", PATIENCE, || {
            site.run("doctor")
                .contains("UnauthorizedOperation")
                .then_some(())
        });
        assert_eq!(servers.iter().filter(|name| failed(&site, name)).count(), 1);

        site.aws.state().failure = None;
        restart(&mut site);
        wait_until("the agent is evicted", PATIENCE, || {
            (!site.cluster.agents().contains(AGENT)).then_some(())
        });
        site.wait_until_served(false);
    });
}
