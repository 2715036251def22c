//! The place that holds a backup: a directory on a disk, or a prefix in object storage.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::{Debug, Display};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A directory on a disk, or a prefix in object storage.
pub type Directory = Arc<dyn Storage>;

/// The entries of a directory, by name.
pub type Listing = BTreeMap<String, Entry>;

/// Start of the name of the empty object that reserves a prefix for one backup. Readers ignore the object.
pub const CLAIM: &str = "CLAIM-";

/// The subdirectory of a backup that holds its increments.
pub const INCREMENTS: &str = "increments";
/// Number of requests that [`in_parallel`] sends at the same time.
pub(super) const PARALLEL_REQUESTS: usize = 32;

/// The entries that Finder, Explorer, Dolphin, archivers and file servers add to a folder by themselves.
const CLUTTER: [&str; 10] = [
    ".DS_Store",
    ".localized",
    ".AppleDouble",
    "__MACOSX",
    "Icon\r",
    "Thumbs.db",
    "ehthumbs.db",
    "desktop.ini",
    ".directory",
    "@eaDir",
];

/// Whether a program has added this entry by itself. macOS keeps the attributes of a file `NAME` in `._NAME`.
pub(super) fn is_clutter(name: &str) -> bool {
    name.starts_with("._") || CLUTTER.iter().any(|known| known.eq_ignore_ascii_case(name))
}

/// An entry of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A regular file or an object, with its size in bytes.
    File(u64),
    /// A directory or a prefix.
    Directory,
    /// A symbolic link.
    Link,
    /// A device, a pipe or a socket.
    Special,
}

/// Operations on a [`Directory`]. All of them that return a result block, and their errors name the file. `Display`
/// escapes the path for a message.
pub trait Storage: Debug + Display + Send + Sync {
    /// The exact path or URL.
    fn location(&self) -> OsString {
        self.to_string().into()
    }

    /// Returns a subdirectory, which need not exist.
    fn child(&self, name: &str) -> Directory;

    /// Lists the entries, without those of file managers, such as `.DS_Store`. Fails with
    /// [`io::ErrorKind::NotFound`] if the directory does not exist.
    fn list(&self) -> io::Result<Listing>;

    /// Reads a range of a file. Returns fewer bytes if the file ends within the range.
    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Bytes>;

    /// The best size of a [`Storage::read`], in bytes.
    fn chunk_bytes(&self) -> u64;

    /// Writes a new file, and returns when its content is durable.
    fn write(&self, name: &str, content: Bytes) -> io::Result<()>;

    /// Writes a new file that appears completely or not at all, and only after the earlier files of this directory.
    fn write_atomically(&self, name: &str, content: Bytes) -> io::Result<()> {
        self.write(name, content)
    }

    /// Creates this directory unless it exists. Object storage needs none.
    fn create(&self) -> io::Result<()> {
        Ok(())
    }

    /// Removes files. A missing file is no error.
    fn remove(&self, names: Vec<String>) -> io::Result<()>;

    /// Removes the directory with its files.
    fn remove_all(&self) -> io::Result<()>;

    /// Reserves this directory for a new backup, and returns the directory that receives the files. Of several
    /// concurrent calls, at most one succeeds.
    fn reserve(&self) -> io::Result<Directory>;

    /// Makes the files that were written since [`Storage::reserve`] appear in this directory.
    fn publish(&self) -> io::Result<()>;
}

/// Returns the error for a directory that a new backup cannot use.
pub(super) fn already_exists(directory: impl Display) -> io::Error {
    let reason = format!("{directory} already exists: choose another directory, or remove it");
    io::Error::new(io::ErrorKind::AlreadyExists, reason)
}

/// Runs a blocking request for each item, several at a time. Returns the results in order.
pub(crate) fn in_parallel<T: Sync, R: Send>(items: &[T], request: impl Fn(&T) -> R + Sync) -> impl Iterator<Item = R> {
    items.chunks(PARALLEL_REQUESTS).flat_map(move |items| {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| request(item))));
            let results = threads.into_iter().map(|thread| thread.join());
            Vec::from_iter(results.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
        })
    })
}

/// Lists a directory. One that does not exist is empty.
pub(super) fn list_if_present(directory: &Directory) -> io::Result<Listing> {
    match directory.list() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Listing::new()),
        listing => listing,
    }
}
