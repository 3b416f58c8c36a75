//! The pages in Chromium: others' texts stay texts, they fit a phone, and an authenticator approves what one of them shows.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

#[path = "browser/approving.rs"]
mod approving;

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use chaos_tests::real_processes::browser::Browser;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::fault::available_or_skip;
use chaos_tests::real_processes::status_page::register_hostile_entries;
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::wait;

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn hostile_entries_stay_text_and_the_page_fits_a_phone_and_a_desk() {
    let Some(browser) = available_or_skip("status page in a browser", Browser::start()) else {
        return;
    };
    let dev = DevCluster::start(&["--servers", "3"]);
    register_hostile_entries(&dev);
    let url = format!("http://{}/", dev.endpoints().servers[0].http);
    for width in [375, 1280] {
        browser.open(&url, width);
        wait::wait_until("every entry is shown", PATIENCE, || {
            let shown = "document.body.innerText.includes('</td></table><script>') && document.body.innerText.includes('WWW')";
            (browser.evaluate(shown) == true).then_some(())
        });
        let is_wide = browser.evaluate("document.documentElement.scrollWidth");
        assert!(
            is_wide.as_u64().unwrap() <= u64::from(width),
            "{width}: {is_wide}"
        );
        assert_eq!(browser.evaluate("document.images.length"), 0);
        assert_eq!(browser.evaluate("document.scripts.length"), 1);

        // An element of ours goes away with the old content; where the reader is, stays.
        browser.evaluate("(scrollTo(0, 300), document.querySelector('main').id = 'old')");
        wait::wait_until("the page renews itself", PATIENCE, || {
            (browser.evaluate("document.getElementById('old')").is_null()).then_some(())
        });
        assert_eq!(browser.evaluate("scrollY"), 300);
        assert_ne!(browser.evaluate("document.title"), "OWNED");
        assert_eq!(
            browser.evaluate("document.getElementById('lost').hidden"),
            true
        );
    }
    drop(dev);
    wait::wait_until("the page says that its server is gone", PATIENCE, || {
        (browser.evaluate("document.getElementById('lost').hidden") == false).then_some(())
    });
}

/// Where pictures for the documentation go, if it is to get new ones.
const PICTURES: &str = "MINTMARK_PICTURES";

#[test]
fn every_answer_of_the_ui_fits_a_phone_and_a_desk_in_light_and_dark() {
    let Some(browser) = available_or_skip("mintmark ui in a browser", Browser::start()) else {
        return;
    };
    let dev = DevCluster::start(&["--trust-domain", "example.org", "--x509-ttl", "1h"]);
    let entries = [
        ("shop/web", "dns-name", "shop.example.org"),
        ("shop/orders", "hint", "orders"),
        ("shop/payments", "expires-at", "20h"),
        ("reports", "expires-at", "9d"),
    ];
    for (name, flag, value) in entries {
        dev.register(name, &[&format!("--{flag}"), value]);
    }
    dev.json(&[
        "token",
        "generate",
        "--spiffe-id",
        "spiffe://example.org/node/web-2",
    ]);
    let ui = UiPage::open(dev.command(&["ui"]));
    // It lets the browser in, which then has the cookie.
    browser.open(&ui.url, 1280);
    let home = browser.evaluate("location.href");
    let home = home.as_str().unwrap().to_owned();
    let web = "spiffe%3A%2F%2Fexample.org%2Fshop%2Fweb";
    let pages = [
        ("home", String::new(), "example.org/shop/payments"),
        ("expiring", "expiring".to_owned(), "example.org/reports"),
        (
            "identities",
            "identities?text=shop".to_owned(),
            "/shop/orders",
        ),
        ("identity", format!("identity?id={web}"), "valid SVID"),
        (
            "why",
            "why?subject=shop%2Fweb-7d9f".to_owned(),
            "no entry matches",
        ),
        ("changes", format!("changes?about={web}"), "entry.create"),
        ("leaf", "leaf?number=1".to_owned(), "verified"),
    ];
    for (name, path, says) in pages {
        for (width, is_dark) in [(390, false), (390, true), (1280, false), (1280, true)] {
            browser.set_dark(is_dark);
            wait::wait_until(name, PATIENCE, || {
                browser.open(&format!("{home}{path}"), width);
                let text = browser.evaluate("document.body.innerText");
                text.as_str().unwrap().contains(says).then_some(())
            });
            let is_wide = browser.evaluate("document.documentElement.scrollWidth");
            assert!(
                is_wide.as_u64().unwrap() <= u64::from(width),
                "{name}: {is_wide}"
            );
            save_picture(
                &browser,
                &format!("ui-{name}-{width}{}", if is_dark { "-dark" } else { "" }),
            );
        }
    }
    search_by_keyboard(&browser, &home);
}

fn search_by_keyboard(browser: &Browser, home: &str) {
    browser.open(&format!("{home}identities"), 1280);
    let press = "document.dispatchEvent(new KeyboardEvent('keydown', {key: '/', bubbles: true}))";
    browser.evaluate(press);
    assert_eq!(browser.evaluate("document.activeElement.name"), "text");
    browser.evaluate(
        "(document.activeElement.value = 'reports', document.activeElement.form.requestSubmit())",
    );
    wait::wait_until("the answer", PATIENCE, || {
        let found = browser.evaluate("document.querySelector('table')?.innerText ?? ''");
        let found = found.as_str().unwrap();
        (found.contains("/reports") && !found.contains("/shop")).then_some(())
    });
}

fn save_picture(browser: &Browser, name: &str) {
    if let Ok(folder) = std::env::var(PICTURES) {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("..")
            .join(folder);
        let picture = BASE64.decode(browser.take_picture()).unwrap();
        std::fs::write(folder.join(format!("{name}.png")), picture).unwrap();
    }
}
