//! Runs `fuzz_checks::milter` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::milter(input);
});
