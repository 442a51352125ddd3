//! Runs the requests of a backup on a thread of their own.
//!
//! The callers compress, decode and commit between requests. On their thread, a download would
//! stall meanwhile and reach its timeout.

use std::{
    collections::BTreeSet,
    fmt, fs, io,
    mem::ManuallyDrop,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fated_backup::{BackupError, FILE_BYTES_MAX, ObjectStore};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use object_store::{Error, ObjectStoreExt, PutMode, path::Path};
use tokio::{
    runtime::{Builder, Handle},
    sync::{Semaphore, oneshot},
};

use crate::{
    BackupKeys, BackupUrl, age,
    directories::{create_durable, remove_abandoned, sync_deletions, sync_name},
    providers::ProviderClient,
};

/// Time after which an operation counts as failed. It suffices for the largest file at 0.2 MB/s.
/// Most requests to a provider fail sooner if it is silent, but a network file system has no limit.
/// For the listing of a provider, it begins anew with each name.
pub(crate) const OPERATION_TIME_MAX: Duration = Duration::from_secs(600);
/// Number of unfinished operations, including abandoned ones. Each holds a file in memory.
const OPERATIONS_MAX: usize = 24;
/// Number of files that one operation deletes, so that it stays far below its time limit.
const DELETIONS_MAX: usize = 1000;
/// Time for which a drop waits for abandoned operations on a directory, which cannot be cancelled.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
/// Time for which a directory that has lost all its files counts as unmounted, and not as emptied.
/// Files that are written below a mount point are missing from the backup once the volume returns.
const REMOUNT_TIME_MAX: Duration = Duration::from_secs(300);

/// An object store with the keys of its files. Dropping it ends its thread and waits for it.
pub struct BackupStore {
    shared: Arc<StoreAccess>,
    runtime: Handle,
    permits: Arc<Semaphore>,
    /// The thread, which ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

struct StoreAccess {
    url: BackupUrl,
    keys: Option<BackupKeys>,
    client: ProviderClient,
    directory: Mutex<DirectoryState>,
}

/// Result of the last check of a directory.
#[derive(Clone, Copy)]
enum DirectoryState {
    /// The directory may be empty or missing.
    New,
    Filled,
    /// The directory had files, and has been empty or missing since this time.
    Lost(Instant),
}

impl BackupStore {
    /// Prepares the access with the credentials of the environment. Sends no request. With `keys`,
    /// new files are encrypted. Files without encryption can always be read.
    pub fn open(url: &BackupUrl, keys: Option<BackupKeys>) -> Result<Self, String> {
        let client = ProviderClient::new(url).map_err(|error| format!("{url}: {error}"))?;
        let failed = |error| format!("cannot start the thread for {url}: {error}");
        // tokio panics if its pool is empty and the system refuses a thread. The first thread of
        // the pool therefore starts below, and none ends.
        let runtime = Builder::new_current_thread()
            .max_blocking_threads(OPERATIONS_MAX)
            .thread_keep_alive(Duration::MAX)
            .enable_all()
            .build();
        let (runtime, (stop, stopped)) = (runtime.map_err(failed)?, oneshot::channel());
        let handle = runtime.handle().clone();
        // A failed spawn drops the closure. tokio panics if a runtime is dropped in a task.
        let runtime = ManuallyDrop::new(runtime);
        let run = move || {
            let runtime = ManuallyDrop::into_inner(runtime);
            let _ = runtime.block_on(stopped);
            runtime.shutdown_timeout(CLOSE_TIME_MAX);
        };
        let thread = thread::Builder::new().name("objects".to_owned());
        let thread = thread.spawn(run).map_err(failed)?;
        // At the limit of threads, this probe returns an error before tokio can panic.
        let _ = thread::Builder::new().spawn(|| ()).map_err(failed)?.join();
        drop(handle.spawn_blocking(|| ()));
        let (url, directory) = (url.clone(), Mutex::new(DirectoryState::New));
        Ok(Self {
            shared: Arc::new(StoreAccess {
                url,
                keys,
                client,
                directory,
            }),
            runtime: handle,
            permits: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            thread: Some((stop, thread)),
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        time_max: Duration,
        operation: impl Future<Output = Result<T, BackupError>> + Send + 'static,
    ) -> Result<T, BackupError> {
        let (permits, access) = (Arc::clone(&self.permits), Arc::clone(&self.shared));
        let operation = async move {
            access.check_directory().await?;
            operation.await
        };
        let is_directory = self.shared.url.directory().is_some();
        let admitted = async move {
            let permit = permits.acquire_owned().await;
            if !is_directory {
                return Some(operation.await);
            }
            // A system call cannot be cancelled, so it keeps its permit after the timeout.
            let task = tokio::spawn(async { (operation.await, permit) });
            task.await.ok().map(|(result, _)| result)
        };
        let limited = async move { tokio::time::timeout(time_max, admitted).await };
        match self.runtime.spawn(limited).await {
            Ok(Ok(Some(result))) => result,
            _ => Err(BackupError::Storage(format!(
                "{} has not completed a request",
                self.shared.url
            ))),
        }
    }
}

impl Drop for BackupStore {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // The thread has reported a panic itself.
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for BackupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupStore({})", self.shared.url)
    }
}

impl StoreAccess {
    fn path(&self, name: &str) -> Result<Path, BackupError> {
        let path = Path::parse(format!("{}/{name}", self.url.path));
        path.map_err(|error| self.error("use", &error.into()))
    }

    fn error(&self, action: &str, error: &Error) -> BackupError {
        let cause = self.client.secrets.describe(error);
        let is_denied = ["401 Unauthorized", "403 Forbidden"].map(|status| cause.contains(status));
        let advice = match is_denied.contains(&true) {
            true => "; check the credentials and their permissions",
            false => "",
        };
        BackupError::Storage(format!("cannot {action} {}: {cause}{advice}", self.url))
    }

    /// Fails while the volume of a directory may be unmounted. Reads fail too, because an uploader
    /// would begin a timeline in a directory that it finds empty.
    async fn check_directory(&self) -> Result<(), BackupError> {
        let Some(directory) = self.url.directory() else {
            return Ok(());
        };
        let has_files = move || fs::read_dir(directory).is_ok_and(|mut it| it.next().is_some());
        let has_files = tokio::task::spawn_blocking(has_files).await;
        let mut state = self.directory.lock().expect("the lock is not poisoned");
        *state = match *state {
            _ if matches!(has_files, Ok(true)) => DirectoryState::Filled,
            DirectoryState::Filled => DirectoryState::Lost(Instant::now()),
            lost @ DirectoryState::Lost(since) if since.elapsed() < REMOUNT_TIME_MAX => lost,
            DirectoryState::Lost(_) | DirectoryState::New => DirectoryState::New,
        };
        match *state {
            DirectoryState::Lost(_) => Err(BackupError::Storage(format!(
                "{} is missing, empty or unreadable; mount its volume, or the backup begins anew \
                 after {REMOUNT_TIME_MAX:?}",
                self.url
            ))),
            DirectoryState::New | DirectoryState::Filled => Ok(()),
        }
    }

    async fn create(self: Arc<Self>, name: String, content: Bytes) -> Result<bool, BackupError> {
        if let Some(directory) = self.url.directory() {
            // The files contain all values, and the hashes of passwords.
            let create = move || create_durable(&directory, 0o700);
            // The write reports a directory that is still missing.
            let _ = tokio::task::spawn_blocking(create).await;
        }
        let content = match &self.keys {
            Some(keys) => age::encrypt(&keys.recipients, &content).into(),
            None => content,
        };
        let (path, mode) = (self.path(&name)?, PutMode::Create.into());
        let store = self.client.for_upload(content.len());
        match store.put_opts(&path, content.into(), mode).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {
                self.sync_name(&name).await.map(|()| false)
            }
            Err(error) => Err(self.error("write to", &error)),
        }
    }

    /// Syncs the name of a file in a directory. An attempt whose sync has failed leaves the file.
    async fn sync_name(&self, name: &str) -> Result<(), BackupError> {
        let Some(path) = self.url.directory().map(|it| it.join(name)) else {
            return Ok(());
        };
        let sync = tokio::task::spawn_blocking(move || sync_name(&path));
        let synced = sync.await.map_err(io::Error::other).flatten();
        synced.map_err(|error| BackupError::Storage(format!("cannot sync {}: {error}", self.url)))
    }

    async fn get(self: Arc<Self>, name: String) -> Result<Option<Bytes>, BackupError> {
        let path = self.path(&name)?;
        let read = match self.client.store.get(&path).await {
            // The library allocates the reported size at once.
            Ok(file) if file.meta.size > FILE_BYTES_MAX => {
                let reason = format!("it is too long, with {} bytes", file.meta.size);
                return Err(BackupError::Damaged { name, reason });
            }
            Ok(file) => file.bytes().await,
            Err(error) => Err(error),
        };
        let content = match read {
            Ok(content) if age::is_encrypted(&content) => content,
            Ok(content) => return Ok(Some(content)),
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(self.error("read from", &error)),
        };
        let key_error = |text| BackupError::Key(format!("the file {name} is encrypted{text}"));
        let Some(keys) = &self.keys else {
            return Err(key_error("; give its key with --backup-key-file"));
        };
        match age::decrypt(&keys.identities, &content) {
            Ok(content) => Ok(Some(content.into())),
            Err(age::DecryptError::NoKey) => Err(key_error(
                " with a key that the key file does not have; add that key to the file. If the \
                 files before it have the same key, its header is damaged: move it away",
            )),
            Err(age::DecryptError::Invalid(reason)) => {
                let reason = reason.to_owned();
                Err(BackupError::Damaged { name, reason })
            }
        }
    }

    async fn list(
        self: Arc<Self>,
        folder: String,
        after: String,
    ) -> Result<Vec<String>, BackupError> {
        if let Some(directory) = self.url.directory() {
            let list = move || list_directory(&directory.join(folder), &after);
            let names = async { tokio::task::spawn_blocking(list).await? }.await;
            let failed = |error| BackupError::Storage(format!("cannot list {}: {error}", self.url));
            return names.map_err(failed);
        }
        let (prefix, store) = (self.path(&folder)?, &self.client.store);
        let files = match &*after {
            "" => store.list(Some(&prefix)),
            _ => store.list_with_offset(Some(&prefix), &self.path(&format!("{folder}/{after}"))?),
        };
        let paths = sorted_paths(files.map_ok(|file| file.location), OPERATION_TIME_MAX).await;
        let (prefix, mut names) = (format!("{prefix}/"), Vec::new());
        for path in paths.map_err(|error| self.error("list", &error))? {
            let name = path.as_ref().strip_prefix(&prefix);
            names.extend(name.filter(|name| **name > *after).map(str::to_owned));
        }
        Ok(names)
    }

    async fn delete(self: Arc<Self>, names: Vec<String>) -> Result<(), BackupError> {
        let paths: Result<Vec<Path>, _> = names.iter().map(|name| self.path(name)).collect();
        let paths = stream::iter(paths?.into_iter().map(Ok)).boxed();
        if let Some(directory) = self.url.directory() {
            let names = names.clone();
            let _ = tokio::task::spawn_blocking(move || remove_abandoned(&directory, &names)).await;
        }
        let mut results = self.client.store.delete_stream(paths);
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(self.error("delete from", &error)),
            }
        }
        let Some(directory) = self.url.directory() else {
            return Ok(());
        };
        let sync = move || sync_deletions(&directory, &names);
        let synced = async { tokio::task::spawn_blocking(sync).await? }.await;
        synced.map_err(|error| BackupError::Storage(format!("cannot sync {}: {error}", self.url)))
    }
}

