//! Exports a snapshot to an etcd database file and restores a store from it, like a saved backup.
//! The result must equal the store loaded directly from the snapshot.

use bytes::Bytes;
use fated_core::{
    apply::{StateMachine, export::Export, import::Import},
    backend::{Backend, Memory, stream::Decoder},
    bolt::{Reader, Source},
    mvcc::HashResult,
};

/// Guarantee that this module checks.
pub const GUARANTEE: &str = "a store that is saved and restored is the same";
/// Number of records hashed in one step. Large, because nothing else waits for the thread.
const SLICE: usize = 100_000;

/// Database file in memory.
struct MemoryFile(Vec<u8>);

impl Source for MemoryFile {
    type Error = &'static str;

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), &'static str> {
        let from = usize::try_from(offset).map_err(|_| "an offset beyond memory")?;
        let bytes = self.0.get(from..from + buffer.len());
        buffer.copy_from_slice(bytes.ok_or("an offset beyond the end")?);
        Ok(())
    }
}

/// Properties that must be equal in both stores.
#[derive(PartialEq, Eq, Debug)]
struct Summary {
    revision: i64,
    hash: HashResult,
    leases: Vec<(i64, Vec<Bytes>)>,
    users: Vec<String>,
    has_users: bool,
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn summary(store: Memory) -> Result<Summary, String> {
    let machine = StateMachine::load(store, 1).map_err(text)?;
    let mut hash = machine.store().hash_kv(0).map_err(text)?;
    let hash = loop {
        let step = hash.step(machine.store(), machine.view(), SLICE);
        if let Some(result) = step.map_err(text)? {
            break result;
        }
    };
    let lessor = machine.lessor();
    let leases = lessor.list().into_iter().map(|id| {
        let mut keys: Vec<Bytes> = lessor.keys(id).cloned().collect();
        keys.sort_unstable();
        (id.get(), keys)
    });
    let mut leases: Vec<_> = leases.collect();
    leases.sort_unstable();
    Ok(Summary {
        revision: machine.store().revision(),
        hash,
        leases,
        users: machine.auth().users().cloned().collect(),
        has_users: machine.auth().is_enabled(),
    })
}

/// Loads the snapshot directly and through a database file, and compares the stores.
pub fn check(chunks: &[Bytes]) -> Result<(), String> {
    let (mut decoder, direct) = (Decoder::new(), Memory::default());
    for chunk in chunks {
        decoder.push(chunk).map_err(text)?;
        direct.commit(&decoder.take()).map_err(text)?;
    }
    let pass = |mut export: Export| {
        let mut file = Vec::new();
        for chunk in chunks {
            file.extend(export.add(chunk).map_err(text)?);
        }
        let (layout, rest) = export.finish();
        file.extend(rest);
        Ok::<_, String>((layout, file))
    };
    let (layout, _) = pass(Export::measuring(0))?;
    let (_, file) = pass(Export::writing(layout, 0))?;
    let bytes = file.len() as u64;
    let mut reader = Reader::open(MemoryFile(file), bytes).map_err(text)?;
    let restored = Memory::default();
    let mut import = Import::new(&restored);
    import.read(&mut reader).map_err(text)?;
    import.finish(0).map_err(text)?;
    let (saved, restored) = (summary(direct)?, summary(restored)?);
    match saved == restored {
        true => Ok(()),
        false => Err(format!("saved {saved:?}, restored {restored:?}")),
    }
}
