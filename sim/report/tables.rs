//! Compact storage of the values that events refer to.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::{Compression, write::ZlibEncoder};

/// Number of details in a block. The page decompresses a whole block to show one of them.
pub const BLOCK_DETAILS: usize = 512;

/// Numbers distinct values in the order of their first use.
#[derive(Debug)]
pub struct Interner<T> {
    values: Vec<T>,
    numbers: HashMap<T, u32>,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            numbers: HashMap::new(),
        }
    }
}

impl<T: Eq + Hash> Interner<T> {
    /// Returns the number of a value, which is added if it is new.
    pub fn intern<Q>(&mut self, value: &Q) -> u32
    where
        Q: Eq + Hash + ToOwned<Owned = T> + ?Sized,
        T: Borrow<Q>,
    {
        if let Some(number) = self.numbers.get(value) {
            return *number;
        }
        let number = self.values.len() as u32;
        self.values.push(value.to_owned());
        self.numbers.insert(value.to_owned(), number);
        number
    }

    /// Returns the value with this number.
    pub fn get(&self, number: u32) -> &T {
        &self.values[number as usize]
    }

    /// Returns all values, indexed by their numbers.
    pub fn values(&self) -> &[T] {
        &self.values
    }
}

/// Lines of JSON, compressed in blocks of [`BLOCK_DETAILS`].
#[derive(Debug, Default)]
pub struct DetailBlocks {
    packed: Vec<String>,
    pending: String,
    count: usize,
}

impl DetailBlocks {
    /// Appends a line.
    pub fn push(&mut self, line: &str) {
        self.pending.push_str(line);
        self.pending.push('\n');
        self.count += 1;
        if self.count.is_multiple_of(BLOCK_DETAILS) {
            self.packed.push(pack(self.pending.as_bytes()));
            self.pending.clear();
        }
    }

    /// Returns all blocks in packed form.
    pub fn blocks(&self) -> impl Iterator<Item = String> {
        let last = pack(self.pending.as_bytes());
        self.packed.iter().cloned().chain([last])
    }
}

/// Compresses bytes in the zlib format and encodes the result in base64.
pub fn pack(bytes: &[u8]) -> String {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::new(2));
    let packed = encoder.write_all(bytes).and_then(|()| encoder.finish());
    BASE64.encode(packed.expect("writing to a vector cannot fail"))
}
