//! Builds tests and the simulator from a copy of the repository that has the switches.
//!
//! The copy is in `target/mutate/tree`. Files are written only if they change, so that a second
//! build is incremental.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::{
    Result,
    instrument::{InstrumentedFile, instrument},
    modules::{CORE, path_of},
    mutant::Mutant,
    search::rank,
};

/// Files and folders that the builds read.
const COPIED: &str = "Cargo.toml Cargo.lock proto src sim tests examples/src";
/// Integration tests that use only the core. The copy builds them as tests of its package.
const CORE_TESTS: &[(&str, &str)] = &[("raft", "tests/raft/mod.rs"), ("wal", "tests/wal.rs")];
const SIM_FLAGS: &str = "--config=build.rustflags=['--cfg','madsim','--cfg','tokio_unstable']";
const SIM_ARGUMENTS: &[&str] = &["--profile=sim", "--package=fated-sim-cli", SIM_FLAGS];

/// Copy of the repository.
pub struct Workspace {
    root: PathBuf,
    /// Folder of the copy and of its builds.
    folder: PathBuf,
}

/// Messages of one run of Cargo.
#[derive(Default)]
struct CargoOutput {
    /// Programs by the name of their target.
    programs: BTreeMap<String, PathBuf>,
    errors: Vec<Value>,
}

impl Workspace {
    /// Returns the copy of the repository at `root`.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            folder: root.join("target/mutate"),
        }
    }

    /// Returns the folder for temporary files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Updates the copy, and returns the numbers of the mutants that compile.
    pub fn update(&self, mutants: &[Mutant]) -> Result<BTreeSet<usize>> {
        let mut files = self.read_files()?;
        // Rejected mutants are remembered until their file changes. Otherwise each run would write
        // them to the copy again, and the core would be rebuilt.
        let cache = self.folder.join("rejected");
        let hashes: BTreeMap<_, _> = files.iter().map(|(at, text)| (at, rank(0, text))).collect();
        let line = |mutant: &Mutant| {
            let path = PathBuf::from(path_of(&mutant.key.file));
            format!("{}\t{}\n", hashes[&path], mutant.key)
        };
        let lines: Vec<String> = mutants.iter().map(line).collect();
        let mut rejected = fs::read_to_string(&cache).unwrap_or_default();
        let known: BTreeSet<&str> = rejected.split_inclusive('\n').collect();
        let mut valid: BTreeSet<usize> = (0..mutants.len()).collect();
        valid.retain(|id| !known.contains(lines[*id].as_str()));
        loop {
            let instrumented = self.instrument_files(mutants, &valid)?;
            for (path, file) in &instrumented {
                files.insert(path.into(), file.text.clone().into_bytes());
            }
            self.write_files(&files)?;
            let errors = match mutants.iter().any(|it| it.key.file.starts_with("..")) {
                true => self.cargo("sim", &[&["check", "--keep-going"], SIM_ARGUMENTS].concat()),
                false => self.cargo("tests", &["check", "-p", "fated-core"]),
            };
            let errors = errors?.errors;
            if errors.is_empty() {
                fs::write(cache, rejected)?;
                return Ok(valid);
            }
            let culprits = errors
                .iter()
                .filter_map(|error| culprit(error, &instrumented));
            let culprits: BTreeSet<usize> = culprits.collect();
            if culprits.is_empty() {
                return Err(render(&errors).into());
            }
            rejected.extend(culprits.iter().map(|id| lines[*id].as_str()));
            valid.retain(|id| !culprits.contains(id));
        }
    }

    /// Builds the tests of the core, and returns their programs by name.
    pub fn build_tests(&self) -> Result<BTreeMap<String, PathBuf>> {
        let arguments = [
            &["test", "--no-run", "-p", "fated-core"][..],
            &["--config", "profile.dev.debug=false"],
            &["--config", "profile.dev.package.fated-core.opt-level=1"],
        ];
        self.build("tests", &arguments.concat())
    }

    /// Builds the simulator, and returns its program.
    pub fn build_simulator(&self) -> Result<PathBuf> {
        let mut programs = self.build("sim", &[&["build"], SIM_ARGUMENTS].concat())?;
        let simulator = programs.remove("fated-sim");
        Ok(simulator.ok_or("no simulator was built")?)
    }

    fn build(&self, target: &str, arguments: &[&str]) -> Result<BTreeMap<String, PathBuf>> {
        let output = self.cargo(target, arguments)?;
        match output.errors.is_empty() {
            true => Ok(output.programs),
            false => Err(render(&output.errors).into()),
        }
    }

    /// Returns the files of the copy without switches, by their paths in it.
    fn read_files(&self) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
        let mut files = BTreeMap::new();
        for path in COPIED.split_whitespace() {
            for path in list_files(&self.root, path.as_ref())? {
                files.insert(path.clone(), fs::read(self.root.join(path))?);
            }
        }
        let core = Path::new(CORE);
        let mut append = |file: &str, text: &str| {
            let content = files.entry(path_of(file).into()).or_default();
            content.extend_from_slice(text.as_bytes());
        };
        append("switch.rs", include_str!("switch.rs"));
        append("lib.rs", "\npub mod switch;\n");
        for package in ["http2", "proxy", "server"] {
            append(
                &format!("../{package}/lib.rs"),
                "\nuse fated_core::switch;\n",
            );
        }
        append(
            "../http2/Cargo.toml",
            "\n[dependencies.fated-core]\nworkspace = true\n",
        );
        for (name, path) in CORE_TESTS {
            let target = format!("\n[[test]]\nname = \"{name}\"\npath = \"../../{path}\"\n");
            append("Cargo.toml", &target);
        }
        // The tests of Raft read their scripts relative to their package.
        for path in list_files(&self.root, "tests/raft".as_ref())? {
            if path.extension().is_some_and(|extension| extension == "txt") {
                files.insert(core.join(&path), files[&path].clone());
            }
        }
        Ok(files)
    }

    fn instrument_files(
        &self,
        mutants: &[Mutant],
        valid: &BTreeSet<usize>,
    ) -> Result<BTreeMap<String, InstrumentedFile>> {
        let mut by_file: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (id, mutant) in mutants.iter().enumerate() {
            let of_file = by_file.entry(path_of(&mutant.key.file));
            let of_file = of_file.or_default();
            of_file.extend(valid.contains(&id).then_some((id, mutant)));
        }
        let mut files = BTreeMap::new();
        for (path, mutants) in by_file {
            let source = fs::read_to_string(self.root.join(&path))?;
            files.insert(path, instrument(&source, &mutants));
        }
        Ok(files)
    }

    fn write_files(&self, files: &BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
        let tree = self.folder.join("tree");
        for (path, content) in files {
            let path = tree.join(path);
            if !fs::read(&path).is_ok_and(|old| old == *content) {
                fs::create_dir_all(path.parent().expect("files are in the tree"))?;
                fs::write(path, content)?;
            }
        }
        for path in list_files(&tree, "".as_ref())? {
            if !files.contains_key(&path) {
                fs::remove_file(tree.join(path))?;
            }
        }
        Ok(())
    }

    fn cargo(&self, target: &str, arguments: &[&str]) -> Result<CargoOutput> {
        let output = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()))
            .args(arguments)
            .args(["--quiet", "--message-format=json", "--target-dir"])
            .arg(self.folder.join(target))
            .current_dir(self.folder.join("tree"))
            // Mutants cause warnings, which a wrapper such as Clippy may turn into errors.
            .env_remove("RUSTC_WORKSPACE_WRAPPER")
            .stdin(Stdio::null())
            .output()?;
        let mut parsed = CargoOutput::default();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let mut line: Value = serde_json::from_str(line)?;
            if let (Some(name), Some(path)) =
                (line["target"]["name"].as_str(), line["executable"].as_str())
            {
                parsed.programs.insert(name.to_owned(), path.into());
            } else if line["message"]["level"] == "error" {
                parsed.errors.push(line["message"].take());
            }
        }
        if !output.status.success() && parsed.errors.is_empty() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
        Ok(parsed)
    }
}

