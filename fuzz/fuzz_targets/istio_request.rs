//! Feeds arbitrary bytes to the parser of Istio certificate requests; the property is in `src/istio.rs`.
#![no_main]

#[path = "../src/istio.rs"]
mod istio;

libfuzzer_sys::fuzz_target!(|data: &[u8]| istio::istio_request(data));
