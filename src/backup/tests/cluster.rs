//! A state machine with its uploader, and an object store in memory.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    ops::ControlFlow,
    pin::{Pin, pin},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use fated_core::{
    apply::StateMachine,
    backend::{Backend, Bucket, Contents, Memory, ReadSnapshot},
    kernel::{ClusterId, EntryId, Instant, Term, WallTime},
    mvcc::SliceLimits,
    raft::{Entry, EntryKind},
};
use fated_proto::{
    etcdserverpb::{
        AuthUserAddRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
    },
    fated::{
        auth::{AuthCommand, auth_command},
        command::{Command, LeaseRevoke, command::Body},
    },
};
use prost::Message;

use crate::{
    BackupError, BackupHost, BackupRole, Catalog, Journal, ObjectStore, PinLimit, PinnedState,
    RestoreTarget, RestoredState, UploadEvent, UploadSettings, Uploader, change::TABLES, restore,
};

pub const START_MS: u64 = 1_800_000_000_000;
const STEP_MS: u64 = 250;

/// Returns the result of a future that never waits.
pub fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the future waits"),
    }
}

/// Everything that a restore must reproduce.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StateSummary {
    pub revision: i64,
    compacted: i64,
    /// Checksum of each record.
    records: Vec<(Bucket, u32)>,
}

fn summary(backend: Memory) -> StateSummary {
    let (machine, mut records) = (StateMachine::load(backend, 1).unwrap(), Vec::new());
    for bucket in [&[Bucket::Key][..], &TABLES].concat() {
        let read = (machine.view()).range(bucket, &[], None, &mut |key, value| {
            records.push((bucket, crc32fast::hash(&[key, value].concat())));
            ControlFlow::Continue(())
        });
        read.unwrap();
    }
    StateSummary {
        revision: machine.store().revision(),
        compacted: machine.store().compact_revision(),
        records,
    }
}

fn restore_into(
    backend: &Memory,
    objects: &MemoryObjects,
    target: RestoreTarget,
) -> Result<RestoredState, BackupError> {
    let plan = complete(Catalog::load(objects, None))?.plan(target)?;
    complete(restore(objects, &plan, backend, 0, |_| {}))
}

pub fn restored(
    objects: &MemoryObjects,
    target: RestoreTarget,
) -> Result<(StateSummary, RestoredState), BackupError> {
    let backend = Memory::default();
    let state = restore_into(&backend, objects, target)?;
    Ok((summary(backend), state))
}

/// Object store in memory. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryObjects(Rc<RefCell<StoredObjects>>);

#[derive(Default)]
struct StoredObjects {
    files: BTreeMap<String, Bytes>,
    is_down: bool,
    /// Folder in which the creation of a file does not end.
    stalled: Option<&'static str>,
    /// Folder whose files are listed, but cannot be read.
    archived: Option<&'static str>,
    /// File that cannot be decrypted.
    locked: Option<String>,
    /// File that can be read, but is not listed.
    unlisted: Option<String>,
    /// Folder whose next listing is empty.
    unlisted_once: Option<String>,
    ignores_conditions: bool,
    rejects_deletions: bool,
    /// Number of files from which on the store is full.
    files_max: Option<usize>,
    requests: u64,
}

impl MemoryObjects {
    pub fn without_conditions() -> Self {
        let objects = Self::default();
        objects.0.borrow_mut().ignores_conditions = true;
        objects
    }

    pub fn from_text(text: &str) -> Self {
        let objects = Self::default();
        for (name, hex) in text.lines().filter_map(|line| line.split_once(' ')) {
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let content = (0..hex.len()).step_by(2).map(byte).collect();
            objects.0.borrow_mut().files.insert(name.into(), content);
        }
        objects
    }

    /// Returns a copy with some of the files.
    pub fn filtered(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        let (copy, mut files) = (Self::default(), self.0.borrow().files.clone());
        files.retain(|name, _| is_kept(name));
        copy.0.borrow_mut().files = files;
        copy
    }

    pub fn names(&self) -> Vec<String> {
        self.0.borrow().files.keys().cloned().collect()
    }

    pub fn requests(&self) -> u64 {
        self.0.borrow().requests
    }

    pub fn set_down(&self, is_down: bool) {
        self.0.borrow_mut().is_down = is_down;
    }

    pub fn set_stalled(&self, folder: Option<&'static str>) {
        self.0.borrow_mut().stalled = folder;
    }

    pub fn archive(&self, folder: &'static str) {
        self.0.borrow_mut().archived = Some(folder);
    }

