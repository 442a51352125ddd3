//! Decoder for the Huffman code of header strings (RFC 7541 section 5.2 and appendix B).
//!
//! The code is canonical, so the code lengths determine it. Codes of equal length are consecutive
//! numbers in the order of their symbols, and the first code of a length follows the last code of
//! the previous length.

use std::sync::LazyLock;

/// Length of the longest code in bits. The code of thirty ones is EOS, which must not occur in a
/// string.
const BITS_MAX: u32 = 30;
/// Maximum length in bits of the codes that are decoded with one table lookup. Covers four in five
/// header characters.
const SHORT_BITS: u32 = 8;

/// Code length of each symbol in bits.
#[rustfmt::skip]
const LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7,
    7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21,
    23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24,
    21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,];

/// Codes of equal length.
#[derive(Clone, Copy, Debug)]
struct CodeGroup {
    bits: u32,
    /// First code and number of codes.
    first: u32,
    count: u32,
    /// Index of the first symbol.
    start: usize,
}

#[derive(Debug)]
struct DecodeTable {
    symbols: Vec<u8>,
    /// Symbol and code length for each value of the next `SHORT_BITS` bits. The length is 0 if the
    /// code is longer.
    short: Vec<(u8, u8)>,
    /// Groups of the longer codes.
    long: Vec<CodeGroup>,
}

static TABLE: LazyLock<DecodeTable> = LazyLock::new(DecodeTable::new);

impl DecodeTable {
    fn new() -> Self {
        let mut table = Self {
            symbols: Vec::with_capacity(LENGTHS.len()),
            short: vec![(0, 0); 1 << SHORT_BITS],
            long: Vec::new(),
        };
        let (mut code, mut before) = (0_u32, 0);
        for bits in 1..=BITS_MAX {
            let start = table.symbols.len();
            let of_length = (0..=u8::MAX).filter(|at| u32::from(LENGTHS[usize::from(*at)]) == bits);
            table.symbols.extend(of_length);
            let symbols = &table.symbols[start..];
            if symbols.is_empty() {
                continue;
            }
            code <<= bits - before;
            before = bits;
            let count = u32::try_from(symbols.len()).expect("at most 256");
            let group = CodeGroup {
                bits,
                first: code,
                count,
                start,
            };
            match SHORT_BITS.checked_sub(bits) {
                Some(free) => {
                    for (code, symbol) in (code..).zip(symbols) {
                        let from = (code << free) as usize;
                        table.short[from..from + (1 << free)].fill((*symbol, bits as u8));
                    }
                }
                None => table.long.push(group),
            }
            code += count;
        }
        table
    }
}

/// Appends the decoded text, at most `bytes_max` bytes. Returns false if the code is invalid or the
/// text is longer.
pub(super) fn decode(coded: &[u8], text: &mut Vec<u8>, bytes_max: usize) -> bool {
    let table = &*TABLE;
    let full = text.len() + bytes_max;
    // Unread bits are at the upper end.
    let (mut window, mut bit_count) = (0_u64, 0_u32);
    let mut rest = coded.iter();
    loop {
        while bit_count <= 56
            && let Some(byte) = rest.next()
        {
            window |= u64::from(*byte) << (56 - bit_count);
            bit_count += 8;
        }
        if bit_count == 0 {
            return true;
        }
        let (symbol, bits) = match table.short[(window >> (64 - SHORT_BITS)) as usize] {
            (symbol, bits @ 1..) => (symbol, u32::from(bits)),
            (_, 0) => match decode_long_code(table, window) {
                Some(found) => found,
                None => return is_padding(window, bit_count),
            },
        };
        if bits > bit_count {
            return is_padding(window, bit_count);
        }
        if text.len() == full {
            return false;
        }
        text.push(symbol);
        window <<= bits;
        bit_count -= bits;
    }
}

fn decode_long_code(table: &DecodeTable, window: u64) -> Option<(u8, u32)> {
    table.long.iter().find_map(|group| {
        let code = u32::try_from(window >> (64 - group.bits)).expect("30 bits at most");
        let at = code.checked_sub(group.first)?;
        let symbol = (at < group.count).then(|| table.symbols[group.start + at as usize])?;
        Some((symbol, group.bits))
    })
}

/// Returns true if the rest is valid padding: fewer than 8 bits, all ones.
fn is_padding(window: u64, bit_count: u32) -> bool {
    bit_count < 8 && window >> (64 - bit_count) == (1 << bit_count) - 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Computes the code of every symbol with another algorithm than the table.
    fn codes() -> Vec<(u32, u32)> {
        let mut order: Vec<u8> = (0..=u8::MAX).collect();
        order.sort_by_key(|symbol| (LENGTHS[usize::from(*symbol)], *symbol));
        let mut codes = vec![(0, 0); 256];
        let (mut next, mut before) = (0_u64, 0);
        for symbol in order {
            let bits = u32::from(LENGTHS[usize::from(symbol)]);
            next <<= bits - before;
            before = bits;
            codes[usize::from(symbol)] = (u32::try_from(next).unwrap(), bits);
            next += 1;
        }
        // The only unused code is that of EOS.
        assert_eq!(next << (BITS_MAX - before), (1 << BITS_MAX) - 1);
        codes
    }

    fn encode(text: &[u8]) -> Vec<u8> {
        let codes = codes();
        let mut bits: Vec<bool> = Vec::new();
        for byte in text {
            let (code, length) = codes[usize::from(*byte)];
            bits.extend((0..length).rev().map(|at| code >> at & 1 == 1));
        }
        bits.resize(bits.len().next_multiple_of(8), true);
        let byte = |bits: &[bool]| bits.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit));
        bits.chunks(8).map(byte).collect()
    }

    fn decoded(coded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        decode(coded, &mut text, 1 << 20).then_some(text)
    }

    // Examples from RFC 7541 appendix C.4 and C.6.
    #[test]
    fn rfc_7541_huffman_examples_are_decoded() {
        let example = [
            0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
        ];
        assert_eq!(decoded(&example).as_deref(), Some(&b"www.example.com"[..]));
        assert_eq!(decoded(&[0x64, 0x02]).as_deref(), Some(&b"302"[..]));
        assert_eq!(decoded(&[]).as_deref(), Some(&b""[..]));
    }

    #[test]
    fn invalid_codes_are_rejected() {
        assert_eq!(decoded(&[0xff]), None, "a byte of padding");
        assert_eq!(decoded(&[0xff; 4]), None, "the end inside");
        assert_eq!(decoded(&[0x00]), None, "padding of zeros");
        let mut text = Vec::new();
        assert!(!decode(&encode(b"abc"), &mut text, 2), "too long");
        assert!(decode(&encode(b"abc"), &mut text, 3), "just as long");
    }

    proptest! {
        #[test]
        fn huffman_codes_round_trip(text: Vec<u8>) {
            prop_assert_eq!(decoded(&encode(&text)), Some(text));
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes: Vec<u8>) {
            if let Some(text) = decoded(&bytes) {
                prop_assert_eq!(encode(&text), bytes);
            }
        }
    }
}