impl ObjectStore for BackupStore {
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        let access = Arc::clone(&self.shared);
        self.run(OPERATION_TIME_MAX, access.create(name.to_owned(), content))
            .await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let read = Arc::clone(&self.shared).get(name.to_owned());
        self.run(OPERATION_TIME_MAX, read).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let list = Arc::clone(&self.shared).list(folder.to_owned(), after.to_owned());
        // A timeline of a year has thousands of pages, so only the time between two is limited.
        let time_max = (self.shared.url.directory()).map_or(Duration::MAX, |_| OPERATION_TIME_MAX);
        self.run(time_max, list).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        for part in names.chunks(DELETIONS_MAX) {
            let access = Arc::clone(&self.shared);
            self.run(OPERATION_TIME_MAX, access.delete(part.to_vec()))
                .await?;
        }
        Ok(())
    }
}

/// Collects a listing, which may have any order and overlapping pages. Fails once most of its paths
/// are repetitions, because the listing of a server that ignores the continuation token has no end.
/// Also fails if no path arrives for `silence_max`, as with endless empty pages.
async fn sorted_paths(
    mut listing: impl Stream<Item = Result<Path, Error>> + Unpin,
    silence_max: Duration,
) -> Result<BTreeSet<Path>, Error> {
    let failure = |reason: &str| Error::Generic {
        store: "listing",
        source: reason.into(),
    };
    let (mut paths, mut repetitions) = (BTreeSet::new(), 0);
    while let Some(path) = (tokio::time::timeout(silence_max, listing.next()).await)
        .map_err(|_| failure("the server has sent no further name in time"))?
    {
        repetitions += usize::from(!paths.insert(path?));
        if repetitions > paths.len() {
            return Err(failure(
                "the server repeats a page; check that it supports ListObjectsV2 or its \
                 equivalent, and that no proxy drops the query of a request",
            ));
        }
    }
    Ok(paths)
}

