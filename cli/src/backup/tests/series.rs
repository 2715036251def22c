//! Tests which backups of a series `--keep` removes.

use super::*;
use crate::backup::chain::open_all;
use crate::backup::series::{Retention, SeriesClock, check_is_no_backup, highest_sequence, prune};
use crate::backup::times::name_at;

const HOUR: u64 = 3_600_000;

/// Writes a backup that starts at this hour. Returns its path and its manifest.
fn backup_at(series: &Path, hour: u64, change: fn(&mut Manifest)) -> (PathBuf, Manifest) {
    let folder = series.join(name_at(hour * HOUR));
    let target = create(&folder).unwrap();
    let mut manifest = Manifest {
        begun_at_ms: hour * HOUR,
        sequence: hour * HOUR,
        ..manifest(vec![group(target.directory(), 4, 0..2)])
    };
    change(&mut manifest);
    finish(&target, &manifest).unwrap();
    (folder, manifest)
}

fn keep(backups: u64) -> Retention {
    Retention { backups, period_ms: 0 }
}

fn at(hours: &[u64]) -> Vec<String> {
    hours.iter().map(|hour| name_at(hour * HOUR)).collect()
}

#[test]
fn a_name_is_the_time_in_utc() {
    assert_eq!(name_at(1_709_210_096_007), "20240229T123456.007Z");
}

#[test]
fn only_complete_backups_of_the_same_source_count_and_are_removed() {
    let parent = tempfile::tempdir().unwrap();
    let (series, data) = (parent.path(), file::name(4, 1));
    backup_at(series, 1, |manifest| manifest.metadata.instance = "lost".into());
    for hour in [2, 3, 4] {
        backup_at(series, hour, |_| {});
    }
    backup_at(series, 5, |manifest| manifest.all_keyspaces = false);
    fs::remove_file(backup_at(series, 6, |_| {}).0.join(&data)).unwrap();
    fs::write(backup_at(series, 7, |_| {}).0.join(&data), "truncated").unwrap();
    fs::remove_file(backup_at(series, 8, |_| {}).0.join(MANIFEST_SUM)).unwrap();
    let (_, newest) = backup_at(series, 9, |_| {});
    // A concurrent command has started later and finished earlier.
    backup_at(series, 10, |_| {});
    fs::rename(backup_at(series, 0, |_| {}).0, series.join("0-by-hand")).unwrap();

    let pruned = prune(&LocalDirectory::at(series), &newest, keep(2), |_| {}).unwrap();
    assert_eq!(pruned.removed, at(&[3, 2]));
    assert_eq!(Vec::from_iter(pruned.ignored.into_iter().map(|(name, _)| name)), at(&[7, 6, 5, 1]));
    assert_eq!(names(series), [vec!["0-by-hand".to_owned()], at(&[1, 4, 5, 6, 7, 8, 9, 10])].concat());
}

#[test]
fn the_sequence_orders_backups_whatever_their_names() {
    let parent = tempfile::tempdir().unwrap();
    let series = LocalDirectory::at(parent.path());
    backup_at(parent.path(), 50, |manifest| manifest.sequence = 1);
    backup_at(parent.path(), 1, |manifest| manifest.sequence = 2);
    backup_at(parent.path(), 2, |manifest| manifest.sequence = 3);
    let (_, newest) = backup_at(parent.path(), 3, |manifest| manifest.sequence = 3);
    assert_eq!(highest_sequence(&open_all(&series).unwrap()), Ok(3));
    assert_eq!(prune(&series, &newest, keep(2), |_| {}).unwrap().removed, at(&[50]));
    assert_eq!(prune(&series, &newest, keep(1), |_| {}).unwrap().removed, at(&[1]), "a concurrent backup stays");
}

#[test]
fn a_continuous_backup_continues_above_every_sequence_that_it_has_seen() {
    let clock = SeriesClock::start();
    clock.observe(HOUR);
    clock.observe(5);
    let sequences = [HOUR, clock.next(), clock.next()];
    assert!(sequences.is_sorted_by(|a, b| a < b), "{sequences:?}");
}

#[test]
fn further_backups_do_not_shorten_the_period_of_a_continuous_backup() {
    let parent = tempfile::tempdir().unwrap();
    let [.., (_, newest)] = [1, 2, 7, 8, 9].map(|hour| backup_at(parent.path(), hour, |_| {}));
    let keep = Retention { backups: 2, period_ms: 5 * HOUR };
    assert_eq!(prune(&LocalDirectory::at(parent.path()), &newest, keep, |_| {}).unwrap().removed, at(&[1]));
}

