//! `mintmark ui`: who is let in, what the page answers, and how far an operator sees.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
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
    let page = UiPage::open(ui_with_fake_kubectl(&dev));
    only_its_browser_is_answered(&page);
    it_is_read_only_and_loads_nothing_from_elsewhere(&page);
    a_port_that_is_taken_is_refused(&dev, &page);
    a_pod_is_explained_with_its_own_selectors(&dev, &page);
    the_audit_log_is_filtered_and_linked(&dev, &page);
    search_finds_the_details_that_pages_show(&dev, &page);

    let domain = dev.endpoints().trust_domain;
    let own = dev.endpoints().workload_spiffe_id;
    let process = format!("why?subject={}", std::process::id());
    let answers = [
        ("", "Overview"),
        ("expiring", "/hostile-0"),
        ("identities?text=HOSTILE-1", "/hostile-1"),
        (process.as_str(), "Matching identities"),
        ("why?subject=k8s:ns:none", "No entry matches"),
        ("why?subject=/shop/web", "/shop/web</bdi>"),
        ("search?q=hostile", "/hostile-1"),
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
        identity.contains("has 1 entry and") && identity.contains("leaf?number="),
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
        ("changes?since=yesterday", 400),
        ("nothing", 404),
    ] {
        assert_eq!(page.fetch(path).code, code, "{path} in {domain}");
    }
}