    pub fn reject_deletions(&self) {
        self.0.borrow_mut().rejects_deletions = true;
    }

    pub fn set_files_max(&self, files_max: Option<usize>) {
        self.0.borrow_mut().files_max = files_max;
    }

    /// Exchanges the files of two stores, as a mount does.
    pub fn swap(&self, other: &Self) {
        self.0.swap(&other.0);
    }

    pub fn lock(&self, name: &str) {
        self.0.borrow_mut().locked = Some(name.to_owned());
    }

    pub fn unlist(&self, name: &str) {
        self.0.borrow_mut().unlisted = Some(name.to_owned());
    }

    pub fn unlist_once(&self, folder: &str) {
        self.0.borrow_mut().unlisted_once = Some(folder.to_owned());
    }

    pub fn clear(&self) {
        self.0.borrow_mut().files.clear();
    }

    /// Flips a bit of the checksum of a file.
    pub fn damage(&self, name: &str) {
        if let Some(content) = self.0.borrow_mut().files.get_mut(name) {
            let mut bytes = content.to_vec();
            bytes[content.len() - 6] ^= 4;
            *content = bytes.into();
        }
    }

    fn request<T>(&self, run: impl FnOnce(&mut StoredObjects) -> T) -> Result<T, BackupError> {
        let mut stored = self.0.borrow_mut();
        stored.requests += 1;
        match stored.is_down {
            true => Err(BackupError::Storage("down".to_owned())),
            false => Ok(run(&mut stored)),
        }
    }
}

impl ObjectStore for MemoryObjects {
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        poll_fn(|_| match self.0.borrow().stalled {
            Some(folder) if name.contains(folder) => Poll::Pending,
            Some(_) | None => Poll::Ready(()),
        })
        .await;
        if (self.0.borrow().files_max).is_some_and(|max| self.0.borrow().files.len() >= max) {
            return Err(BackupError::Storage("full".to_owned()));
        }
        self.request(|stored| {
            let is_created = stored.ignores_conditions || !stored.files.contains_key(name);
            if is_created {
                stored.files.insert(name.to_owned(), content);
            }
            is_created
        })
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        if self.0.borrow().locked.as_deref() == Some(name) {
            return Err(BackupError::Key(format!("{name} has another key")));
        }
        let archived = self.0.borrow().archived;
        if archived.is_some_and(|folder| name.starts_with(folder)) {
            return Err(BackupError::Storage("archived".to_owned()));
        }
        self.request(|stored| stored.files.get(name).cloned())
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, BackupError> {
        self.request(|stored| {
            if stored
                .unlisted_once
                .take_if(|it| it.as_str() == folder)
                .is_some()
            {
                return Vec::new();
            }
            let names = stored.files.keys();
            let names = names.filter(|name| stored.unlisted.as_ref() != Some(*name));
            let names = names.filter_map(|name| name.strip_prefix(folder)?.strip_prefix('/'));
            names.filter(|name| *name > after).map(Into::into).collect()
        })
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        if self.0.borrow().rejects_deletions {
            return Err(BackupError::Storage("denied".to_owned()));
        }
        self.request(|stored| stored.files.retain(|name, _| !names.contains(name)))
    }
}

struct TestHost {
    cluster: ClusterId,
    backend: Memory,
    now_ms: Arc<AtomicU64>,
    /// Sum of the jumps of the wall clock, which the monotonic clock does not follow.
    jumps_ms: Cell<i64>,
    role: Cell<BackupRole>,
    events: RefCell<Vec<UploadEvent>>,
    /// Number of the failures in `events` that were reported as errors of the retention.
    retention_errors: Cell<usize>,
    first_restorable: Cell<Option<crate::Moment>>,
}

impl BackupHost for Rc<TestHost> {
    type State = Contents;

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    async fn role(&self) -> BackupRole {
        self.role.get()
    }

    async fn confirm(&self) -> bool {
        true
    }

    async fn pin(&self) -> Result<PinnedState<Contents>, BackupError> {
        let state = self.backend.snapshot()?;
        Ok(PinnedState {
            index: state.consistent()?.index.get(),
            state_hash: state.state_hash()?,
            state,
        })
    }

    fn now(&self) -> Instant {
        let millis = self.wall().as_millis().cast_signed() - self.jumps_ms.get();
        Instant::from_nanos(millis.cast_unsigned() * 1_000_000)
    }

    fn wall(&self) -> WallTime {
        WallTime::from_nanos(self.now_ms.load(Ordering::Relaxed) * 1_000_000)
    }

