//! Names of the guarantees that the monitors and the drills report.

pub const LEADER_IS_KEPT: &str = "wrong evidence changes no leader";
pub const LEADER_IS_REPLACED: &str = "a killed leader is replaced before the timeout";
pub const CALLS_SURVIVE: &str = "calls survive a change of leader and an orderly stop";
pub const TRANSFER_HAS_ONE_CANDIDATE: &str = "concurrent transfers have one candidate";
pub const WRITES_AWAIT_THEIR_DEADLINE: &str = "a write without effect waits until its deadline";
pub const REJECTIONS_HAVE_A_REASON: &str = "each rejection has a reason";
pub const NOTHING_WAITS: &str = "nothing waits in an idle cluster";
pub const DEADLINE_IS_ANNOUNCED: &str = "a member announces its next deadline";
pub const LEASES_END_IN_TIME: &str = "a healthy leader ends leases in time";
pub const CLUSTER_SETTLES: &str = "a cluster without faults settles";
pub const NO_NEEDLESS_ELECTION: &str = "a healthy leader stays";
pub const NO_NEEDLESS_RECONNECT: &str = "a healthy link stays open";
pub const HANDOVER_IS_PROMPT: &str = "an orderly change of leader takes one quick election";
pub const ALARMS_DO_NOT_FLUTTER: &str = "an alarm is cleared only after a time with room";
pub const OWN_LINKS: &str = "each member holds its own links";
pub const FRAGMENTS_KEEP_THEIR_LIMIT: &str = "fragments keep their limit";
pub const CLIENTS_GET_THEIR_CHANCE: &str = "a client that acts in time is given its chance";
pub const WATCH_IDS_ARE_UNIQUE: &str = "the watches of a stream have different ids";
pub const CLOSED_STREAMS_END: &str = "a closed stream leaves nothing behind";
pub const OLD_MEMBERS_CAN_FOLLOW: &str = "no entry needs a feature that a member lacks";
pub const ONE_RIVAL_SUCCEEDS: &str = "one of two equal member changes fails";
pub const TRANSFERS_ARE_FINISHED: &str = "an acknowledged transfer is not aborted";
pub const LOG_IS_KEPT: &str = "the log is kept for the receiver of a snapshot";
pub const COPIES_ARE_CURRENT: &str = "the actors of a member agree on its state";
pub const PERMITTED: &str = "who may do something can, and nobody else";
