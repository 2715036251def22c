//! Chains: each moment merges to the state of a model, and each damage is found.

use super::*;
use crate::backup::chain::{Chain, Span};
use crate::backup::increment::Moment;
use crate::backup::merge::merge;
use crate::backup::storage::INCREMENTS;
use anyhow::anyhow;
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
        let moment = Moment { time_ms, id: time_ms };
        let mut writer = GroupWriter::with_blocks(&directory, moment.id, 2_000, 100);
        for (number, change) in changes {
            writer.add(&change.in_keyspace(1, &record(*number).key)).unwrap();
        }

        let mut increment = Increment { backup: "cut-1".into(), files: writer.finish().unwrap(), ..Default::default() };
        edit(&mut increment);
        let name = IncrementName { moment, parent, is_idle: increment.is_idle() };
        directory.write_atomically(&name.to_string(), increment.encode(name)).unwrap();
        moment
    }

    fn open(&self) -> Chain {
        Chain::open(&LocalDirectory::at(&self.folder)).unwrap()
    }

    /// Each block becomes a run of its own.
    fn restore(&self, at_ms: u64) -> anyhow::Result<Vec<KeyValueRecord>> {
        let chain = self.open();
        let path = chain.path(chain.last_moment(at_ms).unwrap()).map_err(|problem| anyhow!(problem.reason))?;
        let (directory, manifest) = merge(&chain, &path, &[1].into(), 1, |_| {})?;

        let mut group = GroupRecords::of_keyspace(&directory, &manifest.keyspaces[0]).remove(0);
        let records = Vec::from_iter(std::iter::from_fn(|| group.next_record().unwrap()));
        assert_eq!(records.len() as u64, manifest.keys());
        Ok(records)
    }
}

#[test]
fn each_moment_of_a_branching_chain_merges_to_the_state_of_a_model() {
    let chain = TestChain::new();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut states = vec![(chain.first(), BTreeMap::from_iter((0..20).map(|number| (number, record(number)))))];

    for second in 2..14 {
        // Two followers take turns.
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
    let put = |number| [(number, KeyChange::Put(record(number).value, 0))];
    let old = chain.append(chain.first(), 2_000, &put(31));
    chain.append_with(old, 3_000, &put(32), |increment| {
        increment.copied = vec![1];
        increment.keyspaces = Some(manifest(Vec::new()).keyspaces);
    });

    assert_eq!(chain.restore(2_000).unwrap().len(), 21);
    assert_eq!(chain.restore(3_000).unwrap(), [record(32)]);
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
    let parent = Moment { time_ms: 1_500, id: 9 };
    chain.append_with(parent, 2_000, &[(1, KeyChange::Delete)], |increment| increment.backup = "cut-2".into());

    let (problems, moments) = chain.open().check();
    assert_eq!((problems.len(), moments), (1, [chain.first()].into()));
    assert_eq!(chain.restore(2_000).unwrap_err().to_string(), "the increment belongs to another backup");
}

#[test]
fn an_idle_time_belongs_to_a_span_and_an_absence_of_the_follower_does_not() {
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