    async fn sleep(&self, duration: Duration) {
        // Pauses between files would each take a whole step.
        let until = self.now().after(Duration::from_millis(
            duration.as_millis() as u64 / STEP_MS * STEP_MS,
        ));
        poll_fn(|_| match self.now() >= until {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    fn random(&self) -> u64 {
        self.wall().as_millis()
    }

    fn report(&self, event: UploadEvent) {
        if let UploadEvent::Restorable(at) = event {
            let first = self.first_restorable.get().unwrap_or(at);
            self.first_restorable.set(Some(first));
        } else {
            self.events.borrow_mut().push(event);
        }
    }
}

impl PinLimit for Arc<AtomicBool> {
    fn exceeded(&self) -> Pin<Box<dyn Future<Output = BackupError>>> {
        let is_full = Arc::clone(self);
        Box::pin(poll_fn(move |_| match is_full.load(Ordering::Relaxed) {
            true => Poll::Ready(BackupError::Local("full".to_owned())),
            false => Poll::Pending,
        }))
    }
}

/// A single member.
pub struct TestCluster {
    is_full: Arc<AtomicBool>,
    pub objects: MemoryObjects,
    /// State after each entry, with its time.
    pub states: Vec<(u64, StateSummary)>,
    machine: StateMachine<Memory>,
    host: Rc<TestHost>,
    uploader: Pin<Box<dyn Future<Output = ()>>>,
}

impl TestCluster {
    pub fn new(cluster: u64) -> Self {
        Self::with(cluster, |_| {})
    }

    pub fn with(cluster: u64, adjust: fn(&mut UploadSettings)) -> Self {
        let objects = MemoryObjects::default();
        Self::create(cluster, objects, Memory::default(), START_MS, adjust)
    }

    /// Returns this cluster after the loss of its data.
    pub fn emptied(&self, adjust: fn(&mut UploadSettings)) -> Self {
        let (id, objects) = (self.host.cluster.get(), self.objects.clone());
        Self::create(id, objects, Memory::default(), self.now_ms(), adjust)
    }

    /// Returns an empty cluster with another id and the same target.
    pub fn replaced(&self, adjust: fn(&mut UploadSettings)) -> Self {
        let (id, objects) = (self.host.cluster.get() + 1, self.objects.clone());
        Self::create(id, objects, Memory::default(), self.now_ms(), adjust)
    }

    /// Starts a cluster with an existing target, empty or restored from its first timeline.
    pub fn start(
        cluster: u64,
        objects: MemoryObjects,
        from: Option<RestoreTarget>,
        now_ms: u64,
    ) -> Self {
        let backend = Memory::default();
        let first =
            objects.filtered(|name| name.contains("00000001/") || name == "timelines/00000001");
        from.inspect(|target| drop(restore_into(&backend, &first, *target).unwrap()));
        Self::create(cluster, objects, backend, now_ms, |_| {})
    }

    fn create(
        cluster: u64,
        objects: MemoryObjects,
        backend: Memory,
        now_ms: u64,
        adjust: fn(&mut UploadSettings),
    ) -> Self {
        let (journal, now_ms) = (Journal::new(8 << 10), Arc::new(AtomicU64::new(now_ms)));
        let mut machine = StateMachine::load(backend.clone(), 1).unwrap();
        let clock = Arc::clone(&now_ms);
        let clock = move || WallTime::from_nanos(clock.load(Ordering::Relaxed) * 1_000_000);
        machine.observe_writes(Box::new(journal.writer(clock)));
        let host = Rc::new(TestHost {
            cluster: ClusterId::new(cluster),
            backend,
            now_ms,
            jumps_ms: Cell::new(0),
            role: Cell::new(BackupRole::Active),
            events: RefCell::default(),
            retention_errors: Cell::new(0),
            first_restorable: Cell::new(None),
        });
        let mut settings = UploadSettings::new(Duration::from_secs(10), Duration::ZERO);
        settings.file_bytes = 400;
        adjust(&mut settings);
        let uploader = Uploader::new(Rc::clone(&host), objects.clone(), journal, settings);
        let is_full = Arc::new(AtomicBool::new(false));
        let uploader = uploader.with_pin_limit(Box::new(Arc::clone(&is_full)));
        let uploader = uploader.with_retention_report(|host, error| {
            host.retention_errors.set(host.retention_errors.get() + 1);
            host.report(UploadEvent::Failed(error));
        });
        let mut cluster = Self {
            is_full,
            objects,
            states: Vec::new(),
            machine,
            host,
            uploader: Box::pin(async move { uploader.run().await }),
        };
        cluster.apply(Bytes::new());
        cluster
    }

    pub fn now_ms(&self) -> u64 {
        self.host.wall().as_millis()
    }

    /// Moves the wall clock forward or back.
    pub fn jump_days(&self, days: i64) {
        self.jump_minutes(days * 24 * 60);
    }

    pub fn jump_minutes(&self, minutes: i64) {
        let (host, jump_ms) = (&self.host, minutes * 60_000);
        host.jumps_ms.set(host.jumps_ms.get() + jump_ms);
        let now_ms = self.now_ms().saturating_add_signed(jump_ms);
        host.now_ms.store(now_ms, Ordering::Relaxed);
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    pub fn set_role(&self, role: BackupRole) {
        self.host.role.set(role);
    }

    pub fn count(&self, is_counted: impl Fn(&&UploadEvent) -> bool) -> usize {
        self.host.events.borrow().iter().filter(is_counted).count()
    }

    pub fn retention_errors(&self) -> usize {
        self.host.retention_errors.get()
    }

    pub fn first_restorable(&self) -> Option<crate::Moment> {
        self.host.first_restorable.get()
    }

    pub fn current(&self) -> StateSummary {
        summary(self.host.backend.clone())
    }

    /// Returns the state right after a revision.
    pub fn at_revision(&self, revision: i64) -> StateSummary {
        let mut states = self.states.iter().map(|(_, state)| state);
        states
            .find(|state| state.revision == revision)
            .unwrap()
            .clone()
    }

    pub fn wait(&mut self, millis: u64) {
        for _ in 0..millis / STEP_MS {
            self.host.now_ms.fetch_add(STEP_MS, Ordering::Relaxed);
            let mut context = Context::from_waker(Waker::noop());
            assert!(self.uploader.as_mut().poll(&mut context).is_pending());
        }
    }

    /// Applies entries of all kinds, half a second apart, and waits for their upload.
    pub fn work(&mut self, entries: usize) {
        self.wait(500);
        for _ in 0..entries {
            let number = self.machine.applied_index().get().cast_signed();
            let (key, id) = (Bytes::from(format!("k{}", number % 7)), number / 10 + 1);
            let body = match number % 10 {
                0 => Body::LeaseGrant(LeaseGrantRequest { ttl: 100, id }),
                lease @ (1 | 2 | 5 | 9) => Body::Put(PutRequest {
                    key,
                    value: number.to_string().into(),
                    lease: if lease < 3 && number > 10 { id } else { 0 },
                    ..Default::default()
                }),
                3 => Body::Auth(AuthCommand {
                    action: Some(auth_command::Action::UserAdd(AuthUserAddRequest {
                        name: format!("u{number}"),
                        ..Default::default()
                    })),
                }),
                4 => Body::LeaseRevoke(LeaseRevoke {
                    ids: vec![id - id % 2],
                    ..Default::default()
                }),
                6 => Body::DeleteRange(DeleteRangeRequest {
                    key,
                    range_end: "k4".into(),
                    prev_kv: false,
                }),
                7 if id % 2 == 0 => {
                    self.compact();
                    continue;
                }
                _ => {
                    self.put(20);
                    continue;
                }
            };
            self.run(body);
        }
        self.wait(5000);
    }

    pub fn put(&mut self, size: usize) {
        self.run(Body::Put(PutRequest {
            key: "plain".into(),
            value: vec![b'v'; size].into(),
            ..Default::default()
        }));
    }

    pub fn compact(&mut self) {
        self.run(Body::Compact(CompactionRequest {
            revision: self.machine.store().revision(),
            physical: false,
        }));
    }

    fn run(&mut self, body: Body) {
        let command = Command {
            body: Some(body),
            ..Default::default()
        };
        self.apply(command.encode_to_vec().into());
        self.wait(500);
    }

    fn apply(&mut self, data: Bytes) {
        self.host.now_ms.fetch_add(1, Ordering::Relaxed);
        let entry = Entry {
            id: EntryId::new(Term::new(1), self.machine.applied_index().next()),
            kind: EntryKind::Normal,
            data,
        };
        self.machine.apply(&entry, Instant::ZERO).unwrap();
        let limits = SliceLimits {
            records: 1000,
            quarters: usize::MAX,
        };
        while self.machine.compact_slice(limits).more {}
        self.machine.commit_now().unwrap();
        // The first entry precedes the backup.
        if !entry.data.is_empty() {
            self.states.push((self.now_ms(), self.current()));
        }
    }
}
