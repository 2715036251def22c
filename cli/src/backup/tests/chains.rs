//! Chains: each moment merges to the state of a model, and each damage is found.

use super::*;
use crate::backup::chain::{Chain, RollingCheck, Span};
use crate::backup::manifest::Moment;
use crate::backup::merge::{Selection, merge};
use crate::backup::scratch;
use crate::backup::storage::INCREMENTS;
use crate::backup::timeline::Timeline;
use anyhow::anyhow;
use fulcrum_client::v1;
use fulcrum_types::{Mode, Mono};
use std::collections::BTreeMap;

struct TestChain {
    _parent: tempfile::TempDir,
    folder: PathBuf,
    manifest: Manifest,
}

impl TestChain {
    /// The full backup has the records 0 to 19, and the moment 1,000.
    fn new() -> Self {
        let parent = tempfile::tempdir().unwrap();
        let (folder, manifest) = backup(parent.path());
        fs::create_dir(folder.join(INCREMENTS)).unwrap();
        Self { _parent: parent, folder, manifest }
    }

    fn first(&self) -> Moment {
        Moment::of(&self.manifest)
    }

    fn append(&self, parent: Moment, time_ms: u64, changes: &[(u64, KeyChange)]) -> Moment {
        self.append_with(parent, time_ms, changes, |_| {})
    }

    fn append_with(
        &self,
        parent: Moment,
        time_ms: u64,
        changes: &[(u64, KeyChange)],
        edit: impl Fn(&mut Increment),
    ) -> Moment {
        let directory = LocalDirectory::at(&self.folder.join(INCREMENTS));
        let moment = Moment { sequence: parent.sequence + 1, time_ms, id: time_ms };
        let mut writer = GroupWriter::with_blocks(&directory, moment.id, 2_000, 100);
        for (number, change) in changes {
            writer.add(&change.in_keyspace(1, &record(*number).key)).unwrap();
        }

        let mut increment = Increment { backup: "cut-1".into(), files: writer.finish().unwrap(), ..Default::default() };
        edit(&mut increment);
        let name =
            IncrementName { moment, parent, data_bytes: increment.data_bytes(), is_idle: increment.is_idle(&[]) };
        directory.write_atomically(&name.to_string(), increment.encode(name)).unwrap();
        moment
    }

    fn open(&self) -> Chain {
        Chain::open(&LocalDirectory::at(&self.folder)).unwrap()
    }

    /// Each block becomes a run of its own.
    fn merge(&self, at_ms: u64, prefixes: &[Bytes]) -> anyhow::Result<(KeyspaceEntry, Vec<KeyValueRecord>)> {
        let chain = self.open();
        let moment = Timeline::of([&chain]).before(at_ms).unwrap().moment;
        let path = chain.path(moment).map_err(|problem| anyhow!(problem.reason))?;
        let wanted = Selection { keyspaces: [1].into(), prefixes };
        let directory = scratch::create()?;
        let keyspace = merge(&chain, &path, &wanted, &directory, 1, |_| {})?.remove(0);

        let mut group = GroupRecords::of_keyspace(&directory, &keyspace).remove(0);
        let records = Vec::from_iter(std::iter::from_fn(|| group.next_record().unwrap()));
        assert_eq!(records.len() as u64, keyspace.keys);
        Ok((keyspace, records))
    }

    fn restore(&self, at_ms: u64) -> anyhow::Result<Vec<KeyValueRecord>> {
        Ok(self.merge(at_ms, &[])?.1)
    }

    fn check_step(&self, check: &mut RollingCheck, last: Moment, second: u64) -> Result<Moment, Problem> {
        check.step(&LocalDirectory::at(&self.folder), last, Mono(second * 1_000_000_000))
    }
}

fn put(number: u64) -> (u64, KeyChange) {
    (number, KeyChange::Put(record(number).value, record(number).expires_at_ms))
}

fn flip_a_bit(path: &Path) {
    let mut content = fs::read(path).unwrap();
    content[40] ^= 1;
    fs::write(path, content).unwrap();
}