/// Returns the files at or below `path`, relative to `root`. Skips build output and hidden files.
fn list_files(root: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
    if !root.join(path).is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(path))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_skipped = name.starts_with('.') || name == "target" || name == "node_modules";
        if !is_skipped && !entry.file_type()?.is_symlink() {
            files.extend(list_files(root, &path.join(name))?);
        }
    }
    Ok(files)
}

/// Returns the mutant that most likely caused an error of the compiler.
fn culprit(error: &Value, files: &BTreeMap<String, InstrumentedFile>) -> Option<usize> {
    let mut spans: Vec<&Value> = error["spans"].as_array()?.iter().collect();
    spans.sort_by_key(|span| span["is_primary"] != true);
    let path = spans.first()?["file_name"].as_str()?;
    let bytes = |span: &&Value| -> Option<Range<usize>> {
        let offset = |name| usize::try_from(span[name].as_u64()?).ok();
        (span["file_name"] == path).then_some(offset("byte_start")?..offset("byte_end")?)
    };
    let spans: Vec<_> = spans.iter().filter_map(bytes).collect();
    files.get(path)?.culprit(&spans)
}

fn render(errors: &[Value]) -> String {
    let texts = errors.iter().filter_map(|error| error["rendered"].as_str());
    format!("the copy does not compile:\n{}", texts.collect::<String>())
}
