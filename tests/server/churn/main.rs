//! A long simulated run, in which the file size must stay close to the size of the content without
//! a manual defragmentation.

use std::{ops::ControlFlow, time::Duration};

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest},
    fated::command::{Command, command::Body},
};
use fated_core::{
    apply::StateMachine,
    backend::{Backend, Bucket, Memory, ReadSnapshot},
    kernel::{BackendSize, EntryId, Instant, LogIndex, Term},
    mvcc::SliceLimits,
    node::{
        DefragmentRules,
        applier::{compaction::quarters_max, waste::DefragmentSchedule},
    },
    raft::{Entry, EntryKind},
};
use fated_lmdb::Lmdb;
use prost::Message;

/// Maximum file size, in percent of the live data in full pages. Live data are the current records
/// and the history that is not compacted.
const FILE_PERCENT_MAX: u64 = 130;
/// Maximum amount of data written by automatic defragmentation, in percent of the data that was
/// put.
const REWRITTEN_PERCENT_MAX: u64 = 100;
/// Simulated time between two commits.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Parameters of a workload.
#[derive(Clone, Copy)]
struct ChurnWorkload {
    name: &'static str,
    keys: u64,
    /// Minimum size of a value in bytes, and by how much it varies.
    value: u64,
    value_spread: u64,
    operations: u64,
    /// Operations per batch, which represents a tenth of a second.
    batch: u64,
    compact_every: u64,
    retained_revisions: i64,
}

/// Pseudorandom numbers that are the same in every run.
struct ChurnRandom(u64);

impl ChurnRandom {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    fn operation(&mut self, workload: &ChurnWorkload) -> Body {
        let key: Bytes = format!("/registry/things/{:08}", self.below(workload.keys)).into();
        if self.below(10) == 0 {
            return Body::DeleteRange(DeleteRangeRequest {
                key,
                ..Default::default()
            });
        }
        let length = workload.value + self.below(workload.value_spread + 1);
        Body::Put(PutRequest {
            key,
            value: vec![b'v'; length as usize].into(),
            ..Default::default()
        })
    }
}

/// A state machine on a backend, committed and compacted like in the applier.
struct ChurnRun<B: Backend> {
    backend: B,
    machine: StateMachine<B>,
    index: u64,
    quarters_max: usize,
    now: Instant,
    /// The member's defragmentation rule, and the start time of a running defragmentation.
    waste: DefragmentSchedule,
    defragmentation: Option<Instant>,
    put_bytes: u64,
    rewritten_bytes: u64,
}

impl<B: Backend> ChurnRun<B> {
    fn new(backend: B) -> Self {
        let machine = StateMachine::load(backend.clone(), 1).expect("an empty store");
        Self {
            backend,
            machine,
            index: 0,
            quarters_max: quarters_max(0),
            now: Instant::ZERO,
            waste: DefragmentSchedule::new(DefragmentRules::default()),
            defragmentation: None,
            put_bytes: 0,
            rewritten_bytes: 0,
        }
    }

    fn apply(&mut self, body: Body) {
        self.index += 1;
        let command = Command {
            request_id: self.index,
            body: Some(body),
            ..Command::default()
        };
        let entry = Entry {
            id: EntryId::new(Term::new(1), LogIndex::new(self.index)),
            kind: EntryKind::Normal,
            data: command.encode_to_vec().into(),
        };
        self.machine.apply(&entry, Instant::ZERO).expect("applied");
    }

    /// Commits the open batch and does the applier's work after a commit.
    fn commit(&mut self) {
        let (_, bytes) = self.machine.view().open_size();
        self.machine.commit_now().expect("committed");
        let size = self.backend.size().expect("a size");
        self.quarters_max = quarters_max(size.used_bytes);
        self.put_bytes += bytes as u64;
        self.waste.on_written(bytes);
        self.waste.update(size, self.now);
        self.now = self.now.after(BATCH_INTERVAL);
        if self.defragmentation.is_none() && self.waste.due().is_some_and(|due| due <= self.now) {
            self.waste.clear();
            self.defragmentation = Some(self.now);
        }
        let Some(began) = self.defragmentation else {
            return;
        };
        let part_bytes = self.waste.rules().part_bytes;
        if let Some(size) = self.backend.defragment_part(part_bytes).expect("a part") {
            self.defragmentation = None;
            self.rewritten_bytes += size.file_bytes;
            self.machine.refresh().expect("a snapshot");
            self.backend.remove_replaced().expect("removed");
            let took = self.now.since(began);
            self.waste.on_defragmented(took, size, self.now);
        }
    }

    /// Runs one slice of a compaction in a separate batch.
    fn slice(&mut self) -> bool {
        let sliced = self.machine.compact_slice(SliceLimits {
            records: usize::MAX,
            quarters: self.quarters_max,
        });
        self.commit();
        sliced.more
    }

