//! Feeds arbitrary bytes to the parser of responses to `CONNECT`; the property is in `src/proxy.rs`.
#![no_main]

#[path = "../src/proxy.rs"]
#[allow(dead_code, reason = "the other target's property is in the same file")]
mod proxy;
#[path = "../src/scripted.rs"]
mod scripted;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    proxy::proxy_response(data);
});
