//! Runs `fuzz_checks::proxy` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::proxy(input);
});