/// Returns the sorted names of the complete files after `after`. The listing of `object_store`
/// omits each file whose attributes it cannot read, so a restore would end before that file.
fn list_directory(path: &std::path::Path, after: &str) -> io::Result<Vec<String>> {
    let list = || {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            // `object_store` appends `#` and a number to the name of a file while it writes it.
            if let Ok(name) = entry.file_name().into_string()
                && *name > *after
                && !name.contains('#')
                && !entry.file_type().is_ok_and(|kind| kind.is_dir())
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    };
    list().or_else(|error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        _ => Err(io::Error::other(format!("{}: {error}", path.display()))),
    })
}

#[cfg(test)]
mod tests {
    use std::{future, sync::mpsc::channel};

    use super::*;

    /// Goal: nothing is written in place of an unmounted volume, until it counts as emptied.
    #[tokio::test]
    async fn a_lost_directory_is_not_replaced_at_once() {
        let home = tempfile::tempdir().unwrap();
        let [target, volume] = ["target", "volume"].map(|name| home.path().join(name));
        let url: BackupUrl = format!("file://{}", target.display()).parse().unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        let create = async |name: &str| store.create(name, Bytes::new()).await;
        assert_eq!((create("a").await, create("b").await), (Ok(true), Ok(true)));
        fs::rename(&target, &volume).unwrap();
        assert!(create("c").await.is_err() && !target.exists());
        fs::create_dir(&target).unwrap();
        assert!(create("c").await.is_err() && store.list("folder", "").await.is_err());
        fs::rename(&volume, &target).unwrap();
        assert_eq!(create("c").await, Ok(true));

        fs::remove_dir_all(&target).unwrap();
        let expired = DirectoryState::Lost(Instant::now() - REMOUNT_TIME_MAX);
        *store.shared.directory.lock().unwrap() = expired;
        assert_eq!(create("d").await, Ok(true));
    }