#[test]
fn each_moment_of_a_branching_chain_merges_to_the_state_of_a_model() {
    let chain = TestChain::new();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut states = vec![(chain.first(), BTreeMap::from_iter((0..20).map(|number| (number, record(number)))))];

    for second in 2..14 {
        // Two continuous backups take turns.
        let (parent, mut state) = states[states.len().saturating_sub(2)].clone();
        let mut changes = Vec::new();
        for _ in 0..30 {
            let number = rng.u64(..40);
            let KeyValueRecord { value, expires_at_ms, .. } = record(rng.u64(..1_000));
            let change = match (rng.u8(..3), state.get_mut(&number)) {
                (0, Some(old)) => {
                    old.expires_at_ms += 7;
                    KeyChange::Renew(old.expires_at_ms)
                }
                (1, _) => {
                    state.remove(&number);
                    KeyChange::Delete
                }
                _ => {
                    state.insert(number, KeyValueRecord { value: value.clone(), expires_at_ms, ..record(number) });
                    KeyChange::Put(value, expires_at_ms)
                }
            };
            changes.push((number, change));
        }
        states.push((chain.append(parent, second * 1_000, &changes), state));
    }

    for (moment, state) in states {
        assert_eq!(chain.restore(moment.time_ms + 999).unwrap(), Vec::from_iter(state.into_values()), "{moment}");
    }
}

#[test]
fn a_new_keyspace_has_nothing_of_an_earlier_one_with_its_id() {
    let chain = TestChain::new();
    let old = chain.append(chain.first(), 2_000, &[put(31)]);
    chain.append_with(old, 3_000, &[put(32)], |increment| {
        increment.copied = vec![1];
        increment.keyspaces = Some(manifest(Vec::new()).keyspaces);
    });

    assert_eq!(chain.restore(2_000).unwrap().len(), 21);
    assert_eq!(chain.restore(3_000).unwrap(), [record(32)]);
}

#[test]
fn a_moment_has_the_highest_version_of_all_its_increments() {
    let chain = TestChain::new();
    let mut last = chain.first();
    for (time_ms, version) in [(2_000, 70), (3_000, 90), (4_000, 0)] {
        last = chain
            .append_with(last, time_ms, &[(1, KeyChange::Delete)], |increment| increment.highest_version = version);
    }
    let highest = |at_ms| chain.merge(at_ms, &[]).unwrap().0.groups[0].highest_version;
    assert_eq!([2_000, 3_000, 4_000].map(highest), [70, 90, 90]);
}

#[test]
fn a_moment_has_the_tokens_and_options_of_its_time() {
    let chain = TestChain::new();
    let token = v1::SavedToken { name: "shop".into(), ..Default::default() };
    let created = chain.append_with(chain.first(), 2_000, &[], |increment| {
        increment.metadata = Some(v1::BackupMetadata { tokens: vec![token.clone()], ..Default::default() });
    });
    let altered = chain.append_with(created, 3_000, &[], |increment| {
        increment.keyspaces.insert(manifest(Vec::new()).keyspaces)[0].settings.max_bytes = Some(7);
    });
    let revoked = chain.append_with(altered, 4_000, &[], |increment| increment.metadata = Some(Default::default()));

    let opened = chain.open();
    let state = |moment| {
        let manifest = opened.manifest_after(&opened.path(opened.last_change(moment)).unwrap());
        assert_eq!((manifest.keys(), manifest.cut == "cut-1"), (20, moment == chain.first()));
        (manifest.metadata.tokens.len(), manifest.keyspaces[0].settings.max_bytes)
    };
    assert_eq!(
        [chain.first(), created, altered, revoked].map(state),
        [(0, None), (1, None), (1, Some(7)), (0, Some(7))]
    );
}

