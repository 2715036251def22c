//! Selects the next operation according to the core workloads of YCSB.

use super::keys::KeyDistribution;
use anyhow::anyhow;
use fastrand::Rng;

/// Type of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum WorkloadOperation {
    /// Reads a key.
    Read,
    /// Writes an existing key.
    Update,
    /// Writes a new key.
    Insert,
    /// Reads several keys in order.
    Scan,
    /// Reads a key and writes it if it has not changed since.
    ReadModifyWrite,
}

impl WorkloadOperation {
    /// Returns the name used in tables and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(ascii_case_insensitive, parse_err_ty = anyhow::Error, parse_err_fn = unknown_mix)]
pub enum Mix {
    /// Update heavy: 50 % reads, 50 % updates.
    A,
    /// Read mostly: 95 % reads, 5 % updates.
    B,
    /// Read only.
    C,
    /// Read latest: 95 % reads, 5 % inserts.
    D,
    /// Short ranges: 95 % scans, 5 % inserts.
    E,
    /// Read-modify-write: 50 % reads, 50 % read-modify-writes.
    F,
}

impl Mix {
    /// Returns the share of each operation in percent.
    const fn shares(self) -> [(WorkloadOperation, u64); 2] {
        match self {
            Mix::A => [(WorkloadOperation::Read, 50), (WorkloadOperation::Update, 50)],
            Mix::B => [(WorkloadOperation::Read, 95), (WorkloadOperation::Update, 5)],
            Mix::C => [(WorkloadOperation::Read, 100), (WorkloadOperation::Update, 0)],
            Mix::D => [(WorkloadOperation::Read, 95), (WorkloadOperation::Insert, 5)],
            Mix::E => [(WorkloadOperation::Scan, 95), (WorkloadOperation::Insert, 5)],
            Mix::F => [(WorkloadOperation::Read, 50), (WorkloadOperation::ReadModifyWrite, 50)],
        }
    }

    /// Returns the key distribution that YCSB uses for this workload.
    #[must_use]
    pub const fn default_distribution(self) -> KeyDistribution {
        match self {
            Mix::D => KeyDistribution::Latest,
            _ => KeyDistribution::Zipfian,
        }
    }

    /// Returns the next operation.
    pub fn draw(self, rng: &mut Rng) -> WorkloadOperation {
        let [(first, share), (second, _)] = self.shares();
        if rng.u64(..100) < share { first } else { second }
    }
}

fn unknown_mix(text: &str) -> anyhow::Error {
    anyhow!("unknown workload '{text}': use a letter from A to F")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drawn_operations_match_the_shares_of_each_workload() {
        for mix in [Mix::A, Mix::B, Mix::C, Mix::D, Mix::E, Mix::F] {
            let [(first, share), (_, rest)] = mix.shares();
            assert_eq!(share + rest, 100);
            let mut rng = Rng::with_seed(5);
            let drawn = (0..10_000).filter(|_| mix.draw(&mut rng) == first).count() as u64;
            assert!(drawn.abs_diff(share * 100) < 200, "{mix}: {drawn}");
            assert_eq!(mix.to_string().to_lowercase().parse::<Mix>().unwrap(), mix);
        }
        assert!("G".parse::<Mix>().is_err());
        assert!("".parse::<Mix>().is_err());
    }
}
