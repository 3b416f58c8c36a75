//! Nodes join without a token.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};

use chaos_tests::counterparts::{Counterpart, Moto, isolated};
use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::spire::{SpireAgent, SpireAgentTarget};
use chaos_tests::real_processes::wait::wait_until;
use mintmark_cloud::aws::{AwsClient, Region};
use mintmark_runtime::host::Host;
use serde_json::Value;

use crate::aws::cloud::{Cloud, PATIENCE, Vm, read, succeeded};

const AWS_IID: &str = "[attestation.aws_iid]\naccount_ids = [\"123456789012\"]\nTEST_CERTIFICATES";

fn agent_id(vm: &Vm) -> String {
    format!(
        "spiffe://example.org/spire/agent/aws_iid/123456789012/us-east-1/{}",
        vm.id
    )
}

fn agents(cloud: &Cloud) -> Vec<Value> {
    serde_json::from_value(cloud.json("mintmark agent list")).unwrap()
}

#[track_caller]
fn assert_has_selectors(agent: &Value, expected: &[&str]) {
    let selectors = agent["selectors"].as_array().unwrap();
    for selector in expected {
        assert!(
            selectors.iter().any(|one| one == selector),
            "{selector}: {agent}"
        );
    }
}

fn wait_for_log(cloud: &Cloud, vm: &Vm, text: &str) {
    wait_until(text, PATIENCE, || {
        cloud.agent_log(vm).contains(text).then_some(())
    });
}

#[test]
fn fifty_vms_join_with_one_line_that_predates_the_current_ca() {
    isolated(&[Counterpart::Moto], || {
        let cloud = Cloud::start(Moto::ACCOUNT, 50, AWS_IID);
        let line = cloud.user_data("aws_iid");
        cloud.on_server("mintmark authority rotate --kind x509 --wait");
        for command in indented_lines("docs/guides/cloud-vms.md", "Register workloads") {
            cloud.on_server(
                &command.replace("unix:user:www-data", &format!("unix:uid:{}", current_uid())),
            );
        }
        let line = format!("{line} --wait 10m");
        // moto serves one request at a time, so it would time out under all 50 on a busy machine.
        for wave in cloud.vms.chunks(5) {
            let booting: Vec<_> = wave
                .iter()
                .map(|vm| cloud.on_vm(vm, &line).spawn().unwrap())
                .collect();
            for child in booting {
                succeeded(&line, &child.wait_with_output().unwrap());
            }
        }
        let agents = agents(&cloud);
        assert_eq!(agents.len(), 50);
        for vm in &cloud.vms {
            let agent = agents.iter().find(|one| one["id"] == agent_id(vm)).unwrap();
            let role = "aws_iid:iamrole:arn:aws:iam::123456789012:role/web";
            assert_has_selectors(
                agent,
                &["aws_iid:tag:app:web", "aws_iid:sg:name:frontend", role],
            );
            let fetch = cloud.on_vm(vm, "mintmark x509 fetch").output().unwrap();
            assert!(succeeded("x509 fetch", &fetch).contains("spiffe://example.org/web"));
        }
        assert_eq!(cloud.finding("aws-iid")["severity"], "ok");
    });
}

