//! The console of `mintmark ui`. Set `MINTMARK_PICTURES` to a directory to save a screenshot of every page.

use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use chaos_tests::real_processes::browser::Browser;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::status_page::register_hostile_entries;
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::{binary, release, wait};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};

use super::PATIENCE;
use super::approving::{active_x509_authority, ask, sign_in};

const PHONE: u32 = 390;
const DESKTOP: u32 = 1360;

/// A browser that is signed in to a console.
struct Console<'a> {
    browser: &'a Browser,
    ui: UiPage,
    home: String,
}

impl<'a> Console<'a> {
    fn open(browser: &'a Browser, ui: UiPage) -> Self {
        browser.open(&ui.url, DESKTOP);
        let home = browser
            .evaluate("location.href")
            .as_str()
            .unwrap()
            .to_owned();
        Self { browser, ui, home }
    }

    /// Waits until the first element that matches `selector` contains `text`.
    fn expect(&self, selector: &str, text: &str) {
        wait::wait_until(&format!("{selector} shows {text}"), PATIENCE, || {
            let shown = self.browser.evaluate(&format!(
                "document.querySelector('{selector}')?.textContent"
            ));
            shown.as_str()?.contains(text).then_some(())
        });
    }

    /// Reloads a page until it contains `text`, and all its panels have loaded.
    fn visit(&self, path: &str, width: u32, text: &str) {
        wait::wait_until(&format!("/{path} shows {text}"), PATIENCE, || {
            self.browser.open(&format!("{}{path}", self.home), width);
            wait::wait_until("all panels load", PATIENCE, || {
                self.browser
                    .evaluate("document.querySelector('.deferred')")
                    .is_null()
                    .then_some(())
            });
            let shown = self
                .browser
                .evaluate("document.querySelector('main').textContent");
            shown.as_str()?.contains(text).then_some(())
        });
        let page_width = self
            .browser
            .evaluate("document.documentElement.scrollWidth");
        assert!(
            page_width.as_u64().unwrap() <= u64::from(width),
            "/{path}: {page_width}"
        );
    }

    fn follow(&self, label: &str) {
        let links = "[...document.querySelectorAll('main a')]";
        self.browser.evaluate(&format!(
            "{links}.find((link) => link.textContent === '{label}').click()"
        ));
    }

    fn save_picture(&self, name: &str) {
        if let Ok(directory) = std::env::var("MINTMARK_PICTURES") {
            let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../..")
                .join(directory);
            // A screenshot of the whole page has no scroll bar, but would lose its width.
            self.browser
                .evaluate("document.documentElement.style.scrollbarWidth = 'none'");
            let picture = BASE64.decode(self.browser.take_picture()).unwrap();
            std::fs::write(directory.join(format!("{name}.png")), picture).unwrap();
        }
    }
}

/// Starts the console on an operator's machine, which has no agent.
fn remote_ui(user: &RemoteUser) -> UiPage {
    let mut command = user.command(&["ui"]);
    command.env("MINTMARK_AGENT_SOCKET", user.home().join("no-agent.sock"));
    UiPage::open(command)
}

/// Starts an agent for the node `/node/NAME`.
fn join(dev: &DevCluster, name: &str) -> Daemon {
    let file = |suffix: &str| {
        dev.directory()
            .join(format!("{name}{suffix}"))
            .display()
            .to_string()
    };
    let node = format!("spiffe://example.org/node/{name}");
    let output = dev.run(&[
        "token",
        "generate",
        "--spiffe-id",
        &node,
        "--write",
        &file(".token"),
    ]);
    let printed = String::from_utf8(output.stderr).unwrap();
    let (_, lines) = printed.split_once("configuration:").unwrap();
    let [data, keys, socket, admin] = ["-data", "-keys", ".sock", "-admin.sock"].map(file);
    let config = format!(
        "{lines}\ndata_dir = '{data}'\nkeys_dir = '{keys}'\nsocket_path = '{socket}'\nadmin_socket_path = '{admin}'\n"
    );
    std::fs::write(
        dev.directory().join(format!("config/agent-{name}.toml")),
        config,
    )
    .unwrap();
    Daemon::start(dev.directory(), &format!("agent-{name}"))
}