#[test]
fn the_incomplete_changes_of_an_older_keyspace_do_not_count() {
    let chain = TestChain::new();
    let older = vec![OlderKeyspace { id: 1, name: "orders".into(), moment: Some(chain.first()) }];
    let failed = chain.append_with(chain.first(), 2_000, &[put(30)], |increment| increment.older = older.clone());
    let caught_up = chain.append(failed, 3_000, &[put(30), put(31)]);

    assert_eq!([2_000, 3_000].map(|at_ms| chain.restore(at_ms).unwrap().len()), [20, 22]);
    assert_eq!([failed, caught_up].map(|moment| chain.open().older_at(moment).unwrap()), [older.clone(), Vec::new()]);
    assert!(!Increment::default().is_idle(&older), "a restore reads no idle increment");
}

#[test]
fn a_copied_leaderless_keyspace_keeps_its_siblings() {
    let chain = TestChain::new();
    chain.append_with(chain.first(), 2_000, &[(1, put(7).1), (1, put(8).1), put(2)], |increment| {
        increment.copied = vec![1];
        let settings = (&KeyspaceOptions::of(Mode::Leaderless, 1)).into();
        increment.keyspaces.insert(manifest(Vec::new()).keyspaces)[0].settings = settings;
    });
    let sibling = |number| KeyValueRecord { key: record(1).key, ..record(number) };
    assert_eq!(chain.restore(2_000).unwrap(), [sibling(7), sibling(8), record(2)]);
}

#[test]
fn a_renewal_brings_no_deleted_key_back() {
    let chain = TestChain::new();
    chain.append(chain.first(), 2_000, &[(0, KeyChange::Delete), (0, KeyChange::Renew(9))]);
    assert_eq!(chain.restore(2_000).unwrap(), Vec::from_iter((1..20).map(record)));
}

#[test]
fn a_merge_keeps_only_its_prefixes() {
    let chain = TestChain::new();
    chain.append(chain.first(), 2_000, &[(10, KeyChange::Delete), put(30)]);
    let prefixes = ["key 003", "key 001", "key 0012"].map(Bytes::from);
    assert_eq!(chain.merge(2_000, &prefixes).unwrap().1, Vec::from_iter((11..20).chain([30]).map(record)));
}

#[test]
fn the_newest_moment_can_have_the_earliest_time() {
    let chain = TestChain::new();
    let ahead = chain.append(chain.first(), 900_000, &[put(30)]);
    let corrected = chain.append(ahead, 500, &[put(31)]);
    assert_eq!(Timeline::of([&chain.open()]).newest().unwrap().moment, corrected);
    assert_eq!(chain.restore(600).unwrap().len(), 22);
}

#[test]
fn the_rolling_check_finds_every_changed_or_missing_file() {
    let chain = TestChain::new();
    let first = chain.append(chain.first(), 2_000, &[put(30)]);
    let last = chain.append(first, 3_000, &[put(31)]);
    let check = || chain.check_step(&mut RollingCheck::default(), last, 0);
    assert_eq!(check(), Ok(last));

    let folders = [chain.folder.clone(), chain.folder.join(INCREMENTS)];
    let paths = folders.iter().flat_map(|folder| names(folder).into_iter().map(|name| folder.join(name)));
    for path in paths.filter(|path| path.is_file() && !path.ends_with(MANIFEST_SUM)) {
        let intact = fs::read(&path).unwrap();
        flip_a_bit(&path);
        assert_eq!(check().unwrap_err().kind, ProblemKind::Damaged, "{path:?}");
        fs::remove_file(&path).unwrap();
        assert_eq!(check().unwrap_err().kind, ProblemKind::Damaged, "{path:?}");
        fs::write(path, intact).unwrap();
    }
}

#[test]
fn the_rolling_check_spreads_its_reads_and_lists_the_files_every_minute() {
    let chain = TestChain::new();
    let last = (2..42).fold(chain.first(), |last, second| chain.append(last, second * 1_000, &[put(30)]));
    let mut check = RollingCheck::default();
    for _ in 0..4 {
        chain.check_step(&mut check, last, 0).unwrap();
    }

    // The round has not ended, so only a listing sees the files of a later increment.
    let later = chain.append(last, 99_000, &[put(31)]);
    fs::remove_file(chain.folder.join(INCREMENTS).join(file::name(later.id, 1))).unwrap();
    assert_eq!(chain.check_step(&mut check, later, 59), Ok(last));
    assert_eq!(chain.check_step(&mut check, later, 60).unwrap_err().kind, ProblemKind::Damaged);
}