/// The only program on the console's `PATH` is a `kubectl` that knows one pod.
fn ui_with_fake_kubectl(dev: &DevCluster) -> Command {
    let pod = serde_json::json!({
        "metadata": {"name": "web-1", "namespace": "shop"},
        "spec": {"serviceAccountName": "web", "nodeName": "n1", "containers": [{"name": "app"}]},
    });
    let script = format!(
        "#!/bin/sh\n\
         if [ \"$*\" = 'get pod web-1 --namespace shop -o json' ]; then echo '{pod}'; exit; fi\n\
         echo 'pod not found' >&2; exit 1\n"
    );
    let directory = dev.directory().join("bin");
    std::fs::create_dir(&directory).unwrap();
    let kubectl = directory.join("kubectl");
    std::fs::write(&kubectl, script).unwrap();
    std::fs::set_permissions(&kubectl, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = dev.command(&["ui"]);
    command.env("PATH", directory);
    command
}

#[track_caller]
fn assert_shows(page: &UiPage, path: &str, texts: &[&str]) -> String {
    let body = page.fetch(path).body;
    for text in texts {
        assert!(body.contains(text), "{path} lacks {text}: {body}");
    }
    body
}

fn a_pod_is_explained_with_its_own_selectors(dev: &DevCluster, page: &UiPage) {
    let endpoints = dev.endpoints();
    let (domain, parent) = (&endpoints.trust_domain, endpoints.node_alias());
    for account in ["web", "db"] {
        let (id, selector) = (
            format!("spiffe://{domain}/shop/{account}"),
            format!("k8s:sa:{account}"),
        );
        let entry = [
            "entry",
            "create",
            "--parent-id",
            &parent,
            "--spiffe-id",
            &id,
        ];
        let selectors = ["--selector", "k8s:ns:shop", "--selector", &selector];
        dev.json(&[&entry[..], &selectors].concat());
    }
    let explained = [
        "Matching identities",
        "also requires k8s:sa:db",
        "--selector k8s:sa:web",
    ];
    let body = assert_shows(page, "why?subject=shop/web-1", &explained);
    assert!(!body.contains("also requires k8s:sa:web"), "{body}");
    assert_shows(
        page,
        "why?subject=shop/web-1/other",
        &["MM-3023", "Choose one: app"],
    );
    assert_shows(page, "why?subject=shop/gone", &["MM-3022", "Pod not found"]);
}

/// Returns the first link on a page that starts with this text.
#[track_caller]
fn link(body: &str, start: &str) -> String {
    let mut links = body
        .split("href=\"")
        .filter_map(|rest| rest.split('"').next());
    let found = links.find(|link| link.starts_with(start));
    found
        .unwrap_or_else(|| panic!("no link to {start}: {body}"))
        .replace("&amp;", "&")
}

fn the_audit_log_is_filtered_and_linked(dev: &DevCluster, page: &UiPage) {
    let shows_creation = |filter: &str| {
        let answer = page.fetch(&format!("changes?about=/shop/web{filter}"));
        assert_eq!(answer.code, 200, "{filter}: {}", answer.body);
        answer.body.contains("entry.create")
    };
    for filter in [
        "",
        "&actor=local",
        "&actor=local+administrator",
        "&since=1h",
    ] {
        assert!(shows_creation(filter), "{filter}");
    }
    for filter in [
        "&actor=nobody",
        "&until=1h",
        "&until=1970-01-01",
        "&since=2999-01-01",
    ] {
        assert!(!shows_creation(filter), "{filter}");
    }

    let events = page.fetch("changes?about=/shop/web").body;
    let event = link(&events, "leaf?");
    let shown = assert_shows(page, &event, &["entry.create", "local administrator"]);
    let entry = link(&shown, "entry?");
    let identity = link(&assert_shows(page, &entry, &["k8s:sa:web"]), "identity?");
    let shown = assert_shows(page, &identity, &[&entry, &event]);
    assert_shows(page, &link(&shown, "agent?"), &[&entry]);

    let (_, entry_id) = entry.split_once('=').unwrap();
    let (_, index) = event.split_once('=').unwrap();
    let server = &dev.endpoints().servers[0].name;
    for (text, found) in [
        ("/shop/web", vec![entry.as_str(), &event]),
        (entry_id, vec![&entry, &event]),
        ("k8s:sa:web", vec![&entry]),
        (index, vec![&event]),
        ("entry.create", vec!["/shop/db"]),
        ("join_token", vec!["agent?id="]),
        (server, vec![">Servers</h2>"]),
        ("no-such-thing", vec!["Nothing visible to you matches"]),
    ] {
        assert_shows(page, &format!("search?q={text}"), &found);
    }
}

fn search_finds_the_details_that_pages_show(dev: &DevCluster, page: &UiPage) {
    let (_, stored) = dev.register("stored", &["--store-svid"]);
    assert_shows(
        page,
        "search?q=store+SVID",
        &[&format!("entry?id={stored}")],
    );

    let file = dev.directory().join("value");
    std::fs::write(&file, "value").unwrap();
    dev.json(&[
        "secret",
        "create",
        "db-password",
        "--file",
        file.to_str().unwrap(),
    ]);
    dev.json(&["secret", "allow", "db-password", &stored]);
    assert_shows(page, "search?q=db-password", &["secret.allow"]);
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

/// Registers entries in `/acme` and `/other`, and signs in as a tenant of `/acme`. Returns the grant's selector.
fn sign_in_as_tenant(dev: &DevCluster, far: &RemoteUser) -> String {
    dev.register("acme/web", &["--expires-at", "8h"]);
    dev.register("other/web", &["--expires-at", "8h"]);
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    let line = invitation_arguments(dev, "prod");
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
    who.to_owned()
}

#[test]
fn a_tenant_sees_the_own_scope_on_the_page() {
    let (dev, far) = (DevCluster::start(&[]), RemoteUser::create());
    let who = sign_in_as_tenant(&dev, &far);
    let domain = dev.endpoints().trust_domain;
    let mut ui = far.command(&["ui"]);
    ui.env("MINTMARK_AGENT_SOCKET", far.home().join("no-agent.sock"));
    let page = UiPage::open(ui);
    for path in [
        "expiring",
        "identities?text=web",
        "search?q=web",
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
        // The heading repeats the requested ID.
        let (_, shown) = answer.body.split_once("</h1>").unwrap();
        let shown = shown
            .replace("other%2Fweb", "")
            .replace("value=\"spiffe", "");
        assert!(!shown.contains("/other/web</bdi>"), "{path}: {shown}");
        let is_empty = path.starts_with("identity?");
        assert_eq!(shown.contains("/acme/"), !is_empty, "{path}: {shown}");
    }
    let hidden = "Authorities, grants and API keys are not listed";
    assert!(page.fetch("expiring").body.contains(hidden));
    // The development node has no name in the tenant's scope.
    let admin = UiPage::open(dev.command(&["ui"]));
    let agent = link(&admin.fetch("agents").body, "agent?");
    assert_eq!(page.fetch(&agent).code, 404);
    assert_shows(&page, "agents", &["0 agents"]);
    let one_svid = "<p><span class=\"figure\">1</span> in the last";
    for path in ["acme/minted", "other/minted"] {
        dev.json(&[
            "x509",
            "mint",
            "--spiffe-id",
            &format!("spiffe://{domain}/{path}"),
        ]);
    }
    assert_shows(&page, "panel?name=issuance", &[one_svid]);
    let all = assert_shows(&admin, "panel?name=issuance", &["</span> in the last"]);
    assert!(!all.contains(one_svid), "{all}");
    for path in [
        "",
        "search?q=/other/web",
        "changes?actor=local&issued=yes",
        &agent,
    ] {
        let body = assert_shows(&page, path, &["tenant /acme"]);
        assert!(!body.contains("/other/web</bdi>"), "{path}: {body}");
    }

    for text in ["tenant", &who] {
        assert_shows(&admin, &format!("search?q={text}"), &["grant.create"]);
    }

    browsing_causes_no_denials(&dev, &page);
    a_deleted_agent_leads_to_its_events(&dev, &admin, &agent);
}

/// Follows every menu item, and a link to each kind of detail page.
fn browsing_causes_no_denials(dev: &DevCluster, page: &UiPage) {
    let events = page.fetch("changes?issued=yes").body;
    let (menu, _) = events.split_once("</aside>").unwrap();
    let menu = menu.split("<a href=\"").skip(1);
    let menu = menu.filter_map(|rest| rest.split('"').next());
    let mut paths: Vec<String> = menu.map(|path| path.replace("./", "")).collect();
    assert!(paths.contains(&"approvals".to_owned()), "{paths:?}");
    paths.extend([link(&events, "leaf?"), link(&events, "identity?")]);
    paths.push(link(&page.fetch("identities").body, "entry?"));
    for path in paths {
        let answer = page.fetch(&path);
        assert_eq!(answer.code, 200, "{path}: {}", answer.body);
    }
    let denials = || {
        let listed = dev.run(&["audit", "list", "--denied", "-o", "json"]);
        String::from_utf8(listed.stdout).unwrap()
    };
    // Denials are recorded asynchronously, so wait for a deliberate one and check that it is the only one.
    assert_eq!(page.fetch("authorities").code, 403);
    let recorded = wait::wait_until("the denial is recorded", PATIENCE, || {
        Some(denials()).filter(|listed| listed.contains("ListAuthorities"))
    });
    assert_eq!(recorded.matches("out_of_role").count(), 1, "{recorded}");
}

fn a_deleted_agent_leads_to_its_events(dev: &DevCluster, page: &UiPage, agent: &str) {
    let agents = dev.json(&["agent", "list"]);
    dev.json(&["agent", "delete", agents[0]["id"].as_str().unwrap()]);
    let gone = page.fetch(agent);
    assert_eq!(gone.code, 404, "{}", gone.body);
    assert_shows(page, &link(&gone.body, "changes?"), &["agent.evict"]);
}
