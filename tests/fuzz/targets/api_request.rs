//! Runs `fuzz_checks::api_request` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::api_request(input);
});
