//! Feeds arbitrary bytes to the parser of the templates in custom resources; the property is in `src/template.rs`.
#![no_main]

#[path = "../src/template.rs"]
mod template;

libfuzzer_sys::fuzz_target!(|data: &[u8]| template::go_template(data));
