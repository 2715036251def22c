//! The amount of memory that this process may use, and sizes such as `512MiB` in configuration files.

use fulcrum_api::config::{ConfigError, invalid};
use fulcrum_types::InvalidInput;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

/// Assumed memory size in bytes, if the system does not report one.
const ASSUMED_BYTES: u64 = 2 * 1024 * 1024 * 1024;

/// Where one layout of control groups keeps the memory limit.
struct CgroupLayout {
    controller: &'static str,
    mount: &'static str,
    limit_file: &'static str,
}

/// Version 2, version 2 alongside version 1, and version 1.
const CGROUP_LAYOUTS: [CgroupLayout; 3] = [
    CgroupLayout { controller: "", mount: "sys/fs/cgroup", limit_file: "memory.max" },
    CgroupLayout { controller: "", mount: "sys/fs/cgroup/unified", limit_file: "memory.max" },
    CgroupLayout { controller: "memory", mount: "sys/fs/cgroup/memory", limit_file: "memory.limit_in_bytes" },
];

/// Returns how many bytes of memory this process may use. This is the machine's memory, or the limit of the process's
/// control group (version 1 or 2) if that is lower.
#[must_use]
pub fn available() -> u64 {
    available_at(Path::new("/"))
}

/// The smallest useful memory for requests, in bytes.
pub const REQUEST_MEMORY_MIN: ByteSize = ByteSize(64 << 20);
/// More memory for requests than this is rarely faster, and makes queues longer.
pub const REQUEST_MEMORY_USUAL: ByteSize = ByteSize(256 << 20);

/// Returns the setting `memory` of a router or coordinator. The default is half of the available memory, from 64 MiB to
/// 256 MiB.
#[must_use]
pub fn for_requests(setting: Option<ByteSize>) -> ByteSize {
    setting.unwrap_or_else(|| ByteSize(available() / 2).clamp(REQUEST_MEMORY_MIN, REQUEST_MEMORY_USUAL))
}

/// Checks the setting `memory`.
///
/// # Errors
/// The setting is below `least`.
pub fn check_setting(setting: Option<ByteSize>, least: ByteSize) -> Result<(), ConfigError> {
    match setting.filter(|memory| *memory < least) {
        Some(memory) => Err(invalid("memory", format!("{memory} is below the minimum of {least}"))),
        None => Ok(()),
    }
}

fn available_at(root: &Path) -> u64 {
    let groups = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(|line| cgroup_limits(root, line));
    limits.chain(machine_bytes(root)).min().unwrap_or(ASSUMED_BYTES)
}

/// Reads the line `MemTotal:       24684584 kB`.
fn machine_bytes(root: &Path) -> Option<u64> {
    let info = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the limits that apply to a control group, given a line `hierarchy:controllers:/path`. The limits of its
/// ancestors apply too.
///
/// In a container, the path can refer to the host's hierarchy. However, the container mounts only its own control
/// group, at the root. This function therefore skips control groups that do not exist.
fn cgroup_limits(root: &Path, line: &str) -> Vec<u64> {
    let Some((_hierarchy, rest)) = line.split_once(':') else { return Vec::new() };
    let Some((controllers, path)) = rest.split_once(':') else { return Vec::new() };
    let names: PathBuf = Path::new(path).components().filter(|part| matches!(part, Component::Normal(_))).collect();

    let mut limits = Vec::new();
    for layout in CGROUP_LAYOUTS {
        if !controllers.split(',').any(|name| name == layout.controller) {
            continue;
        }
        for group in names.ancestors() {
            let file = root.join(layout.mount).join(group).join(layout.limit_file);
            // The value "max" means that there is no limit.
            if let Ok(text) = std::fs::read_to_string(file)
                && let Ok(limit) = text.trim().parse()
            {
                limits.push(limit);
            }
        }
    }
    limits
}

/// A number of bytes, written for example as `512MiB`. Unlike [`bytesize::ByteSize`], it is printed without rounding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// The size as a `usize`, saturated.
    #[must_use]
    pub fn bytes(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounded = bytesize::ByteSize(self.0).to_string();
        if rounded.parse() == Ok(*self) { f.write_str(&rounded) } else { write!(f, "{} B", self.0) }
    }
}

impl From<ByteSize> for String {
    fn from(size: ByteSize) -> Self {
        size.to_string()
    }
}

impl TryFrom<String> for ByteSize {
    type Error = InvalidInput;

    fn try_from(text: String) -> Result<Self, InvalidInput> {
        text.parse()
    }
}

impl FromStr for ByteSize {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        match text.parse() {
            // The parser saturates if the size overflows.
            Ok(bytesize::ByteSize(bytes)) if bytes < u64::MAX => Ok(ByteSize(bytes)),
            _ => Err(InvalidInput(format!("'{text}' is not a size; use for example 512MiB or 4GiB"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: u64 = 8 * 1024 * 1024 * 1024;

    /// Returns the available memory of a fake machine that has 8 GiB and the given files.
    fn with(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let info = ("proc/meminfo", "MemTotal:        8388608 kB\nMemFree:   1 kB\n");
        for (path, content) in files.iter().chain([&info]) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        available_at(root.path())
    }

    #[test]
    fn without_limits_all_memory_of_the_machine_is_available() {
        assert_eq!(with(&[]), MACHINE);
        let unlimited = [
            ("proc/self/cgroup", "4:memory:/\n0::/a\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/a/memory.max", "max\n"),
        ];
        assert_eq!(with(&unlimited), MACHINE);
        assert_eq!(available_at(Path::new("/nowhere")), ASSUMED_BYTES);
    }

    #[test]
    fn the_lowest_limit_of_a_control_group_and_its_parents_applies() {
        let second = [
            ("proc/self/cgroup", "0::/pod/container\n"),
            ("sys/fs/cgroup/pod/memory.max", "2000\n"),
            ("sys/fs/cgroup/pod/container/memory.max", "3000\n"),
        ];
        assert_eq!(with(&second), 2000);
        let first = [
            ("proc/self/cgroup", "5:devices:/\n4:memory:/pod/container\n0::/\n"),
            ("sys/fs/cgroup/memory/pod/container/memory.limit_in_bytes", "4000\n"),
        ];
        assert_eq!(with(&first), 4000);
        let path_of_the_host = [
            ("proc/self/cgroup", "4:cpu,memory:/docker/0af1\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
        ];
        assert_eq!(with(&path_of_the_host), 5000);
    }

    #[test]
    fn sizes_survive_a_round_trip() {
        for (text, bytes) in [("512MiB", 512 << 20), ("4GiB", 4 << 30), ("64KiB", 65_536), ("7B", 7), ("0B", 0)] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)));
            for size in [ByteSize(bytes), ByteSize(bytes + 1)] {
                assert_eq!(size.to_string().parse(), Ok(size));
            }
        }
        assert_eq!("512 MiB".parse(), Ok(ByteSize(512 << 20)));
        for wrong in ["", "MiB", "-1GiB", "5 apples", "99999999999999GiB"] {
            assert!(wrong.parse::<ByteSize>().is_err(), "{wrong}");
        }
    }
}