#[test]
fn a_listing_shows_a_missing_or_truncated_data_file() {
    let chain = TestChain::new();
    let good = chain.append(chain.first(), 2_000, &[put(30)]);
    let bad = chain.append(good, 3_000, &Vec::from_iter((31..99).map(put)));
    assert!(!chain.open().is_broken());

    let path = chain.folder.join(INCREMENTS).join(file::name(bad.id, 2));
    for damage in [|path| fs::write(path, "short"), fs::remove_file] {
        damage(&path).unwrap();
        assert!(chain.open().is_broken());
        assert_eq!(chain.open().spans(), [Span { from_ms: 1_000, to_ms: 2_000 }]);
    }
}

#[test]
fn a_missing_or_changed_file_ends_the_good_moments_before_its_increment() {
    let chain = TestChain::new();
    let folder = chain.folder.join(INCREMENTS);
    let good = chain.append(chain.first(), 2_000, &[(1, KeyChange::Delete)]);
    let earlier = names(&folder);
    let bad = chain.append(good, 3_000, &[(2, KeyChange::Delete)]);
    let files = Vec::from_iter(names(&folder).into_iter().filter(|name| !earlier.contains(name)));
    chain.append(bad, 4_000, &[(3, KeyChange::Delete)]);
    assert_eq!((files.len(), chain.open().check().0), (2, Vec::new()));

    for (name, other) in files.iter().zip(&earlier) {
        let path = folder.join(name);
        let intact = fs::read(&path).unwrap();
        let flipped = Vec::from_iter(intact.iter().enumerate().map(|(at, byte)| byte ^ u8::from(at == 40)));
        let swapped = fs::read(folder.join(other)).unwrap();
        for content in
            [None, Some(intact[1..].to_vec()), Some([&intact[..], b"x"].concat()), Some(flipped), Some(swapped)]
        {
            content.map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)).unwrap();
            let (problems, moments) = chain.open().check();
            assert_eq!((problems.len(), moments.last()), (1, Some(&good)), "{name}: {problems:?}");
            assert_eq!([2_500, 3_500, 4_500].map(|at_ms| chain.restore(at_ms).is_ok()), [true, false, false]);
        }
        fs::write(path, intact).unwrap();
    }
}

#[test]
fn an_increment_of_another_backup_is_named_as_such() {
    let chain = TestChain::new();
    let parent = Moment { sequence: 2, time_ms: 1_500, id: 9 };
    chain.append_with(parent, 2_000, &[(1, KeyChange::Delete)], |increment| increment.backup = "cut-2".into());

    let (problems, moments) = chain.open().check();
    assert_eq!((problems.len(), moments), (1, [chain.first()].into()));
    assert_eq!(chain.restore(2_000).unwrap_err().to_string(), "the increment belongs to another backup");
}

#[test]
fn an_idle_time_belongs_to_a_span_and_an_absence_of_the_continuous_backup_does_not() {
    let chain = TestChain::new();
    let change = [(1, KeyChange::Delete)];
    let before = chain.append(chain.first(), 11_000, &change);
    chain.append(before, 500_000, &[]);
    let after = chain.append(before, 510_000, &change);
    chain.append(after, 900_000, &change);

    let spans = [(1_000, 510_000), (900_000, 900_000)].map(|(from_ms, to_ms)| Span { from_ms, to_ms });
    assert_eq!(chain.open().spans(), spans);
    assert_eq!(chain.open().unchanged_until_ms(before), 500_000);
}

#[test]
fn a_chain_without_the_checksum_of_its_manifest_is_damaged_and_not_unfinished() {
    let chain = TestChain::new();
    fs::remove_file(chain.folder.join(MANIFEST_SUM)).unwrap();
    assert_eq!(Chain::open(&LocalDirectory::at(&chain.folder)).unwrap_err().kind, ProblemKind::Damaged);
}
