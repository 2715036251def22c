//! The machines of a cluster that `fulcrum setup` has written: their zones, their node numbers, and which run etcd.

use super::folder::Folder;
use crate::args::Machine;
use crate::exit::CliError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Number of machines that run etcd. Three members survive the loss of one.
pub(super) const ETCD_MEMBERS: usize = 3;
/// The nodes of the first machine are numbered from 100, those of the second from 200, and so on.
const NUMBERS_PER_MACHINE: usize = 100;
/// The file in the setup folder that stores the [`Inventory`].
const FILE: &str = "machines.json";

/// All machines of a cluster.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// The list only grows, because a machine's position determines its node numbers.
    machines: Vec<Machine>,
    etcd_members: Vec<Machine>,
}

impl Inventory {
    /// Creates the inventory of a new cluster, and spreads etcd over as many zones as possible.
    pub(super) fn new(machines: &[Machine]) -> Result<Self, CliError> {
        let mut inventory = Self::default();
        inventory.add(machines)?;

        // Each further member comes from the zone with the fewest members so far.
        let members = &mut inventory.etcd_members;
        while members.len() < ETCD_MEMBERS {
            let members_in_zone = |zone: &str| members.iter().filter(|member| member.zone == zone).count();
            let candidates = machines.iter().filter(|machine| !members.contains(machine));
            let Some(next) = candidates.min_by_key(|machine| members_in_zone(&machine.zone)) else {
                let why = format!("it needs at least {ETCD_MEMBERS} machines; no file was written");
                return Err(
                    CliError::usage("cannot set up the cluster", why).remedy("on one machine, run `fulcrum dev`")
                );
            };
            members.push(next.clone());
        }
        Ok(inventory)
    }

    pub(super) fn load(folder: &Folder) -> Result<Self, CliError> {
        serde_json::from_str(&folder.read(FILE)?).map_err(|error| CliError::file(format!("cannot read {FILE}"), error))
    }

    pub(super) fn save(&self, folder: &Folder) -> Result<(), CliError> {
        folder.write(FILE, &format!("{:#}", serde_json::json!(self)))
    }

    /// Adds machines that do not run etcd.
    pub(super) fn add(&mut self, machines: &[Machine]) -> Result<(), CliError> {
        for machine in machines {
            if self.machines.iter().any(|known| known.host == machine.host) {
                let why = "the cluster already has a machine of this name; no file was written";
                return Err(CliError::usage(format!("cannot add {}", machine.host), why));
            }
            self.machines.push(machine.clone());
        }
        Ok(())
    }

    pub(super) fn machines(&self) -> &[Machine] {
        &self.machines
    }

    pub(super) fn etcd_members(&self) -> &[Machine] {
        &self.etcd_members
    }

    pub(super) fn zone_count(&self) -> usize {
        self.machines.iter().map(|machine| &machine.zone).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of a machine's first shard-node.
    pub(super) fn first_node(&self, machine: &Machine) -> usize {
        let earlier_machines = self.machines.iter().take_while(|known| *known != machine).count();
        (earlier_machines + 1) * NUMBERS_PER_MACHINE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(line: &str) -> Vec<Machine> {
        line.split(' ').map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn etcd_is_spread_over_the_zones() {
        let members = |line| Inventory::new(&machines(line)).unwrap().etcd_members;
        assert_eq!(members("m1=a m2=a m3=b m4=b m5=c"), machines("m1=a m3=b m5=c"));
        assert_eq!(members("m1=a m2=a m3=a m4=b"), machines("m1=a m4=b m2=a"));
    }

    #[test]
    fn a_cluster_needs_three_different_machines() {
        for line in ["m1=a m2=b", "m1=a m2=b M1.=c"] {
            assert!(Inventory::new(&machines(line)).is_err(), "{line}");
        }
    }

    #[test]
    fn names_that_would_break_paths_or_settings_are_rejected() {
        for text in ["db1", "db1=", "=a", "..=a", "../db1=a", "db1:7400=a", "-db1=a", "client=a", "db1=a\"", "db1=$a"] {
            assert!(text.parse::<Machine>().is_err(), "{text}");
        }
    }
}
