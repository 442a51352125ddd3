//! Members that lose data and are repaired from the others, instead of being replaced.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    faults::{DataDirPart, Fault, FaultKind, Target},
    membership::{MemberChange, MemberStep, SLOTS_MAX},
};

/// Enables repairs, and swaps the quorum after membership steps. Most clusters of one or two
/// members alternately add and remove a voter, so that they stay small.
pub fn add_swapped_quorums(plan: &mut Plan, entropy: &mut Entropy) {
    let is_small = plan.cluster.members < 3;
    if plan.membership.has_fixed_members() || !(is_small || entropy.one_in(4)) {
        return;
    }
    (plan.circumstances.repairs, plan.circumstances.inquiries) = (true, true);
    if !entropy.one_in(4) {
        // Changes stay only in the log for longer.
        (plan.cluster.batch_ms, plan.cluster.batch_operations) = (2000, 10_000);
        plan.cluster.snapshot_count = 100;
    }
    if is_small && !entropy.one_in(4) {
        let pause_ms = 8 * plan.cluster.election_ms + 2000;
        let starts = (1000..plan.faults_ms).step_by(draw::usize(pause_ms + 1000));
        let cycle = |at_ms| {
            let removal = MemberChange::Remove {
                nth: draw::index(6, entropy),
            };
            [(at_ms, MemberChange::Join), (at_ms + pause_ms, removal)]
        };
        let steps = starts.flat_map(cycle);
        plan.membership.steps = steps
            .map(|(at_ms, what)| MemberStep { at_ms, what })
            .collect();
    }
    for step in &plan.membership.steps {
        // A removal with an unknown outcome would prevent all further ones.
        if is_small && matches!(step.what, MemberChange::Remove { .. }) {
            continue;
        }
        let after_ms = draw::log_uniform(20, 2000, entropy);
        plan.faults.push(Fault {
            at_ms: step.at_ms,
            for_ms: 6 * plan.cluster.election_ms,
            kind: FaultKind::SwappedQuorum { after_ms },
        });
    }
}

/// Enables repairs, and damages a minority of the members repeatedly, also during their repairs.
pub fn add_repairs(plan: &mut Plan, entropy: &mut Entropy) {
    let members = plan.cluster.members;
    if members < 3 {
        return;
    }
    plan.circumstances.repairs = true;
    let has_changes = !plan.membership.has_fixed_members();
    plan.circumstances.inquiries |= has_changes;
    plan.circumstances.damaged_majority = !has_changes && entropy.fork("majority").one_in(2);
    let (first, victims) = (draw::index(members, entropy), (members - 1) / 2);
    for fault in &mut plan.faults {
        if let FaultKind::Rot { member }
        | FaultKind::Miswrite { member }
        | FaultKind::Misread { member }
        | FaultKind::LostDisk { member, .. } = &mut fault.kind
        {
            *member = (first + *member % victims) % members;
        }
    }
    let election_ms = plan.cluster.election_ms;
    let mut add = |at_ms, for_ms, kind| plan.faults.push(Fault::new(at_ms, for_ms, kind));
    // An added voter starts within a second, and loses data before or after its publication.
    let (steps, mut joins) = (plan.membership.steps.iter(), entropy.fork("joins"));
    let additions = steps.filter(|step| step.what == MemberChange::Add { learner: false });
    for (step, member) in additions.zip(members..SLOTS_MAX) {
        let part = [DataDirPart::Log, DataDirPart::All][draw::index(2, &mut joins)];
        for _ in 0..6 {
            let at_ms = (step.at_ms + joins.below(1200)).min(plan.faults_ms - 1);
            add(at_ms, 5, FaultKind::LostDisk { member, part });
        }
    }
    let mut at_ms = 4 * election_ms + entropy.below(10_000);
    while at_ms < plan.faults_ms {
        let member = (first + draw::index(victims, entropy)) % members;
        // The members that are down before the damage return just when the others are down, so
        // that only the damaged member could have the latest writes.
        if entropy.one_in(2) {
            let (before_ms, after_ms) = (at_ms.min(3 * election_ms), 5 * election_ms);
            let start = draw::index(members - 1, entropy);
            for nth in 0..members - 1 {
                let target = Target::Member((member + 1 + (start + nth) % (members - 1)) % members);
                match nth < victims {
                    true => add(at_ms - before_ms, before_ms, FaultKind::Kill { target }),
                    false if nth < members - 1 - (members / 2 - victims) => {
                        add(at_ms, after_ms, FaultKind::Kill { target });
                    }
                    false => {}
                }
            }
        }
        // With changes, the operator keeps the damaged members a minority, so any one may be hit.
        let member = match has_changes {
            true => draw::index((members + 2).min(SLOTS_MAX), entropy),
            false => member,
        };
        let parts = [DataDirPart::Log, DataDirPart::Store, DataDirPart::All];
        let kind = match draw::index(10, entropy) {
            part @ 0..3 => FaultKind::LostDisk {
                member,
                part: parts[part],
            },
            3 => FaultKind::Rot { member },
            4 => FaultKind::BlankedWrite { member },
            5 => FaultKind::DamagedStore { member },
            6 | 7 => {
                let copied_ms = at_ms.saturating_sub(4 * election_ms + entropy.below(5000));
                add(copied_ms, 10, FaultKind::CopiedDisk { member });
                FaultKind::RolledBackDisk { member }
            }
            _ => FaultKind::DamagedRecords {
                member,
                one_in: draw::log_uniform(1, 30, entropy),
            },
        };
        let for_ms = match kind {
            FaultKind::DamagedRecords { .. } => 4 * election_ms,
            _ => draw::log_uniform(10, election_ms, entropy),
        };
        add(at_ms, for_ms, kind);
        at_ms += match entropy.one_in(4) {
            true => draw::log_uniform(10, 2 * election_ms, entropy),
            false => 10 * election_ms + entropy.below(20_000),
        };
    }
}
