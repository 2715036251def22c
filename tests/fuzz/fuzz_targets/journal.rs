//! Runs the target `journal` under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (fulcrum_fuzz::JOURNAL.read)(input);
});
