//! Runs `fuzz_checks::mime` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::mime(input);
});
