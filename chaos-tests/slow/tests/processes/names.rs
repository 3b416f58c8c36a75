//! Tables show names and durations as users know them, commands accept those names, and resources can be shown and
//! updated. The steps share one cluster.

use std::process::Output;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, person, refused, words};
use chaos_tests::real_processes::remote_user::RemoteUser;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::{Value, json};

fn run(dev: &DevCluster, line: &str) -> Value {
    dev.json(&words(line))
}

/// Asserts that a command succeeded and printed all of `parts`, and returns its output.
#[track_caller]
fn shows(output: Output, parts: &[&str]) -> String {
    assert_eq!(code(&output), 0, "{}", complaint(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    for part in parts {
        assert!(text.contains(part), "{part} is missing from:\n{text}");
    }
    text
}

#[track_caller]
fn prints(dev: &DevCluster, line: &str, parts: &[&str]) -> String {
    shows(dev.run(&words(line)), parts)
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_shown_and_accepted_and_resources_can_be_shown_and_updated() {
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    let dev = DevCluster::start(&["--trust-domain", "example.test"]);
    run(&dev, "cluster finish-upgrade");
    agents_and_parents_have_names(&dev);
    durations_keep_their_days(&dev);
    show_prints_one_item_of_the_list(&dev);
    update_keeps_unspecified_fields(&dev);
    an_update_tests_the_bundle_endpoint(&dev);
    // Keys require governance.
    refused(&dev, &["key", "delete", "nope"], 6, "MM-1343");

    run(&dev, "governance enable --who oidc:group:admnis");
    let enable = words("governance enable --who oidc:group:admins");
    refused(&dev, &enable, 6, "mintmark grant create");
    let mistyped = dev.run(&words("governance enable --who oidc:grup:admins"));
    assert!(complaint(&mistyped).contains("no operator can match oidc:grup:admins"));
    run(&dev, "grant create --who oidc:group:admins --role admin");
    run(
        &dev,
        "grant create --who oidc:group:lab --role developer --scope /lab",
    );
    let oidc = format!(
        "--oidc-issuer {} --oidc-client-id {CLIENT_ID}",
        provider.issuer
    );
    run(&dev, &format!("cluster settings {oidc}"));
    let grace = person(&dev, &provider, "grace", "admins");
    let lin = person(&dev, &provider, "lin", "lab");
    keys_are_known_by_their_labels(&dev);
    unknown_names_keep_the_exit_codes_of_release_0_3(&dev);
    a_context_keeps_its_identity_unless_given_a_valid_one(&dev, &lin);
    contexts_and_delegations_can_be_updated(&dev, &grace);
    operators_have_names(&dev, &grace, &lin);
}

fn agents_and_parents_have_names(dev: &DevCluster) {
    let agent = run(dev, "agent list")[0]["id"].clone();
    let agent = agent.as_str().unwrap();
    let uuid = agent.rsplit('/').next().unwrap();
    assert_eq!(run(dev, &format!("agent show {uuid}"))["id"], agent);
    for (parent, id) in [
        ("agent:node/dev", agent),
        ("/node/dev", "spiffe://example.test/node/dev"),
    ] {
        let entry = "--spiffe-id spiffe://example.test/lab/web --selector unix:uid:7";
        let created = run(dev, &format!("entry create --parent-id {parent} {entry}"));
        assert_eq!(created["parent_id"], id);
        let list = format!("entry list --parent-id {parent} --selector unix:uid:7");
        let table = prints(dev, &list, &["PARENT", &format!("  {parent}\n")]);
        assert_eq!(table.lines().count(), 2, "{table}");
    }
    prints(dev, "entry list --parent-id node/dev", &["/lab/web"]);
    prints(dev, "audit list --spiffe-id /lab/web", &["entry.create"]);
    let without_scheme = words("entry list --spiffe-id example.test/lab/web");
    refused(dev, &without_scheme, 2, "MM-3203");
    prints(dev, "entry list -o wide", &[&format!("{agent} (node/dev)")]);
    let workload = dev.endpoints().workload_spiffe_id;
    prints(
        dev,
        &format!("audit who-held {workload}"),
        &["  node/dev  "],
    );
    let issued = "audit list --action x509.issue --agent node/dev --latest 1";
    assert!(!prints(dev, issued, &[" node/dev"]).contains(agent));
    prints(dev, &format!("{issued} -o json"), &[agent]);
}

fn durations_keep_their_days(dev: &DevCluster) {
    prints(dev, "cluster settings --ca-ttl 90d", &["90d (was "]);
    prints(dev, "cluster status", &["ttl.ca = 90d"]);
    let (spiffe_id, entry) = dev.register("db", &["--x509-svid-ttl", "7d"]);
    prints(dev, &format!("entry show {entry}"), &["  7d\n"]);
    let file = dev.directory().join("password");
    std::fs::write(&file, "example").unwrap();
    let create = format!(
        "secret create db --rotate-every 90d --file {}",
        file.display()
    );
    prints(dev, &create, &["  90d\n"]);
    let allowed = run(dev, &format!("secret allow db {spiffe_id}"));
    assert_eq!(allowed["entry_ids"], json!([entry]));
    prints(dev, "secret show db", &[&format!("{entry} ({spiffe_id})")]);
}

fn show_prints_one_item_of_the_list(dev: &DevCluster) {
    let alias = "spiffe://example.test/node/new";
    let token = run(dev, &format!("token create --spiffe-id {alias}"));
    assert_eq!(run(dev, &format!("token show {alias}"))["id"], token["id"]);
    assert_eq!(run(dev, "token show node/new")["id"], token["id"]);
    let shown = prints(
        dev,
        &format!("token show {alias}"),
        &["node alias", "unused"],
    );
    assert!(!shown.contains(token["token"].as_str().unwrap()));
    run(dev, &format!("token delete {alias}"));
    refused(dev, &["token", "show", alias], 3, "MM-3955");

    let authority = run(dev, "authority list")[0]["id"].clone();
    let start = authority.as_str().unwrap().get(..12).unwrap();
    assert_eq!(
        run(dev, &format!("authority show {start}"))["id"],
        authority
    );

    let event = run(dev, "audit list --action entry.create --latest 1");
    let show = format!("audit show {}", event["index"]);
    assert_eq!(run(dev, &show), event);
    prints(dev, &show, &["entry.create", "spiffe://example.test/db"]);
    refused(dev, &["audit", "show", "999999"], 3, "MM-3955");
}

fn update_keeps_unspecified_fields(dev: &DevCluster) {
    run(
        dev,
        "issuer create ci --platform other --url https://ci.test --owner-claim project --claim branch",
    );
    run(dev, "issuer update ci --audience deployments");
    let issuer = run(dev, "issuer show ci");
    assert_eq!(issuer["audience"], "deployments");
    assert_eq!(issuer["url"], "https://ci.test");
    assert!(issuer["owner_selectors"].to_string().contains("project"));
    assert_eq!(issuer["claims"], json!(["branch"]));
    prints(dev, "issuer show ci", &["owner claims", "branch"]);
    assert_eq!(run(dev, "issuer update ci --claim=")["claims"], Value::Null);
    let issuer = run(dev, "issuer update ci --platform kubernetes");
    assert_eq!(issuer["platform"], "kubernetes");
    refused(dev, &["issuer", "update", "github"], 3, "MM-3955");

    run(
        dev,
        "kubernetes create east --namespace agents --dns-suffix east.test",
    );
    let cluster = run(dev, "kubernetes update east --scope /shop");
    assert_eq!(cluster["identities"], json!(["/shop"]));
    assert_eq!(cluster["dns_suffixes"], json!(["east.test"]));
    assert_eq!(cluster["namespace"], "agents");
    let cluster = run(dev, "kubernetes update east --dns-suffix=");
    assert_eq!(cluster["dns_suffixes"], json!([]));
    refused(dev, &["kubernetes", "update", "west"], 3, "MM-3851");

    let bundle = dev.endpoints().bundle;
    let partner = format!("partner.test --bundle {}", bundle.display());
    let update = format!("federation update {partner}");
    refused(dev, &words(&update), 3, "partner.test");
    run(dev, &format!("federation create {partner}"));
    assert_eq!(run(dev, &update)["trust_domain"], "partner.test");
}

fn an_update_tests_the_bundle_endpoint(dev: &DevCluster) {
    // The API does not present this ID, so every fetch fails.
    let url = format!("https://{}/", dev.endpoints().servers[0].api);
    let endpoint = format!("--url {url} --profile https_spiffe");
    for flags in [
        format!("{endpoint} --endpoint-id spiffe://partner.test/a"),
        "--endpoint-id spiffe://partner.test/b".to_owned(),
    ] {
        let output = dev.run(&words(&format!("federation update partner.test {flags}")));
        assert!(complaint(&output).contains("MM-1390"), "{output:?}");
    }
    let bundle = dev.endpoints().bundle;
    let update = format!(
        "federation update partner.test --bundle {}",
        bundle.display()
    );
    let updated = run(dev, &update);
    assert_eq!(updated["state"], "failing");
    assert_eq!(updated["url"], url);
    assert_eq!(updated["endpoint_id"], "spiffe://partner.test/b");
    run(dev, "federation delete partner.test");
}

fn unknown_names_keep_the_exit_codes_of_release_0_3(dev: &DevCluster) {
    let absent = "0".repeat(32);
    for (command, for_a_name) in [
        ("key revoke", 2),
        ("key rotate --ttl 1d", 2),
        ("operator suspend", 2),
        ("operator resume", 2),
        ("grant show", 2),
        ("grant delete", 2),
        ("authenticator withdraw", 3),
    ] {
        for (input, exit) in [("nope", for_a_name), ("0000abcd", for_a_name), (&absent, 3)] {
            refused(dev, &words(&format!("{command} {input}")), exit, "MM-");
        }
    }
    refused(dev, &["operator", "erase-name", "nope"], 2, "MM-3004");
    refused(dev, &["agent", "ban", "nope"], 2, "MM-3203");
    refused(dev, &["key", "delete", "nope"], 2, "mintmark key list");
}

fn a_context_keeps_its_identity_unless_given_a_valid_one(dev: &DevCluster, user: &RemoteUser) {
    let show = || user.json(&words("context show prod"));
    let before = show();
    let directory = user.home().join("tls");
    let directory = directory.to_str().unwrap();
    let update = ["context", "update", "prod", "--identity", directory];
    user.run_refused(&update, 2, &["MM-3622"]);
    let mut inherited = user.command(&words("context update prod"));
    inherited.env("MINTMARK_IDENTITY", directory);
    inherited.env("MINTMARK_SERVER", &dev.endpoints().servers[0].api);
    shows(inherited.output().unwrap(), &[]);
    assert_eq!(show(), before);

    let mint = "x509 mint --spiffe-id spiffe://example.test/ops";
    run(dev, &format!("{mint} --write {directory}"));
    assert_eq!(user.json(&update)["identity"], directory);
    assert_eq!(user.json(&words("context update prod --identity=")), before);
}

fn keys_are_known_by_their_labels(dev: &DevCluster) {
    let key = run(dev, "key create deployments --ttl 30d");
    let selector = key["selector"].as_str().unwrap();
    assert_eq!(run(dev, "key show deployments")["id"], key["id"]);
    let create = format!("grant create --who {selector} --role auditor --review-by 90d");
    let grant = run(dev, &create);
    prints(dev, "grant list", &[&format!("{selector} (deployments)")]);
    let id = grant["id"].as_str().unwrap();
    let mut updated = run(dev, &format!("grant update {id} --expires-at 8h"));
    assert!(updated.as_object_mut().unwrap().remove("until").is_some());
    assert_eq!(updated, grant);
    let end = id.get(24..).unwrap();
    let permanent = run(dev, &format!("grant update {end} --expires-at never"));
    assert_eq!(permanent, grant);
    assert_eq!(run(dev, &format!("grant show {end}")), grant);
    assert_eq!(run(dev, &format!("grant delete {end}"))["deleted"][0], id);

    let twin = run(dev, "key create deployments --ttl 30d");
    refused(dev, &["key", "delete", "deployments"], 2, "MM-3210");
    run(dev, &format!("key delete {}", twin["id"].as_str().unwrap()));
    assert_eq!(run(dev, "key delete deployments")["revoked"], key["id"]);
}

fn contexts_and_delegations_can_be_updated(dev: &DevCluster, grace: &RemoteUser) {
    let before = grace.json(&words("context show prod"));
    let api = &dev.endpoints().servers[0].api;
    assert_eq!(grace.json(&words("context update prod")), before);
    let moved = grace.json(&["context", "update", "prod", "--server", api]);
    assert_eq!(
        (&moved["servers"], &moved["pin"]),
        (&json!([api]), &before["pin"])
    );

    let delegation =
        |verb: &str, flags: &str| format!("delegation {verb} spiffe://example.test/db{flags}");
    let send = |verb, flags| grace.json(&words(&delegation(verb, flags)));
    let created = send("create", " --audience mail --expires-at 1h");
    let updated = send("update", " --expires-at 2h");
    assert!(updated["until"].as_str() > created["until"].as_str());
    assert_eq!(updated["entry_ids"], created["entry_ids"]);
    assert_eq!(send("show", "")["until"], updated["until"]);
    send("create", " --audience chat");
    grace.run_refused(&words(&delegation("show", "")), 2, &["MM-3210", "chat"]);
    assert_eq!(send("show", " --audience mail")["until"], updated["until"]);
}

fn operators_have_names(dev: &DevCluster, grace: &RemoteUser, lin: &RemoteUser) {
    let id = run(dev, "operator show grace")["id"].clone();
    let id = id.as_str().unwrap();
    let entry =
        "--parent-id /node/dev --spiffe-id spiffe://example.test/lab/job --selector unix:uid:8";
    grace.json(&words(&format!("entry create {entry}")));
    let by_grace = "audit list --actor grace --action entry.create";
    assert!(!prints(dev, by_grace, &["by grace\n"]).contains(id));
    prints(
        dev,
        &format!("{by_grace} -o wide"),
        &[&format!("{id} (grace)")],
    );
    let sign_ins = prints(dev, "audit list --action operator.*", &[" grace", " lin"]);
    assert!(!sign_ins.contains("nobody"), "{sign_ins}");

    run(dev, "governance approvals --require 1");
    let mut waiting = lin.command(&words("request elevate --role auditor"));
    let mut waiting = waiting.stderr(std::process::Stdio::null()).spawn().unwrap();
    let request = open_request(dev);
    prints(dev, "request list", &["ASKED BY", "  lin\n"]);
    // A developer may not list names, but knows their own.
    shows(lin.run(&words("request list")), &["  lin\n"]);
    shows(
        grace.run(&["request", "deny", &request]),
        &["(lin)", "(grace)"],
    );
    assert!(!waiting.wait().unwrap().success());

    changing_an_endpoint_needs_one_request(dev, grace);

    assert!(!prints(dev, "audit list --denied", &[]).contains("ListNames"));
    assert_eq!(run(dev, "operator suspend lin")["state"], "suspended");
    refused(dev, &["operator", "suspend", "linn"], 2, "MM-3004");
    refused(dev, &["authenticator", "show", "laptop"], 3, "MM-3955");
}

fn changing_an_endpoint_needs_one_request(dev: &DevCluster, admin: &RemoteUser) {
    let line = |verb: &str, port: u16| {
        format!("federation {verb} moved.test --profile https_web --url https://127.0.0.1:{port}/")
    };
    // The federation is saved although nothing listens.
    assert!(complaint(&dev.run(&words(&line("create", 1)))).contains("MM-1390"));
    for (verb, port) in [("update", 2), ("create", 3)] {
        let mut command = admin.command(&words(&line(verb, port)));
        let waiting = command
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let request = open_request(dev);
        prints(
            dev,
            &format!("request show {request}"),
            &[&format!("127.0.0.1:{port}")],
        );
        shows(admin.run(&["request", "deny", &request]), &[]);
        let said = complaint(&waiting.wait_with_output().unwrap());
        assert!(said.contains("cannot update the federation"), "{said}");
    }
}

/// Waits until an approval request is open, and returns its ID.
fn open_request(dev: &DevCluster) -> String {
    chaos_tests::real_processes::wait::wait_until("a request", PATIENCE, || {
        let requests = run(dev, "request list");
        requests[0]["id"].as_str().map(str::to_owned)
    })
}
