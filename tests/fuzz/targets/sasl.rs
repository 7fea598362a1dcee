//! Runs `fuzz_checks::sasl` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz_checks::sasl(input);
});
