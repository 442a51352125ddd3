//! Passes the input of libFuzzer to the decoder named by `FATED_DECODER`. `tests/server/fuzz/run`
//! builds and starts this program. `FATED_SAMPLES` is the directory for valid samples, which form
//! the initial corpus.

#![no_main]

use std::{env, fs, path::Path, sync::OnceLock};

use fated::fuzz::{DECODERS, Decoder};

static DECODER: OnceLock<&Decoder> = OnceLock::new();

fn begin() {
    let name = env::var("FATED_DECODER").unwrap_or_default();
    let found = DECODERS.iter().find(|decoder| decoder.name == name);
    let Some(decoder) = found else {
        for decoder in DECODERS {
            println!("{}", decoder.name);
        }
        std::process::exit(i32::from(!name.is_empty()));
    };
    DECODER.set(decoder).expect("it begins once");
    if let Ok(directory) = env::var("FATED_SAMPLES") {
        for (number, sample) in (decoder.samples)().iter().enumerate() {
            let path = Path::new(&directory).join(format!("sample-{number}"));
            fs::write(path, sample).expect("the directory can be written to");
        }
    }
}

libfuzzer_sys::fuzz_target!(init: begin(), |bytes: &[u8]| {
    let decoder = DECODER.get().expect("it has begun");
    (decoder.take)(bytes);
});
