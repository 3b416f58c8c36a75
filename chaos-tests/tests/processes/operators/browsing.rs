//! `mintmark ui`: who is let in, what the page answers, and how far an operator sees.

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::status_page::{
    HOSTILE_HINTS, register_hostile_entries, send_request,
};
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::wait;

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn the_page_answers_questions_to_the_browser_that_was_let_in() {
    let dev = DevCluster::start(&[]);
    register_hostile_entries(&dev);
    let page = UiPage::open(dev.command(&["ui"]));
    only_its_browser_is_answered(&page);
    it_is_read_only_and_loads_nothing_from_elsewhere(&page);
    a_port_that_is_taken_is_refused(&dev, &page);

    let domain = dev.endpoints().trust_domain;
    let own = dev.endpoints().workload_spiffe_id;
    let process = format!("why?subject={}", std::process::id());
    let answers = [
        ("", "What do you want to know?"),
        ("expiring", "/hostile-0"),
        ("identities?text=HOSTILE-1", "/hostile-1"),
        (process.as_str(), "Matching identities"),
        ("why?subject=shop%2Fweb-1", "no entry matches"),
        ("changes?about=", "entry.create"),
        ("leaf?number=1", "the proof is verified"),
    ];
    for (path, says) in answers {
        wait::wait_until(path, PATIENCE, || {
            let answer = page.fetch(path);
            for hint in HOSTILE_HINTS {
                assert!(
                    !answer.body.contains(hint),
                    "{path}: {hint} stands there as it is"
                );
            }
            (answer.code == 200 && answer.body.contains(says)).then_some(())
        });
    }
    let identity = page.fetch(&format!("identity?id={own}")).body;
    assert!(
        identity.contains("has 1 entry and") && identity.contains(">leaf "),
        "{identity}"
    );
    assert!(
        identity.contains(&format!("mintmark audit who-held {own}")),
        "{identity}"
    );
    let proof = page.fetch("proof?number=1");
    assert!(
        proof.body.starts_with("c2sp.org/tlog-proof@v1"),
        "{proof:?}"
    );
    for (path, code) in [
        ("identity?id=web", 400),
        ("why?subject=uid:7", 400),
        ("leaf?number=99999999", 400),
        ("nothing", 404),
    ] {
        assert_eq!(page.fetch(path).code, code, "{path} in {domain}");
    }
}

fn only_its_browser_is_answered(page: &UiPage) {
    let refusals = [
        (page.request("GET", &page.host, "", ""), 403),
        (page.request("GET", &page.host, "", "mintmark=guess"), 403),
        (page.request("GET", "evil.example", "", page.cookie()), 421),
        (page.request("GET", "192.0.2.1", "", page.cookie()), 421),
    ];
    for (refused, code) in refusals {
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(!refused.body.contains("spiffe://"));
    }
    let guess = format!("GET /?key=guess HTTP/1.1\r\nHost: {}\r\n", page.host);
    let guessed = send_request(&page.host, &guess).unwrap();
    assert_eq!((guessed.code, guessed.cookie.as_str()), (403, ""));
}

fn it_is_read_only_and_loads_nothing_from_elsewhere(page: &UiPage) {
    for method in ["POST", "PUT", "DELETE"] {
        let refused = page.request(method, &page.host, "changes", page.cookie());
        assert_eq!(refused.code, 405, "{method}");
    }
    let home = page.fetch("");
    for header in [
        "content-security-policy: default-src 'none'; style-src 'self'; script-src 'self'",
        "frame-ancestors 'none'",
        "referrer-policy: no-referrer",
        "cache-control: no-store",
    ] {
        assert!(home.head.contains(header), "{header}: {}", home.head);
    }
    assert!(!home.body.contains("src=\"http") && !home.body.contains("href=\"http"));
}

fn a_port_that_is_taken_is_refused(dev: &DevCluster, page: &UiPage) {
    let (_, port) = page.host.split_once(':').unwrap();
    let refused = dev.run(&["ui", "--no-browser", "--port", port]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{said}");
    assert!(said.contains("MM-3640"), "{said}");
}

#[test]
fn a_tenant_sees_the_own_scope_on_the_page() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    dev.register("acme/web", &["--expires-at", "8h"]);
    dev.register("other/web", &["--expires-at", "8h"]);
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(&dev, "prod");
    far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let file = far.home().join("acme.key");
    let file = file.to_str().unwrap();
    let key = dev.json(&["key", "create", "acme", "--ttl", "1d", "--write", file]);
    let who = key["selector"].as_str().unwrap();
    let tenant = ["--role", "tenant", "--scope", "/acme"];
    dev.json(&[&["grant", "create", "--who", who][..], &tenant].concat());
    // The parent is another's, so the tenant gets a name for the node.
    let domain = dev.endpoints().trust_domain;
    let [server, nodes, web] =
        ["spire/server", "acme/nodes", "acme/web"].map(|path| format!("spiffe://{domain}/{path}"));
    let alias = [
        "--parent-id",
        &server,
        "--spiffe-id",
        &nodes,
        "--selector",
        "k8s_psat:cluster:prod",
    ];
    dev.json(&[&["entry", "create"][..], &alias].concat());
    let entry = [
        "--parent-id",
        &nodes,
        "--spiffe-id",
        &web,
        "--selector",
        "unix:uid:7",
        "--expires-at",
        "8h",
    ];
    dev.json(&[&["entry", "create"][..], &entry].concat());
    far.json(&["login", "--api-key-file", file]);

    let page = UiPage::open(far.command(&["ui"]));
    for path in [
        "",
        "expiring",
        "identities?text=web",
        "changes?about=",
        "identity?id=spiffe://x/other/web",
    ] {
        let answer = page.fetch(&path.replace("//x/", &format!("//{domain}/")));
        assert_eq!(answer.code, 200, "{path}: {}", answer.body);
        assert!(
            answer.body.contains("tenant /acme"),
            "{path}: {}",
            answer.body
        );
        let shown = answer
            .body
            .replace("other%2Fweb", "")
            .replace("value=\"spiffe", "");
        assert!(!shown.contains("/other/web</bdi>"), "{path}: {shown}");
        let is_empty = path.starts_with("identity?");
        assert_eq!(shown.contains("/acme/"), !is_empty, "{path}: {shown}");
    }
    let hidden = "Authorities, grants and API keys are not listed";
    assert!(page.fetch("expiring").body.contains(hidden));
}
