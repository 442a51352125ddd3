//! The voters and learners of a cluster.

use std::collections::BTreeSet;

use fated_proto::fated::peer;

use super::MemberId;

/// The configuration of a cluster. Joint while `voters_outgoing` is not empty.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ConfState {
    /// Voters of the current, or of the incoming, configuration.
    pub voters: BTreeSet<MemberId>,
    /// Voters of the outgoing configuration while joint.
    pub voters_outgoing: BTreeSet<MemberId>,
    /// Members that receive the log and do not vote.
    pub learners: BTreeSet<MemberId>,
    /// Voters of the outgoing configuration that become learners when it is left.
    pub learners_next: BTreeSet<MemberId>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl From<&ConfState> for peer::ConfState {
    fn from(conf: &ConfState) -> Self {
        let ids = |set: &BTreeSet<MemberId>| set.iter().map(|id| id.get()).collect();
        Self {
            voters: ids(&conf.voters),
            voters_outgoing: ids(&conf.voters_outgoing),
            learners: ids(&conf.learners),
            learners_next: ids(&conf.learners_next),
            auto_leave: conf.auto_leave,
        }
    }
}

impl From<&peer::ConfState> for ConfState {
    fn from(conf: &peer::ConfState) -> Self {
        let ids = |list: &[u64]| list.iter().copied().map(MemberId::new).collect();
        Self {
            voters: ids(&conf.voters),
            voters_outgoing: ids(&conf.voters_outgoing),
            learners: ids(&conf.learners),
            learners_next: ids(&conf.learners_next),
            auto_leave: conf.auto_leave,
        }
    }
}
