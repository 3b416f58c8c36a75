//! Operators on other machines who are kept out.

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::{init_cluster, wait};

use crate::advice::advised_commands;

/// Returns the commands advised to this user when a command fails with this code.
fn next(far: &RemoteUser, line: &[&str], code: &str) -> Vec<String> {
    let output = far.run(line);
    assert!(!output.status.success(), "{line:?}");
    advised_commands(&String::from_utf8(output.stderr).unwrap(), code)
}

#[test]
fn a_suspended_operator_and_one_without_a_role_or_a_key_come_back() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    let server = Machine::at(dev.directory());
    server.runs("mintmark governance enable --who oidc:group:admins");
    let list = ["entry", "list"];
    let invite = next(&far, &["entry", "list", "--context", "prod"], "MM-3620");
    assert!(invite.contains(&"mintmark context invite".to_owned()));
    let line = invitation_arguments(&dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(next(&far, &list, "MM-3622").contains(&"mintmark login".to_owned()));
    let file = far.home().join("deploy.key");
    let file = file.to_str().unwrap();
    let create = ["key", "create", "deployments", "--ttl", "1d", "--write"];
    let made = dev.json(&[&create[..], &[file]].concat());
    let selector = made["selector"].as_str().unwrap();
    let sign_in = ["login", "--api-key-file", file];

    let grant = next(&far, &sign_in, "MM-1340").remove(0);
    let grant = grant.replace("SELECTOR", selector);
    server.runs(&grant.replace("ROLE", "auditor"));
    far.json(&sign_in);
    far.json(&list);

    let operators = dev.json(&["operator", "list"]);
    let id = operators[0]["id"].as_str().unwrap();
    server.runs(&format!("mintmark operator suspend {id}"));
    let resume = next(&far, &list, "MM-1341").remove(0);
    server.runs(&resume.replace("OPERATOR_ID", id));
    assert_eq!(next(&far, &list, "MM-1342"), ["mintmark login"]);
    far.json(&sign_in);
    far.json(&list);

    // Another operator rotated the key's secret.
    let key = made["id"].as_str().unwrap();
    server.runs(&format!("mintmark key rotate {key} --ttl 1d --overlap 0"));
    let commands = next(&far, &sign_in, "MM-1354");
    assert!(server.runs(&commands[0]).contains(key));
    std::fs::remove_file(file).unwrap();
    let rotate = commands[1].replace("ID", key);
    server.runs(&format!("{rotate} --write {file}"));
    far.json(&sign_in);

    let session = far.home().join("mintmark/contexts/prod/session.json");
    let expired = r#"{"certificate":"","private_key":"","until":0}"#;
    std::fs::write(session, expired).unwrap();
    assert_eq!(next(&far, &list, "MM-3631"), ["mintmark login"]);
    far.json(&sign_in);
    far.json(&list);
}

#[test]
fn a_signed_in_operator_learns_which_servers_the_quorum_lacks() {
    let mut cluster = init_cluster::start_cluster(&["server-1", "server-2"]);
    let server = crate::advice::machine(&cluster, "server-1");
    server.runs("mintmark governance enable --who oidc:group:admins");
    let invitation = cluster.run_json_until_success(None, &["context", "invite", "--name", "prod"]);
    let [auditor, tenant] = ["auditor", "tenant --scope /team"].map(|role| {
        let user = RemoteUser::create();
        let file = user.home().join("key").display().to_string();
        let key = cluster.run_json_until_success(
            None,
            &["key", "create", "tool", "--ttl", "1d", "--write", &file],
        );
        server.runs(&format!(
            "mintmark grant create --who {} --role {role}",
            key["selector"]
        ));
        user.json(&Vec::from_iter(
            invitation["command"].as_str().unwrap().split(' ').skip(1),
        ));
        user.json(&["login", "--api-key-file", &file]);
        user
    });
    cluster.kill("server-2");
    // At first, the server can still confirm the role, and returns its ordinary status.
    let report = wait::wait_until("doctor names the server", WAIT_MAX, || {
        let report = String::from_utf8(auditor.run(&["doctor"]).stdout).unwrap();
        report.contains("fix: start the servers").then_some(report)
    });
    assert!(report.contains("it cannot reach server-2"), "{report}");
    assert_eq!(
        next(&auditor, &["cluster", "status"], "MM-1322")[0],
        "mintmark doctor"
    );
    server.is_told("quorum", "critical");
    for consistency in ["local", "linearizable"] {
        let refused = tenant.run(&["entry", "list", "--consistency", consistency]);
        let error = String::from_utf8(refused.stderr).unwrap();
        assert!(
            error.contains("MM-1322") && !error.contains("server-2"),
            "{error}"
        );
    }
    cluster.start("server-2");
    wait::wait_until("the role works again", WAIT_MAX, || {
        auditor
            .run(&["cluster", "status"])
            .status
            .success()
            .then_some(())
    });
}
