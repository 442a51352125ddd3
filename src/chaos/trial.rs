//! Runs the command once: starts its clusters, waits for its end, and checks the histories.

use std::{
    fs::Permissions,
    io::ErrorKind,
    os::unix::fs::PermissionsExt,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{process::Command, task::spawn_blocking};

use crate::{
    command::{self, CommandEnd, OutputMode, StopSignals, signal_code},
    flags::{ChaosFlags, EndpointForm, shell_word},
    outcome::TrialOutcome,
    print_line, print_output,
    provider::EtcdProvider,
    source::{FaultSource, SharedSource},
    store::{StoppedStore, StoreFactory},
    suppressions::Suppression,
};

/// Reason why a run has no outcome.
pub(crate) enum TrialError {
    /// A failure of `fated chaos` itself.
    Internal(String),
    /// The check of the run has failed, after the command has ended with this code.
    Unchecked(u8, String),
    /// The process is to exit with this code. The reason is a signal, or is printed already.
    Exit(u8),
}

impl From<String> for TrialError {
    fn from(reason: String) -> Self {
        Self::Internal(reason)
    }
}

/// Settings that all runs of a command share.
#[derive(Clone)]
pub(crate) struct TrialRunner {
    pub flags: Arc<ChaosFlags>,
    pub suppressions: Arc<[Suppression]>,
    pub timeout: Option<Duration>,
}

impl TrialRunner {
    /// Runs the command. A single run prints `title` with the endpoints.
    pub async fn run(&self, source: FaultSource, title: &str) -> Result<TrialOutcome, TrialError> {
        let mut signals = StopSignals::install()?;
        let directory = tempfile::Builder::new()
            .prefix("fated-chaos-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| format!("cannot create a directory: {error}; set TMPDIR"))?;
        // Members read the path of their log as a list.
        if directory.path().to_string_lossy().contains(',') {
            let path = directory.path().display();
            return Err(format!("the directory {path} has a comma; change TMPDIR").into());
        }
        let factory = StoreFactory {
            flags: self.flags.clone(),
            source: SharedSource::new(source),
            start: Instant::now(),
            directory: directory.path().to_owned(),
        };
        let (end, stores) = self.run_with_stores(&factory, title, &mut signals).await?;
        let (runner, code) = (self.clone(), end.code);
        let check = spawn_blocking(move || {
            TrialOutcome::check(&runner, end, stores, factory.source, directory)
        });
        tokio::select! {
            outcome = check => {
                let outcome = outcome.unwrap_or_else(|error| Err(error.to_string()));
                outcome.map_err(|reason| TrialError::Unchecked(code, reason))
            }
            signal = signals.next() => {
                // The check owns the directory, and the process exits without waiting for it.
                let _ = std::fs::remove_dir_all(&factory.directory);
                Err(TrialError::Exit(signal_code(signal.as_raw())))
            }
        }
    }

    async fn run_with_stores(
        &self,
        factory: &StoreFactory,
        title: &str,
        signals: &mut StopSignals,
    ) -> Result<(CommandEnd, Vec<StoppedStore>), TrialError> {
        let announce = |place: &str| {
            if !self.flags.campaign.is_enabled() {
                print_line(&format!("fated chaos: {title}, {place}"));
            }
        };
        if self.flags.provide_etcd {
            let (provider, variables) = EtcdProvider::start(factory.clone())?;
            announce("members start with the `etcd` in PATH");
            let end = self.run_command(variables, factory.start, signals).await;
            let stores = provider.stop().await;
            return Ok((end?, stores?));
        }
        let mut store = factory.start(1, Vec::new())?;
        announce(&format!(
            "members at {}",
            store.layout.endpoints(EndpointForm::Urls)
        ));
        let variables = store.layout.variables(&self.flags);
        let end = tokio::select! {
            is_ready = store.wait_ready() => match is_ready {
                true => self.run_command(variables, factory.start, signals).await.map(Some),
                false => Ok(None),
            },
            signal = signals.next() => Err(TrialError::Exit(signal_code(signal.as_raw()))),
        };
        let store = store.stop().await;
        Ok((end?.unwrap_or_default(), vec![store?]))
    }

    async fn run_command(
        &self,
        variables: Vec<(String, String)>,
        start: Instant,
        signals: &mut StopSignals,
    ) -> Result<CommandEnd, TrialError> {
        let Some((program, arguments)) = self.flags.command.split_first() else {
            let has_password = |name: &str| matches!(name, "ETCD_PASSWORD" | "ETCDCTL_USER");
            print_output(
                variables
                    .iter()
                    .map(|(name, value)| match has_password(name) {
                        true => format!("# set {name} from --user"),
                        false => format!("export {name}={}", shell_word(value)),
                    }),
            );
            print_line("fated chaos: serving until Ctrl-C");
            signals.next().await;
            return Ok(CommandEnd {
                time: start.elapsed(),
                ..CommandEnd::default()
            });
        };
        let mode = match &self.flags.report {
            _ if self.flags.campaign.is_enabled() => OutputMode::Capture,
            Some(_) => OutputMode::Copy,
            None => OutputMode::Inherit,
        };
        let mut command = Command::new(program);
        command.args(arguments).envs(variables);
        let end = command::run(command, (mode, self.timeout), start, signals).await;
        end.map_err(|error| {
            print_line(&format!("fated chaos: cannot run {program:?}: {error}"));
            // The codes are those of a shell.
            TrialError::Exit(if error.kind() == ErrorKind::NotFound {
                127
            } else {
                126
            })
        })
    }
}