/// Joins with a token, and checks that the agent never connects to the metadata service that its environment names.
fn assert_only_an_attestor_contacts_the_metadata_service(cloud: &Cloud, vm: &Vm) {
    let metadata = TcpListener::bind("127.0.0.1:0").unwrap();
    metadata.set_nonblocking(true).unwrap();
    let address = metadata.local_addr().unwrap().to_string();
    let run = |line: &str| {
        let mut command = cloud.on_vm(vm, line);
        command.env(
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            format!("http://{address}"),
        );
        command.env("GCE_METADATA_HOST", &address).output().unwrap()
    };
    let token = cloud.json("mintmark token create");
    let line = format!("{} --dir . -o json", token["command"].as_str().unwrap());
    let joined: Value = serde_json::from_str(&succeeded(&line, &run(&line))).unwrap();
    cloud.on_server(&format!(
        "mintmark entry create --parent-id {} --spiffe-id spiffe://example.org/a --selector unix:uid:{}",
        joined["id"],
        current_uid()
    ));
    wait_until("the workload has its SVID", PATIENCE, || {
        run("mintmark x509 fetch").status.success().then_some(())
    });
    assert!(!run("mintmark doctor -o json").stdout.is_empty());
    cloud.lose_disk(vm);
    assert_eq!(metadata.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    // The listener does detect an agent that has the attestor.
    run(&format!("{} --wait 1s", cloud.user_data("aws_iid")));
    wait_until("the agent connects", PATIENCE, || metadata.accept().ok());
    cloud.lose_disk(vm);
}

#[test]
fn a_vm_rejoins_after_losing_its_disk_unless_it_is_banned() {
    isolated(&[Counterpart::Moto], || {
        let cloud = Cloud::start(Moto::ACCOUNT, 1, AWS_IID);
        let (vm, line) = (&cloud.vms[0], cloud.user_data("aws_iid"));
        assert_only_an_attestor_contacts_the_metadata_service(&cloud, vm);
        for (mistake, expected) in [
            (
                format!("{line} --attestor-option endpoint=a"),
                "unknown key",
            ),
            (format!("{line} --token a"), "cannot be used with"),
        ] {
            let output = cloud.on_vm(vm, &mistake).output().unwrap();
            assert!(
                String::from_utf8_lossy(&output.stderr).contains(expected),
                "{output:?}"
            );
        }
        // An unavailable metadata service does not stop even an agent that can attest only once.
        let mut early = cloud.on_vm(
            vm,
            &format!("{line} --attestor-option fresh_evidence=false --wait 1s"),
        );
        early
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .output()
            .unwrap();
        wait_for_log(&cloud, vm, "disables the EC2 metadata service");
        assert!(!cloud.agent_log(vm).contains("MM-2021"));
        cloud.lose_disk(vm);

        assert_eq!(cloud.join(vm, &line), agent_id(vm));
        assert_eq!(cloud.join(vm, &line), agent_id(vm));
        let other = cloud.on_vm(vm, &cloud.user_data("tpm")).output().unwrap();
        assert!(
            String::from_utf8_lossy(&other.stderr).contains("attests with aws_iid"),
            "{other:?}"
        );

        cloud.lose_disk(vm);
        assert_eq!(cloud.join(vm, &line), agent_id(vm));
        cloud.lose_disk(vm);
        let replay = format!("{line} --attestor-option fresh_evidence=false");
        assert!(!cloud.on_vm(vm, &replay).output().unwrap().status.success());
        wait_for_log(&cloud, vm, "MM-1410");

        cloud.on_server(&format!("mintmark agent ban {}", agent_id(vm)));
        cloud.lose_disk(vm);
        assert!(!cloud.on_vm(vm, &line).output().unwrap().status.success());
        wait_for_log(&cloud, vm, "banned");
    });
}

#[test]
fn spires_agent_joins_once_until_it_is_readmitted() {
    isolated(&[Counterpart::Moto, Counterpart::SpireAgent], || {
        let cloud = Cloud::start(Moto::ACCOUNT, 1, AWS_IID);
        let vm = &cloud.vms[0];
        let server = SpireAgentTarget {
            address: cloud.api_address.parse().unwrap(),
            trust_domain: "example.org".to_owned(),
            bundle: cloud.folder.path().join("bundle.pem"),
        };
        std::fs::write(&server.bundle, cloud.on_server("mintmark bundle show")).unwrap();
        let attestor = format!(
            r#"NodeAttestor "aws_iid" {{ plugin_data {{ ec2_metadata_endpoint = "{}" }} }}"#,
            vm.metadata.url
        );
        let start = |disk: &str| {
            let folder = cloud.directory(disk);
            SpireAgent::start(&folder, &folder.join("api.sock"), &server, &attestor, &[])
        };
        start("first").stop();
        let agent = &agents(&cloud)[0];
        assert_eq!(agent["id"], agent_id(vm));
        assert_eq!(agent["can_reattest"], false);
        assert_has_selectors(agent, &["aws_iid:tag:app:web", "aws_iid:az:us-east-1a"]);

        assert!(catch_unwind(AssertUnwindSafe(|| start("second"))).is_err());
        let log = read(&cloud.directory("second").join("agent.log"));
        assert!(log.contains("mintmark agent readmit"), "{log}");
        cloud.on_server(&format!(
            "mintmark agent readmit aws_iid:123456789012/us-east-1/{}",
            vm.id
        ));
        start("third").stop();
        assert_eq!(cloud.join(vm, &cloud.user_data("aws_iid")), agent_id(vm));
    });
}

#[test]
fn another_account_joins_once_it_is_listed_and_its_role_is_assumed() {
    isolated(&[Counterpart::Moto], || {
        let cloud = Cloud::start("210987654321", 1, AWS_IID);
        let (vm, line) = (&cloud.vms[0], cloud.user_data("aws_iid"));
        assert!(
            !cloud
                .on_vm(vm, &format!("{line} --wait 1s"))
                .output()
                .unwrap()
                .status
                .success()
        );
        wait_for_log(&cloud, vm, "add it to attestation.aws_iid.account_ids");

        cloud.reconfigure(|text| text.replace("123456789012", "210987654321"));
        let finding = cloud.finding("aws-iid");
        assert!(
            finding["what"].as_str().unwrap().contains("assume_role"),
            "{finding}"
        );
        cloud.reconfigure(|text| format!("{text}assume_role = \"mintmark-describe\"\n"));
        assert_eq!(cloud.finding("aws-iid")["severity"], "ok");
        assert!(cloud.join(vm, &line).contains("/aws_iid/210987654321/"));
        assert_has_selectors(
            &agents(&cloud)[0],
            &["aws_iid:iamrole:arn:aws:iam::210987654321:role/web"],
        );

        let certificate = read(&cloud.certificate_file());
        std::fs::write(cloud.certificate_file(), "").unwrap();
        assert_eq!(cloud.finding("aws-certificates")["severity"], "warning");
        std::fs::write(cloud.certificate_file(), format!("\u{feff}{certificate}")).unwrap();
        assert!(
            !cloud
                .on_server("mintmark doctor -o json || true")
                .contains("aws-certificates")
        );
    });
}

#[test]
fn a_role_joins_once_it_is_listed_and_rejoins_unless_it_is_banned() {
    isolated(&[Counterpart::Moto], || {
        let table = "[attestation.aws_iam]\nroles = [\"arn:aws:iam::123456789012:role/db\"]";
        let cloud = Cloud::start(Moto::ACCOUNT, 1, table);
        let (vm, line) = (&cloud.vms[0], cloud.user_data("aws_iam"));
        assert!(
            !cloud
                .on_vm(vm, &format!("{line} --wait 1s"))
                .output()
                .unwrap()
                .status
                .success()
        );
        wait_for_log(&cloud, vm, "add its role to attestation.aws_iam.roles");
        cloud.reconfigure(|text| text.replace("role/db", "role/web"));
        assert_eq!(cloud.finding("aws-iam")["severity"], "ok");

        let is_reported = || {
            cloud
                .on_server("mintmark doctor -o json || true")
                .contains("\"attestors\"")
        };
        let create_alias = |id: &str, selector: &str| {
            cloud.on_server(&format!(
                "mintmark entry create --parent-id spiffe://example.org/spire/server \
                 --spiffe-id spiffe://example.org/node/web --entry-id {id} --selector {selector}"
            ))
        };
        // These fill the first page of aliases.
        cloud.on_server(
            "{ echo entries:; for i in $(seq 1000); do echo \"- {parent_id: 'spiffe://example.org/spire/server', \
             spiffe_id: 'spiffe://example.org/node/a$i', selectors: ['x509pop:subject:cn:a$i']}\"; done; } \
             >aliases.yaml && mintmark entry apply -f aliases.yaml",
        );
        create_alias("web-role", "aws_iam:account_id:123456789012");
        assert!(!is_reported());
        create_alias("web-tag", "aws_iid:tag:app:web");
        let advice = cloud.finding("attestors")["fix"].to_string();
        assert!(advice.contains("[attestation.aws_iid]"), "{advice}");
        cloud.reconfigure(|text| format!("{text}{AWS_IID}\n"));
        assert!(!is_reported());

        let id = format!(
            "spiffe://example.org/spire/agent/aws_iam/123456789012/web/{}",
            vm.id
        );
        assert_eq!(cloud.join(vm, &line), id);
        cloud.lose_disk(vm);
        assert_eq!(cloud.join(vm, &line), id);
        assert_ban_covers_both_methods(&cloud, vm, &id);
    });
}

fn assert_ban_covers_both_methods(cloud: &Cloud, vm: &Vm, id: &str) {
    let notes = cloud.on_server(&format!("mintmark agent ban {id} 2>&1"));
    assert!(notes.contains("not cover another session name"), "{notes}");
    for line in ["aws_iam", "aws_iid"].map(|method| cloud.user_data(method)) {
        cloud.lose_disk(vm);
        assert!(!cloud.on_vm(vm, &line).output().unwrap().status.success());
        wait_for_log(cloud, vm, "then restart the agent");
    }
    let doctor = cloud.on_vm(vm, "mintmark doctor -o json").output().unwrap();
    let findings = String::from_utf8_lossy(&doctor.stdout);
    assert!(findings.contains("lift any ban with"), "{findings}");
    cloud.on_server(&format!("mintmark agent delete {id}"));
    assert_eq!(cloud.join(vm, &cloud.user_data("aws_iid")), agent_id(vm));
}

#[test]
fn ec2_reports_terminated_and_forgotten_instances() {
    isolated(&[Counterpart::Moto], || {
        let cloud = Cloud::start(Moto::ACCOUNT, 2, AWS_IID);
        let ids: [&str; 3] = [&cloud.vms[0].id, &cloud.vms[1].id, "i-0123456789abcdef0"];
        cloud.moto.python(&format!(
            "client('ec2').terminate_instances(InstanceIds=[{:?}])",
            ids[1]
        ));
        let client = AwsClient::new(
            &Host::os(),
            &cloud.server_environment().into_iter().collect(),
        );
        let region = Region::parse(Moto::REGION).unwrap();
        let listed = cloud
            .runtime
            .block_on(client.describe_instances(&region, &ids))
            .unwrap();
        let state = |id: &str| {
            listed
                .iter()
                .find(|one| one.id == id)
                .map(|one| one.state.as_str())
        };
        assert_eq!(ids.map(state), [Some("running"), Some("terminated"), None]);
        let forgotten = cloud
            .runtime
            .block_on(client.nonexistent_instances(&region, &ids[2..]));
        assert_eq!(forgotten.unwrap(), ids[2..]);
    });
}
