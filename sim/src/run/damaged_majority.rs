//! Final phase of some runs: the logs of a majority are damaged directly after writes that the
//! other members lack. The observer fails the run if one of the others then becomes leader.

use super::Runner;

/// Number of election timeouts after the repairs in which a member without the writes could win.
const ELECTIONS: u64 = 10;
/// Time in which the damaged members find their damage and restart.
const REPAIR_NANOS: u64 = 3_000_000_000;

impl Runner {
    /// Flips a bit in the log of the leader. The rest of its quorum gets the same or is emptied.
    pub(super) async fn damage_majority(&self) {
        let mut quorum = self.shared.world().hosts.voters();
        let Some(leader) = self.leader() else { return };
        self.shared.world().end_history();
        quorum.sort_by_key(|at| *at != leader);
        for at in quorum.split_off(quorum.len() / 2 + 1) {
            self.shared.world().kill_member(at);
        }
        // The flipped bit can hide only one of the two writes.
        if !self.write(leader, "one".into()).await || !self.write(leader, "two".into()).await {
            return;
        }
        for at in quorum {
            let world = &mut *self.shared.world();
            world.kill_member(at);
            let member = &mut world.hosts[at];
            if at != leader && member.entropy.one_in(2) {
                member.wipe();
            }
            member.disk.rot(&mut member.entropy);
            (member.disk_damaged, member.has_identity_file) = (true, true);
        }
        self.shared.world().heal_and_restart();
        let election = 1_000_000 * self.plan.cluster.election_ms;
        let nanos = REPAIR_NANOS + ELECTIONS * election;
        self.run_until(nanos, |_| false).await;
        self.count("repair: majority damaged beside stale members");
    }
}
