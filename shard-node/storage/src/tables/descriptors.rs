//! The table files that stay open between reads. The event loop can read only those from the page cache.
//!
//! The limit on open files applies to the process, so all its stores share one cache. A closed file costs a read one
//! trip through the pool. A lookup that a filter answers needs no file.

use crate::os::File;
use fulcrum_os::open_files;
use quick_cache::sync::Cache;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

/// Open files, by the number of their store and their own number.
type SharedFiles = Arc<Cache<(u64, u64), Arc<File>>>;

/// The open table files of one store.
pub(super) struct Descriptors {
    store: u64,
    files: SharedFiles,
}

impl Descriptors {
    pub(super) fn new() -> Self {
        static FILES: LazyLock<SharedFiles> = LazyLock::new(|| Arc::new(Cache::new(open_files::for_tables())));
        static NEXT_STORE: AtomicU64 = AtomicU64::new(0);
        Self { store: NEXT_STORE.fetch_add(1, Ordering::Relaxed), files: FILES.clone() }
    }

    pub(super) fn get(&self, number: u64) -> Option<Arc<File>> {
        self.files.get(&(self.store, number))
    }

    pub(super) fn get_or_open(&self, number: u64, open: impl FnOnce() -> io::Result<File>) -> io::Result<Arc<File>> {
        self.files.get_or_insert_with(&(self.store, number), || open().map(Arc::new))
    }

    pub(super) fn insert(&self, number: u64, file: File) {
        self.files.insert((self.store, number), Arc::new(file));
    }

    pub(super) fn close(&self, number: u64) {
        self.files.remove(&(self.store, number));
    }
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        self.files.retain(|(store, _), _| *store != self.store);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::simulated::on_new_machine;
    use crate::os::{OpenMode, os};

    /// This many files of 32 MiB hold 200 GiB.
    const FILES: u64 = 6_400;

    /// Uses each file once, and returns how many it has opened.
    fn opens(descriptors: &Descriptors) -> u64 {
        let mut opens = 0;
        for number in 0..FILES {
            let open = || {
                opens += 1;
                os().open("/data/table".as_ref(), OpenMode::Create)
            };
            descriptors.get_or_open(number, open).unwrap();
        }
        opens
    }

    #[test]
    fn one_store_may_use_all_descriptors() {
        let descriptors = Descriptors { store: 0, files: Arc::new(Cache::new(14_336)) };
        assert_eq!(on_new_machine(|| [opens(&descriptors), opens(&descriptors)]), [FILES, 0]);
    }

    #[test]
    fn stores_share_a_low_limit_but_no_file() {
        let files = Arc::new(Cache::new(128));
        let stores = [0, 1].map(|store| Descriptors { store, files: files.clone() });
        assert_eq!(on_new_machine(|| stores.each_ref().map(opens)), [FILES; 2]);
        assert!(files.len() <= 128);

        drop(stores);
        assert!(files.is_empty());
    }
}