    fn run_workload(
        mut self,
        workload: &ChurnWorkload,
        reference: Option<&mut ChurnRun<Memory>>,
    ) -> Self {
        let mut numbers = ChurnRandom(88_172_645_463_325_252);
        let mut reference = reference;
        for number in 1..=workload.operations {
            let mut bodies = vec![numbers.operation(workload)];
            if number % workload.compact_every == 0 {
                bodies.push(Body::Compact(CompactionRequest {
                    revision: self.machine.store().revision() - workload.retained_revisions,
                    physical: false,
                }));
            }
            for body in bodies {
                if let Some(reference) = &mut reference {
                    reference.apply(body.clone());
                }
                self.apply(body);
            }
            if number % 10 == 0 && self.machine.store().compaction_running() {
                self.slice();
            }
            if number % workload.batch == 0 {
                self.commit();
                if let Some(reference) = &mut reference {
                    while reference.slice() {}
                }
            }
        }
        while self.slice() {}
        self.commit();
        if let Some(reference) = reference {
            while reference.slice() {}
            reference.commit();
        }
        self
    }
}

/// Result of a run.
struct ChurnResult {
    file: u64,
    /// Size of a file with the same records in full pages.
    packed: u64,
    put: u64,
    rewritten: u64,
}

/// Size of LMDB's record header and its page index entry, in bytes.
const RECORD_HEADER_BYTES: u64 = 10;

impl ChurnWorkload {
    /// Runs the workload and stops between two compactions. History that is not compacted counts as
    /// live.
    fn run_to_end(&self, mut reference: Option<&mut ChurnRun<Memory>>) -> ChurnResult {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directory = directory.expect("a temporary directory");
        let lmdb = Lmdb::open(directory.path()).expect("opened");
        let run = ChurnRun::new(lmdb.clone()).run_workload(self, reference.as_deref_mut());
        lmdb.verify(&mut |_| ControlFlow::Continue(()))
            .expect("intact");
        if let Some(memory) = reference {
            assert_eq!(
                run.machine.hash_backend().expect("read"),
                memory.machine.hash_backend().expect("read"),
                "packing pages changed their content"
            );
        }
        let (put, rewritten) = (run.put_bytes, run.rewritten_bytes);
        drop(run);
        let BackendSize {
            file_bytes: file,
            packed_bytes: estimate,
            ..
        } = lmdb.size().expect("a size");
        let records = record_bytes(&lmdb.snapshot().expect("a snapshot"));
        let packed = lmdb.defragment().expect("rewritten").file_bytes;
        println!(
            "{}: file {file}, packed {packed}: {} %, estimated {estimate}; \
             records {records}: {} %; put {put}, rewritten {rewritten}",
            self.name,
            file * 100 / packed,
            file * 100 / records,
        );
        assert!(
            estimate.abs_diff(packed) * 20 <= packed,
            "{}: {estimate} estimated, {packed} packed",
            self.name
        );
        ChurnResult {
            file,
            packed,
            put,
            rewritten,
        }
    }
}

/// Returns the size of all keys, values and record headers, without page overhead.
fn record_bytes<S: ReadSnapshot>(snapshot: &S) -> u64 {
    let mut bytes = 0;
    for bucket in Bucket::ALL {
        let mut add = |key: &[u8], value: &[u8]| {
            bytes += RECORD_HEADER_BYTES + (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        };
        snapshot.range(bucket, &[], None, &mut add).expect("read");
    }
    bytes
}

const BASE_WORKLOAD: ChurnWorkload = ChurnWorkload {
    name: "",
    keys: 20_000,
    value: 0,
    value_spread: 0,
    operations: 58_000,
    batch: 1000,
    compact_every: 4000,
    retained_revisions: 1000,
};

/// Goal: after a long run of puts, overwrites, deletes and compactions, the file size is close to
/// that of the records in full pages for all value sizes. Automatic defragmentation is not
/// permanently active, and the store has the same content as an in-memory store after the same run.
/// Method: the member's own rule triggers the defragmentation, with a simulated tenth of a second
/// between commits.
#[test]
fn a_long_life_needs_no_defragmentation() {
    let workloads = [
        ChurnWorkload {
            name: "16 bytes",
            value: 16,
            keys: 60_000,
            operations: 130_000,
            ..BASE_WORKLOAD
        },
        ChurnWorkload {
            name: "256 bytes",
            value: 256,
            ..BASE_WORKLOAD
        },
        ChurnWorkload {
            name: "50 to 1650 bytes",
            value: 50,
            value_spread: 1600,
            keys: 8000,
            operations: 26_000,
            batch: 400,
            ..BASE_WORKLOAD
        },
        ChurnWorkload {
            name: "4 KiB",
            value: 4096,
            keys: 4000,
            operations: 12_600,
            batch: 200,
            compact_every: 1200,
            retained_revisions: 300,
            ..BASE_WORKLOAD
        },
        ChurnWorkload {
            name: "100 KiB",
            value: 100 << 10,
            keys: 300,
            operations: 1470,
            batch: 20,
            compact_every: 100,
            retained_revisions: 30,
            ..BASE_WORKLOAD
        },
    ];
    let mut memory = ChurnRun::new(Memory::default());
    for (number, workload) in workloads.iter().enumerate() {
        let ChurnResult {
            file,
            packed,
            put,
            rewritten,
        } = workload.run_to_end((number == 2).then_some(&mut memory));
        assert!(
            rewritten <= put * REWRITTEN_PERCENT_MAX / 100,
            "{}: {rewritten} bytes rewritten for {put}",
            workload.name
        );
        assert!(packed > 4 << 20, "{} left little: {packed}", workload.name);
        assert!(
            file <= packed * FILE_PERCENT_MAX / 100,
            "{}: {file} bytes for {packed}",
            workload.name
        );
    }
}
