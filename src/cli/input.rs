//! Reads lines of standard input, which may be a file as editors save it.

use std::{
    io::{self, BufRead, Cursor, Read},
    sync::Mutex,
};

use fated_core::kernel::text;

/// Rest of an input in UTF-16, converted to UTF-8.
static CONVERTED: Mutex<Option<Cursor<String>>> = Mutex::new(None);

/// Returns the next line with its line end, or an empty text at the end of the input. Input in
/// UTF-8 is read no further, so that a command can read the rest as bytes.
pub fn read_line() -> io::Result<String> {
    let mut converted = CONVERTED.lock().expect("the lock is not poisoned");
    let mut stdin = io::stdin().lock();
    let mut line = String::new();
    if converted.is_none() {
        match stdin.fill_buf()? {
            [] => return Ok(line),
            start if text::is_utf16(start) => *converted = Some(Cursor::new(decode(&mut stdin)?)),
            _ => {}
        }
    }
    match &mut *converted {
        Some(rest) => rest.read_line(&mut line)?,
        None => stdin.read_line(&mut line)?,
    };
    Ok(line.trim_start_matches(text::BYTE_ORDER_MARK).to_owned())
}

/// Reads and decodes the rest of an input.
pub fn decode(input: &mut impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    text::decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