/// Creates entries and a federation. Returns the ID of the entry for `/shop/web`.
fn populate(dev: &DevCluster) -> String {
    let partner = DevCluster::start(&["--trust-domain", "partner.example"]);
    let bundle = dev.directory().join("partner.pem");
    std::fs::write(&bundle, partner.run(&["bundle", "show"]).stdout).unwrap();
    dev.json(&[
        "federation",
        "accept",
        "partner.example",
        "--bundle",
        bundle.to_str().unwrap(),
    ]);
    dev.register("shop/orders", &["--hint", "orders"]);
    dev.register("shop/payments", &["--expires-at", "20h"]);
    dev.register("reports", &["--expires-at", "9d"]);
    dev.register(
        "shop/web",
        &[
            "--dns-name",
            "shop.example.org",
            "--federates-with",
            "partner.example",
        ],
    )
    .1
}

/// Enables sign-in and approvals. Returns an admin and a tenant of `/shop`.
fn add_operators(
    browser: &Browser,
    dev: &DevCluster,
    provider: &FakeIdentityProvider,
) -> [RemoteUser; 2] {
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    dev.json(&[
        "grant",
        "create",
        "--role",
        "security",
        "--who",
        "oidc:group:security",
    ]);
    dev.json(&[
        "grant",
        "create",
        "--role",
        "tenant",
        "--scope",
        "/shop",
        "--who",
        "oidc:group:shop",
    ]);
    dev.json(&[
        "cluster",
        "settings",
        "--oidc-issuer",
        &provider.issuer,
        "--oidc-client-id",
        CLIENT_ID,
    ]);
    let users = [("grace", "admins"), ("ada", "security"), ("lin", "shop")];
    let [admin, _, tenant] = users.map(|user| sign_in(browser, dev, provider, user));
    admin.json(&["governance", "approvals", "--require", "1"]);
    [admin, tenant]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_shows_the_fleet_to_an_admin_and_only_their_scope_to_a_tenant() {
    let started = tokio::task::block_in_place(Browser::start);
    let browser = require(started);
    let provider = FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0").await;
    tokio::task::block_in_place(|| {
        let dev = DevCluster::start(&[
            "--trust-domain",
            "example.org",
            "--servers",
            "3",
            "--x509-ttl",
            "1h",
        ]);
        let [_first, _second, stopped] = ["web-1", "web-2", "db-1"].map(|name| join(&dev, name));
        let entry = populate(&dev);
        dev.json(&["authority", "prepare", "x509"]);
        let [admin, tenant] = add_operators(&browser, &dev, &provider);
        let authority = active_x509_authority(&admin.json(&["authority", "list"]));
        let (mut waiting, request) = ask(
            &admin,
            &[
                "authority",
                "taint",
                &authority,
                "--reason",
                "rotation drill",
            ],
        );

        let console = Console::open(&browser, remote_ui(&admin));
        console.visit("agents?state=connected", DESKTOP, "4 agents");
        stopped.stop();
        console.visit("agents?state=missing", DESKTOP, "/node/db-1");
        the_overview_has_every_panel(&console);
        pages_link_to_each_other(&console);
        every_page_fits_a_phone_and_a_desktop(&console, &entry);
        console.visit("approvals", DESKTOP, &request);
        admin.json(&["request", "deny", &request]);
        waiting.wait().unwrap();

        let console = Console::open(&browser, remote_ui(&tenant));
        console.visit("", DESKTOP, "Upcoming expirations");
        console.expect("main", "limited to your scopes");
        let cluster_wide =
            "document.querySelector('#servers, #rotation, #findings, #federations, .tiles')";
        assert!(browser.evaluate(cluster_wide).is_null());
        console.expect("#agents", "0 attested");
        console.save_picture("ui-tenant");
        browsing_causes_no_denials(&dev, &console);
    });
}

fn browsing_causes_no_denials(dev: &DevCluster, console: &Console<'_>) {
    let menu =
        "[...document.querySelectorAll('aside nav a')].map((link) => link.getAttribute('href'))";
    let menu = console.browser.evaluate(menu);
    let menu = menu
        .as_array()
        .unwrap()
        .iter()
        .map(|path| path.as_str().unwrap());
    for path in menu.chain(["search?q=shop"]) {
        assert_eq!(
            console.ui.fetch(path.trim_start_matches("./")).code,
            200,
            "{path}"
        );
    }
    let denials = || {
        let listed = dev.run(&["audit", "list", "--denied", "-o", "json"]);
        String::from_utf8(listed.stdout)
            .unwrap()
            .matches("out_of_role")
            .count()
    };
    assert_eq!(denials(), 0);
    assert_eq!(console.ui.fetch("servers").code, 403);
    wait::wait_until("the denial is recorded", PATIENCE, || {
        (denials() > 0).then_some(())
    });
}

fn the_overview_has_every_panel(console: &Console<'_>) {
    // Replace the findings that were cached while all agents were running.
    console.visit("doctor", DESKTOP, "quorum");
    console.visit("?range=1h", DESKTOP, "Healthy");
    for (selector, text) in [
        ("#issuance", "in the last hour"),
        ("#issuance rect", "SVID"),
        ("#agents", "4 attested"),
        ("#agents .named", "/node/db-1"),
        ("#servers", "leader"),
        ("#rotation", "Successor due in"),
        ("#rotation", "Rotation due in"),
        ("#findings", "checks passed"),
        ("#approvals", "taint authority"),
        ("#approvals", "grace"),
        ("#federations", "partner.example"),
        ("#expiring", "/shop/payments"),
    ] {
        console.expect(selector, text);
    }
}

fn pages_link_to_each_other(console: &Console<'_>) {
    console.visit("agents?text=node%2Fdev", DESKTOP, "1 agent");
    for (link, title) in [
        ("/node/dev", "/node/dev"),
        ("/shop/web", "/shop/web"),
        ("/node/dev", "/node/dev"),
    ] {
        console.follow(link);
        console.expect("h1", title);
        console.expect("main", "Recent audit events");
    }
    let browser = console.browser;
    browser.evaluate(
        "document.dispatchEvent(new KeyboardEvent('keydown', {key: '/', bubbles: true}))",
    );
    assert_eq!(browser.evaluate("document.activeElement.name"), "q");
    browser.evaluate(
        "(document.activeElement.value = 'server-2', document.activeElement.form.requestSubmit())",
    );
    console.expect("main", "issuing");
    for (words, heading) in [
        ("partner", "Federations"),
        ("drill", "Pending approvals"),
        ("quorum", "Health checks"),
        ("payments", "Upcoming expirations"),
    ] {
        console.visit(&format!("search?q={words}"), DESKTOP, heading);
    }
    // An operator's name finds their events, although the log has only their ID.
    for path in ["changes?about=ada", "search?q=ada"] {
        console.visit(path, DESKTOP, "operator.sign-inada");
    }
}

fn every_page_fits_a_phone_and_a_desktop(console: &Console<'_>, entry: &str) {
    console.visit("agents?text=node%2Fdev", DESKTOP, "1 agent");
    let agent = console
        .browser
        .evaluate("document.querySelector('td a').getAttribute('href')");
    let web = "spiffe%3A%2F%2Fexample.org%2Fshop%2Fweb";
    let pages = [
        ("overview", "?range=1h", "CA rotation"),
        ("agents", "agents", "/node/web-2"),
        ("agent", agent.as_str().unwrap(), "/shop/orders"),
        ("entries", "identities?text=shop", "/shop/orders"),
        ("entry", &format!("entry?id={entry}"), "shop.example.org"),
        ("identity", &format!("identity?id={web}"), "valid SVID"),
        (
            "explain",
            &format!("why?subject={web}"),
            "Matching identities",
        ),
        ("expiring", "expiring", "/reports"),
        ("servers", "servers", "server-3"),
        ("authorities", "authorities", "Signing"),
        ("federations", "federations", "static bundle"),
        ("doctor", "doctor", "quorum"),
        ("approvals", "approvals", "rotation drill"),
        ("events", "changes", "entry.create"),
        ("event", "leaf?number=1", "verified"),
        ("search", "search?q=web", "/node/web-1"),
    ];
    for (name, path, text) in pages {
        for width in [PHONE, DESKTOP] {
            console.visit(path, width, text);
            let mut backgrounds = Vec::new();
            for (is_dark, suffix) in [(true, "-dark"), (false, "")] {
                console.browser.set_dark(is_dark);
                backgrounds.push(
                    console
                        .browser
                        .evaluate("getComputedStyle(document.body).backgroundColor"),
                );
                console.save_picture(&format!("ui-{name}-{width}{suffix}"));
            }
            assert_ne!(backgrounds[0], backgrounds[1], "{name}");
        }
    }
}

#[test]
fn user_text_stays_text_and_the_overview_survives_the_loss_of_the_quorum() {
    let browser = require(Browser::start());
    let dev = DevCluster::start(&["--servers", "3"]);
    register_hostile_entries(&dev);
    let servers = dev.endpoints().servers;
    let command = dev.command(&[
        "ui",
        "--server-socket",
        servers[0].admin_socket.to_str().unwrap(),
    ]);
    let console = Console::open(&browser, UiPage::open(command));
    let entries = dev.json(&["entry", "list"]);
    let entries = entries.as_array().unwrap().iter();
    let pages = entries.map(|entry| format!("entry?id={}", entry["id"].as_str().unwrap()));
    for path in pages.chain(["identities".to_owned()]) {
        console.visit(&path, PHONE, "SPIFFE ID");
        assert_eq!(
            browser.evaluate("document.images.length + document.scripts.length"),
            1,
            "{path}"
        );
    }
    console.expect("main", "</td></table><script>");

    for (server, health) in servers[1..].iter().zip(["Degraded", "No quorum"]) {
        send_signal(u32::try_from(server.pid).unwrap(), "KILL");
        console.visit("", DESKTOP, health);
    }
    console.expect("#servers", "unreachable");
    console.expect("#rotation", "active");
    console.visit("", DESKTOP, "Cannot list");
    console.visit("doctor", DESKTOP, "critical");
    console.visit("", DESKTOP, "No quorum");
    console.save_picture("ui-outage");
}

#[test]
fn an_older_server_disables_only_the_views_that_it_cannot_answer() {
    let old = release::RELEASE_0_3.binary();
    let browser = require(Browser::start());
    let mut cluster = DaemonCluster::create(old, &[]);
    cluster.start("server-1");
    let entry = wait::wait_until("an entry is created", PATIENCE, || {
        cluster.create_own_entry(None)
    });
    let mut command = Command::new(binary::mintmark_binary());
    command.arg("ui").env("MINTMARK_DIR", cluster.directory());
    let console = Console::open(&browser, UiPage::open(command));
    console.visit("", DESKTOP, "Successor due in");
    for panel in ["#issuance", "#agents"] {
        console.expect(panel, "requires release 0.4");
    }
    console.expect("#servers", "leader");
    console.expect("#findings", "checks passed");
    console.save_picture("ui-older-server");
    console.visit("agents", DESKTOP, "Upgrade the servers");
    console.visit(&format!("entry?id={entry}"), DESKTOP, "entry.create");
    console.visit("search?q=server-1", DESKTOP, "issuing");
}
