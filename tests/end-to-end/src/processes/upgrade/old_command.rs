//! What the command line of the old release must still do: restore a new backup, and share a lock with the new one.

use super::cluster::Release::{self, New, Old};
use super::feed::{FEED, scan_keys};
use super::load::{BANK, Load};
use crate::processes::support::{TIMEOUT, World};
use fulcrum_client::{Client, Config, Range, Row};
use fulcrum_types::Mode;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::{Command, Output};
use tempfile::TempDir;

/// The exit code of `fulcrum lock` if another client holds the lock.
const LOCK_BUSY: i32 = 11;

/// Returns the program and the arguments of a command.
fn fulcrum(release: Release, world: &World, arguments: &[&str]) -> Vec<OsString> {
    let arguments = [&["--router", &world.router_address, "--deadline", "30s"], arguments].concat();
    [release.programs().join("fulcrum").into()].into_iter().chain(arguments.iter().map(OsString::from)).collect()
}

fn run(command: &[OsString]) -> Output {
    Command::new(&command[0]).args(&command[1..]).output().unwrap()
}

/// Lets each release hold a lock while the other one tries to take it, and then a free one.
pub fn assert_locks_exclude(world: &World) {
    for (holder, rival) in [(Old, New), (New, Old)] {
        for (name, expected) in [("shared", LOCK_BUSY), ("free", 0)] {
            let mut command = fulcrum(holder, world, &["lock", FEED, "shared", "--ttl", "30s", "--"]);
            command.extend(fulcrum(rival, world, &["lock", FEED, name, "--ttl", "30s", "--wait", "0s", "--", "true"]));
            let output = run(&command);
            assert_eq!(output.status.code(), Some(expected), "{holder:?} holds, {rival:?} tries {name}: {output:?}");
        }
    }
}

/// A backup by the new command, and what it must contain.
pub struct Backup {
    folder: TempDir,
    feed: BTreeSet<String>,
    leaderless: BTreeSet<String>,
    money: i64,
}

impl Backup {
    pub fn create(world: &World, load: &Load) -> Self {
        let backup = Self {
            folder: tempfile::tempdir().unwrap(),
            feed: load.feed_keys(),
            leaderless: load.leaderless_keys(),
            money: load.money(),
        };
        world.ok(&["backup", "create", &backup.path()]);
        backup
    }

    fn path(&self) -> String {
        self.folder.path().join("backup").display().to_string()
    }

    /// Restores the backup into an empty cluster of the old release. The command compares all keys with the files.
    pub async fn assert_old_release_restores(&self) {
        let mut world = World::new();
        world.cluster.programs = Old.programs();
        world.start(3);
        let output = run(&fulcrum(Old, &world, &["backup", "restore", &self.path(), "--metadata", "--yes"]));
        assert!(output.status.success(), "{output:?}");

        let client = Client::connect(Config::new(&world.router_address).deadline(TIMEOUT)).await.unwrap();
        for (name, keys) in [(FEED, &self.feed), (Mode::Leaderless.name(), &self.leaderless)] {
            assert!(scan_keys(&client.keyspace(name)).await.unwrap().is_superset(keys), "{name} lacks keys");
        }
        let accounts: Vec<Row> = client.keyspace(BANK).scan(Range::all()).rows().try_collect().await.unwrap();
        let balances = accounts.iter().map(|row| String::from_utf8_lossy(&row.value.value).parse::<i64>().unwrap());
        assert_eq!(balances.sum::<i64>(), self.money);
    }
}
