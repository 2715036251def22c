//! Runs each target without a fuzzer. `FUZZ_CORPUS=FOLDER` also writes the samples there, in a folder for each target.

use crate::{BACKUP, JOURNAL, MANIFEST, MESSAGES, TABLE, TOKENS, Target};
use fastrand::Rng;
use std::path::Path;

const TARGETS: [Target; 6] = [JOURNAL, TABLE, MANIFEST, MESSAGES, TOKENS, BACKUP];
const CHANGED_INPUTS: usize = 3_000;

/// Overwrites, inserts or removes some bytes.
fn change(input: &mut Vec<u8>, random: &mut Rng) {
    let start = random.usize(..=input.len());
    let end = input.len().min(start + random.usize(..3));
    let inserted = match random.u32(..4) {
        // The largest number of 64 bits, in the encoding of `postcard`.
        0 => [&[0xff; 9][..], &[1]].concat(),
        1 => Vec::new(),
        _ => (start..end).map(|_| random.u8(..)).collect(),
    };
    input.splice(start..end, inserted);
}

/// A sample that no decoder accepts would keep the fuzzer at the surface.
#[test]
fn every_sample_is_valid() {
    for target in TARGETS {
        let samples = (target.samples)();
        assert!(!samples.is_empty(), "{} has no sample", target.name);

        for (number, sample) in samples.iter().enumerate() {
            assert!((target.read)(sample), "{} rejects {}", target.name, hex::encode(sample));
            if let Some(corpus) = std::env::var_os("FUZZ_CORPUS") {
                let folder = Path::new(&corpus).join(target.name);
                std::fs::create_dir_all(&folder).unwrap();
                std::fs::write(folder.join(format!("sample-{number}")), sample).unwrap();
            }
        }
    }
}

#[test]
fn no_changed_sample_causes_a_panic() {
    for target in TARGETS {
        let mut random = Rng::with_seed(1);
        for mut input in (target.samples)().into_iter().cycle().take(CHANGED_INPUTS) {
            for _ in 0..random.u32(1..4) {
                change(&mut input, &mut random);
            }
            let result = std::panic::catch_unwind(|| (target.read)(&input));
            assert!(result.is_ok(), "{} panics on {}", target.name, hex::encode(input));
        }
    }
}
