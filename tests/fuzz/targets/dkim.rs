//! Runs `fuzz_checks::dkim` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::dkim(input);
});
