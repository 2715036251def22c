//! Runs the target `backup` under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (fulcrum_fuzz::BACKUP.read)(input);
});