    /// Goal: the sync after a deletion does not depend on the folder that was removed with it.
    #[tokio::test]
    async fn the_last_file_of_a_folder_can_be_deleted() {
        let home = tempfile::tempdir().unwrap();
        let url: BackupUrl = format!("file://{}", home.path().display()).parse().unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        for name in ["kept", "a/b/1"] {
            assert_eq!(store.create(name, Bytes::new()).await, Ok(true));
        }
        assert_eq!(store.delete(&["a/b/1".to_owned()]).await, Ok(()));
        assert!(!home.path().join("a").exists());
    }

    #[tokio::test]
    async fn a_deletion_removes_the_old_files_of_killed_uploads() {
        let home = tempfile::tempdir().unwrap();
        let url: BackupUrl = format!("file://{}", home.path().display()).parse().unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        assert_eq!(store.create("parts/01-7", Bytes::new()).await, Ok(true));
        let files = [("02-7#1", 2), ("03-7#1", 0), ("04-7", 2), ("notes#1", 2)];
        let path = |name| home.path().join("parts").join(name);
        for (name, hours) in files {
            let modified = std::time::SystemTime::now() - Duration::from_hours(hours);
            let file = fs::File::create(path(name)).unwrap();
            file.set_modified(modified).unwrap();
        }
        assert_eq!(store.delete(&["parts/01-7".to_owned()]).await, Ok(()));
        let remaining = files.map(|(name, _)| path(name).exists());
        assert_eq!(remaining, [false, true, true, true]);
    }