#[test]
fn the_last_backup_of_an_unavailable_keyspace_stays() {
    let parent = tempfile::tempdir().unwrap();
    let lacks =
        |manifest: &mut Manifest| manifest.older = vec![OlderKeyspace { id: 1, name: "orders".into(), moment: None }];
    for hour in [1, 2] {
        backup_at(parent.path(), hour, |_| {});
    }
    let [_, (_, newest)] = [3, 4].map(|hour| backup_at(parent.path(), hour, lacks));
    assert_eq!(prune(&LocalDirectory::at(parent.path()), &newest, keep(1), |_| {}).unwrap().removed, at(&[3, 1]));
}

#[test]
fn a_backup_of_an_unknown_format_stays() {
    let parent = tempfile::tempdir().unwrap();
    let series = LocalDirectory::at(parent.path());
    backup_at(parent.path(), 1, |_| {});
    backup_at(parent.path(), 2, |manifest| manifest.format += 1);
    let (_, newest) = backup_at(parent.path(), 3, |_| {});
    assert_eq!(prune(&series, &newest, keep(1), |_| {}).unwrap().removed, at(&[1]));
}

#[test]
fn a_backup_cannot_be_a_series() {
    let parent = tempfile::tempdir().unwrap();
    let (backup, _) = backup_at(parent.path(), 1, |_| {});
    check_is_no_backup(&LocalDirectory::at(parent.path())).unwrap();
    check_is_no_backup(&LocalDirectory::at(&parent.path().join("absent"))).unwrap();
    check_is_no_backup(&LocalDirectory::at(&backup)).unwrap_err();
}

#[test]
fn foreign_files_with_similar_names_stay() {
    let parent = tempfile::tempdir().unwrap();
    let series = parent.path();
    for (hour, name) in [(1, "sensor.data"), (2, "MANIFEST.txt"), (3, "group-4-00001.data/notes.txt")] {
        let path = series.join(name_at(hour * HOUR)).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "precious").unwrap();
    }
    let (_, newest) = backup_at(series, 99, |_| {});
    prune(&LocalDirectory::at(series), &newest, keep(1), |_| {}).unwrap();
    assert_eq!(names(series), at(&[1, 2, 3, 99]));
}

#[test]
fn an_unfinished_backup_is_removed_after_a_day() {
    let parent = tempfile::tempdir().unwrap();
    let series = parent.path();
    for hour in [1, 2] {
        fs::remove_file(backup_at(series, hour, |_| {}).0.join(MANIFEST_SUM)).unwrap();
    }
    fs::write(series.join(name_at(HOUR)).join("notes.txt"), "precious").unwrap();
    for hour in [3, 5] {
        group(create(&series.join(name_at(hour * HOUR))).unwrap().directory(), 4, 0..2);
    }
    let (_, newest) = backup_at(series, 28, |_| {});
    prune(&LocalDirectory::at(series), &newest, keep(5), |_| {}).unwrap();
    assert_eq!(names(series), [name_at(HOUR), name_at(5 * HOUR) + ".partial", name_at(28 * HOUR)]);
}

#[test]
fn the_files_of_a_file_manager_go_with_their_backup_but_those_of_a_user_protect_it() {
    let parent = tempfile::tempdir().unwrap();
    let series = LocalDirectory::at(parent.path());
    for (hour, name) in [(1, ".DS_Store"), (2, "notes.txt"), (3, "._MANIFEST.json"), (4, "THUMBS.DB")] {
        fs::write(backup_at(parent.path(), hour, |_| {}).0.join(name), "view").unwrap();
    }
    fs::remove_file(parent.path().join(name_at(HOUR)).join(MANIFEST_SUM)).unwrap();
    fs::create_dir(parent.path().join("@eaDir")).unwrap();

    let (_, newest) = backup_at(parent.path(), 99, |_| {});
    let pruned = prune(&series, &newest, keep(2), |_| {}).unwrap();
    assert_eq!(pruned.ignored, [(name_at(2 * HOUR), "notes.txt: the manifest does not list it".to_owned())]);
    assert_eq!(crate::backup::series::names(&series).unwrap(), at(&[2, 4, 99]));
}
