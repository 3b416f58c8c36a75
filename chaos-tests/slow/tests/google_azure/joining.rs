//! VMs join without a token.

use std::panic::{AssertUnwindSafe, catch_unwind};

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::machine::commands;
use chaos_tests::real_processes::spire::{SpireAgent, SpireAgentTarget};
use chaos_tests::real_processes::wait::wait_until;
use mintmark_cloud::azure::testing::SUBSCRIPTION;

use crate::google_azure::site::{Cloud, PATIENCE, Site, Vm};

fn wait_until_served(site: &Site, vm: &Vm) {
    let fetch = "mintmark x509 fetch | grep -q spiffe://example.org/web";
    wait_until("the workload has its SVID", PATIENCE, || {
        site.succeeds(&vm.name, fetch).then_some(())
    });
}

fn register_workloads(site: &Site) {
    let user = format!("unix:uid:{}", current_uid());
    for command in site.cloud.guide("Register workloads") {
        site.on_server(&command.replace("unix:user:www-data", &user));
    }
}

fn count_events(site: &Site, action: &str) -> usize {
    let events = site.on_server("mintmark audit tail --from 0 -o json");
    let events = events
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    events
        .filter(|event| event["action"] == action && event["decision"] == "accepted")
        .count()
}

fn join_lose_disk_and_ban(cloud: Cloud) {
    let site = Site::with_attestor(cloud);
    register_workloads(&site);
    let vms = [1, 2, 3].map(|number| site.launch(number));
    for vm in &vms {
        site.join(vm);
        wait_until_served(&site, vm);
    }
    assert_eq!(
        site.json("mintmark agent list").as_array().unwrap().len(),
        3
    );

    let vm = &vms[0];
    site.lose_disk(vm);
    site.join(vm);
    wait_until_served(&site, vm);
    assert_eq!(count_events(&site, "agent.replace-key"), 1);

    site.on_server(&format!("mintmark agent ban {}", vm.agent_id));
    site.lose_disk(vm);
    site.fails_to_join(vm, "banned");
    wait_until_served(&site, &vms[1]);
}

#[test]
fn a_google_vm_joins_by_the_guide_and_rejoins_without_its_disk_unless_it_is_banned() {
    isolated(&[], || join_lose_disk_and_ban(Cloud::Google));
}

#[test]
fn an_azure_vm_joins_by_the_guide_and_rejoins_without_its_disk_unless_it_is_banned() {
    isolated(&[], || join_lose_disk_and_ban(Cloud::Azure));
}

/// A VM waits while it is not allowed or the API denies access, and joins once the advice is followed.
fn follow_advice(cloud: Cloud) {
    let (id, ours, other) = match cloud {
        Cloud::Google => ("gcp-iit", "shop-prod", "shop-test"),
        Cloud::Azure => (
            "azure-imds",
            SUBSCRIPTION,
            "99999999-9999-4999-8999-999999999999",
        ),
    };
    let site = Site::with_attestor(cloud);
    register_workloads(&site);
    let deny = |status| {
        site.google.state().compute_status = status;
        site.azure.state().api_status = status;
    };
    let vm = site.launch(1);
    site.reconfigure(|text| text.replace(ours, other));
    site.fails_to_join(&vm, "is not allowed");

    deny(Some(403));
    site.reconfigure(|text| text.replace(other, ours));
    site.lose_disk(&vm);
    site.fails_to_join(&vm, "grant the server");
    assert_eq!(site.finding(id).unwrap()["severity"], "warning");
    deny(None);
    assert_eq!(site.finding(id).unwrap()["severity"], "ok");
    wait_until_served(&site, &vm);
}

#[test]
fn a_google_vm_joins_once_its_project_is_listed_and_readable() {
    isolated(&[], || follow_advice(Cloud::Google));
}

#[test]
fn an_azure_vm_joins_once_its_subscription_is_listed_and_readable() {
    isolated(&[], || follow_advice(Cloud::Azure));
}

#[test]
fn doctor_reports_an_unusable_azure_root_which_is_repaired_without_a_restart() {
    isolated(&[], || {
        let site = Site::with_attestor(Cloud::Azure);
        register_workloads(&site);
        let vm = site.launch(1);
        site.write("azure.pem", "<html>Not found</html>");
        assert_eq!(
            site.finding("machine-authorities").unwrap()["severity"],
            "warning"
        );
        site.fails_to_join(&vm, "contains no certificate");
        site.write("azure.pem", &site.azure.pki.root_pem.replace('\n', "\r\n"));
        assert_eq!(site.finding("machine-authorities"), None);
        wait_until_served(&site, &vm);
    });
}

#[test]
fn spires_google_agent_joins_once_until_it_is_readmitted() {
    isolated(&[Counterpart::SpireAgent], || {
        let site = Site::with_attestor(Cloud::Google);
        site.reconfigure(|text| text.replace("require_fresh_evidence = true", ""));
        let vm = site.launch(1);
        site.write("bundle.pem", &site.on_server("mintmark bundle show"));
        let server = SpireAgentTarget {
            address: site.api_address.parse().unwrap(),
            trust_domain: "example.org".to_owned(),
            bundle: site.path("bundle.pem"),
        };
        let host = vm.metadata.url.strip_prefix("http://").unwrap();
        let attestor = format!(
            r#"NodeAttestor "gcp_iit" {{ plugin_data {{ identity_token_host = "{host}" }} }}"#
        );
        let start = |disk: &str| {
            let folder = site.directory(disk);
            SpireAgent::start(&folder, &folder.join("api.sock"), &server, &attestor, &[])
        };
        start("first").stop();
        let agent = &site.json("mintmark agent list")[0];
        assert_eq!(agent["id"], vm.agent_id);
        assert_eq!(agent["can_reattest"], false);
        for selector in [
            "gcp_iit:project-id:shop-prod",
            "gcp_iit:tag:http-server",
            "gcp_iit:label:env:prod",
        ] {
            assert!(
                agent["selectors"]
                    .as_array()
                    .unwrap()
                    .contains(&selector.into()),
                "{agent}"
            );
        }

        assert!(catch_unwind(AssertUnwindSafe(|| start("second"))).is_err());
        let log = site.read("second/agent.log");
        let refusal = log
            .lines()
            .find(|line| line.contains("mintmark agent readmit"));
        site.on_server(commands(refusal.expect(&log))[0]);
        start("third").stop();

        // Mintmark's agent takes over the node, with the same ID.
        site.join(&vm);
        assert_eq!(
            site.json("mintmark agent list").as_array().unwrap().len(),
            1
        );
    });
}
