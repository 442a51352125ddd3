//! Compares a store that was restored from a continuous backup with the model.

use std::collections::BTreeMap;

use fated_backup::RestoredState;
use fated_core::{apply::StateMachine, backend::Memory, kernel::LogIndex, raft::Entry};
use fated_proto::fated::command::{Command, command::Body};
use prost::Message as _;

use super::{ExpectedState, RevisionBounds};

impl ExpectedState {
    /// Compares a restored store with the committed log. The records must always be equal, and the
    /// compact revision, the leases and the users if the restore claims to be exact.
    pub fn check_restored(
        log: &BTreeMap<LogIndex, (u64, Entry)>,
        restored: &RestoredState,
        backend: Memory,
    ) -> Result<(), String> {
        let machine = StateMachine::load(backend, 1).map_err(|fault| fault.to_string())?;
        let (revision, compacted) = (
            machine.store().revision(),
            machine.store().compact_revision(),
        );
        let (mut state, mut last) = (Self::default(), None);
        for (index, (time, entry)) in log {
            if index.get() > restored.moment.index
                && (restored.is_exact || state.model.revision() >= revision)
            {
                break;
            }
            state.apply(*time, entry);
            last = Some(entry);
        }
        let bounds = RevisionBounds {
            revision,
            compacted,
            finished: compacted,
        };
        state.compare_records(machine.view(), bounds)?;
        if revision != restored.moment.revision || compacted > state.model.compacted() {
            return Err(format!("it has {bounds:?}"));
        }
        // A revision may lie between the leases of one entry.
        let body = last.and_then(|entry| Command::decode(entry.data.clone()).ok()?.body);
        if !restored.is_exact
            || matches!(body, Some(Body::LeaseRevoke(revoke)) if revoke.ids.len() > 1)
        {
            return Ok(());
        }
        let (lessor, auth) = (machine.lessor(), machine.auth());
        let leases = lessor.list().into_iter();
        let leases = leases.filter_map(|id| Some((id.get(), lessor.granted_ttl(id)?)));
        let users = auth
            .users()
            .filter_map(|name| Some((name.clone(), auth.user(name)?.roles().to_vec())));
        let found = (
            (revision, compacted.max(0)),
            leases.collect::<BTreeMap<_, _>>(),
            (
                auth.is_enabled(),
                users.collect::<Vec<_>>(),
                auth.roles().cloned().collect(),
            ),
        );
        let expected = (
            (state.model.revision(), state.model.compacted().max(0)),
            state.model.leases().clone(),
            state.users.accounts(),
        );
        match found == expected {
            true => Ok(()),
            false => Err(format!("it has {found:?}, not {expected:?}")),
        }
    }
}