    /// Goal: an operation without end does not keep its permit.
    #[tokio::test]
    async fn a_timeout_cancels_the_requests_to_a_provider() {
        let url: BackupUrl = "s3://bucket?endpoint=http://127.0.0.1:1".parse().unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        let endless = store.run::<()>(Duration::from_millis(10), future::pending());
        assert!(endless.await.is_err());
        assert_eq!(store.permits.available_permits(), OPERATIONS_MAX);
    }

    #[tokio::test]
    async fn pages_may_overlap_but_not_repeat_without_end() {
        let page = ["b", "a", "b"].map(Path::from);
        let once = stream::iter(page.clone().into_iter().map(Ok));
        let expected = BTreeSet::from(["a", "b"].map(Path::from));
        assert_eq!(
            sorted_paths(once, OPERATION_TIME_MAX).await.unwrap(),
            expected
        );
        let repeated = stream::iter(page.into_iter().cycle().take(100).map(Ok));
        assert!(sorted_paths(repeated, OPERATION_TIME_MAX).await.is_err());
    }

    #[tokio::test]
    async fn a_listing_may_take_any_time_while_names_arrive() {
        let (limit, start) = (Duration::from_millis(50), tokio::time::Instant::now());
        let slow = stream::iter(0..10).then(|number| async move {
            tokio::time::sleep_until(start + limit / 5 * number).await;
            Ok(Path::from(number.to_string()))
        });
        let paths = sorted_paths(slow.boxed(), limit).await;
        assert_eq!(paths.unwrap().len(), 10);
        assert!(sorted_paths(stream::pending(), limit).await.is_err());
    }

    /// Method: the attributes of a symbolic link to itself are unreadable, also for root.
    #[tokio::test]
    async fn a_listing_has_unreadable_files_but_no_incomplete_ones() {
        let home = tempfile::tempdir().unwrap();
        let url: BackupUrl = format!("file://{}", home.path().display()).parse().unwrap();
        let (store, folder) = (
            BackupStore::open(&url, None).unwrap(),
            home.path().join("f"),
        );
        assert_eq!(store.list("f", "").await, Ok(Vec::new()));
        fs::create_dir_all(folder.join("5")).unwrap();
        for name in ["1", "2", "4#1"] {
            fs::write(folder.join(name), "").unwrap();
        }
        std::os::unix::fs::symlink("3", folder.join("3")).unwrap();
        assert_eq!(store.list("f", "1").await.unwrap(), ["2", "3"]);
        assert!(store.get("f/3").await.is_err());
    }

    /// Goal: a wrong size does not exhaust the memory of the leader. Method: a sparse file.
    #[tokio::test]
    async fn an_oversized_file_is_damaged() {
        let home = tempfile::tempdir().unwrap();
        let url: BackupUrl = format!("file://{}", home.path().display()).parse().unwrap();
        let file = fs::File::create(home.path().join("a")).unwrap();
        file.set_len(FILE_BYTES_MAX + 1).unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        let read = store.get("a").await;
        assert!(matches!(read, Err(BackupError::Damaged { .. })));
    }

    /// Goal: a member that has stopped no longer writes to the directory of its backup.
    #[test]
    fn a_drop_waits_for_abandoned_operations() {
        let url: BackupUrl = "file:///var/backups".parse().unwrap();
        let store = BackupStore::open(&url, None).unwrap();
        let (progress, steps) = channel();
        drop(store.runtime.spawn_blocking(move || {
            progress.send("started").unwrap();
            thread::sleep(Duration::from_millis(50));
            progress.send("written").unwrap();
        }));
        assert_eq!(steps.recv(), Ok("started"));
        drop(store);
        assert_eq!(steps.try_recv(), Ok("written"));
    }
}
