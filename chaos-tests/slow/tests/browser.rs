//! Tests the status page, the approval page and the console in Chromium.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

mod approving;
mod console;

use std::time::Duration;

use chaos_tests::real_processes::browser::Browser;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::status_page::register_hostile_entries;
use chaos_tests::real_processes::wait;

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn hostile_entries_stay_text_and_the_page_fits_a_phone_and_a_desk() {
    let browser = require(Browser::start());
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
