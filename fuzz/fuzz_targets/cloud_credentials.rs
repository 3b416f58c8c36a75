//! Feeds arbitrary bytes to the parsers of Google credentials and OAuth responses; the property is in `src/cloud_clients.rs`.
#![no_main]

#[path = "../src/cloud_clients.rs"]
#[allow(dead_code, reason = "the other target's property is in the same file")]
mod cloud_clients;
#[path = "../src/scripted.rs"]
mod scripted;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    cloud_clients::cloud_credentials(data);
});
