//! Machines that lose power or network connectivity, so that their connections are never closed.
//!
//! Three members run in separate network namespaces, connected by a bridge in another one
//! (`support::namespaces`).
//!
//! `FATED_OUTAGE_SECONDS` turns the test into a measurement for an idle machine: each outage lasts
//! at least that long, and the limits on time are checked. `FATED_MACHINES_BINARY` selects another
//! binary for comparison.

mod network;

use std::{
    env, thread,
    time::{Duration, Instant},
};

use tonic::{Code, Status};

use self::network::{Machine, Network};
use crate::support::{Client, TIMEOUT, eventually, namespaces, wait_for};

const NAME: &str = "cluster::machines::silent_machines_are_noticed_and_return_at_once";
/// Maximum time until a recovered machine serves requests and accepts writes.
const RECOVERY_MAX: Duration = Duration::from_secs(3);
/// Maximum time until the other members detect a lost machine.
const DETECTION_MAX: Duration = Duration::from_secs(5);

/// Goal: a member whose machine loses power or network connectivity is detected, does not count as
/// healthy for membership changes, and serves again after its recovery. The same applies if all
/// members lose the network. Method: the bridge port stops forwarding first, so no connection is
/// ever closed. An outage lasts until the members have given up their links, so that the recovery
/// does not depend on TCP's retransmissions.
#[test]
fn silent_machines_are_noticed_and_return_at_once() {
    namespaces::run(NAME, network::FEATURE_PROBE, 1, inside);
}

fn inside() {
    let outage = measured_outage().unwrap_or_default();
    let mut network = Network::new(3);
    network.machines.iter_mut().for_each(Machine::start);
    let all: Vec<&Machine> = network.machines.iter().collect();
    serve_within("a new cluster", &all, Instant::now(), TIMEOUT);
    a_follower_loses_power(&mut network, outage);
    a_member_loses_the_network(&mut network, outage);
    all_members_lose_the_network(&mut network, outage);
}

fn measured_outage() -> Option<Duration> {
    let seconds = env::var("FATED_OUTAGE_SECONDS").ok()?.parse();
    Some(Duration::from_secs(seconds.expect("a number of seconds")))
}

fn a_follower_loses_power(network: &mut Network, outage: Duration) {
    let leader = network.leader();
    let lost = (leader + 1) % 3;
    let other = 3 - leader - lost;
    let ids = network.ids();
    // A successful addition shows that later rejections are caused only by the lost member.
    let client = network.machines[leader].client();
    // During an election, a change can time out with or without effect, so the list decides.
    let learner = eventually("all are healthy", || {
        drop(client.member_add("http://10.77.0.8:2380", true));
        let members = client.members().ok()?.members;
        members.into_iter().find(|member| member.is_learner)
    });
    eventually("a learner can always be removed", || {
        drop(client.member_remove(learner.id));
        (client.members().ok()?.members.len() == 3).then_some(())
    });
    let begin = Instant::now();
    network.machines[lost].lose_power();
    for index in [leader, other] {
        let machine = &network.machines[index];
        let link_to_lost = format!(
            r#"etcd_network_active_peers{{Local="{:x}",Remote="{:x}"}}"#,
            ids[index], ids[lost]
        );
        let noticed = wait_for(TIMEOUT, || {
            (machine.metric(&link_to_lost) == 0).then(|| begin.elapsed())
        });
        let noticed = noticed.expect("a dead machine counts as connected");
        report(
            &format!("m{index} notices the loss"),
            noticed,
            DETECTION_MAX,
        );
        assert_eq!(
            machine.metric("etcd_network_known_peers"),
            3,
            "the member itself is one of them"
        );
    }
    // With a fourth member the quorum would be three, and only two are running.
    for index in [leader, other] {
        let client = network.machines[index].client();
        let refused = client.member_add("http://10.77.0.9:2380", false);
        assert_unhealthy("member add", refused);
        assert_unhealthy("member remove", client.member_remove(ids[leader]));
    }
    thread::sleep(outage.saturating_sub(begin.elapsed()));
    network.machines[lost].restore_power();
    let back = Instant::now();
    network.machines[lost].start();
    let lost = &network.machines[lost];
    serve_within(
        "a follower whose power is back",
        &[lost],
        back,
        RECOVERY_MAX,
    );
}

fn a_member_loses_the_network(network: &mut Network, outage: Duration) {
    // Disconnects the leader, which must reconnect to its followers and they to a new leader.
    let lost = network.leader();
    network.machines[lost].unplug();
    thread::sleep(outage);
    network.machines[lost].await_isolation();
    network.machines[lost].plug_in();
    let all: Vec<&Machine> = network.machines.iter().collect();
    serve_within(
        "one member with its network back",
        &all,
        Instant::now(),
        RECOVERY_MAX,
    );
}

fn all_members_lose_the_network(network: &mut Network, outage: Duration) {
    network.machines.iter().for_each(Machine::unplug);
    thread::sleep(outage);
    network.machines.iter().for_each(Machine::await_isolation);
    network.machines.iter().for_each(Machine::plug_in);
    let all: Vec<&Machine> = network.machines.iter().collect();
    serve_within(
        "all members with their network back",
        &all,
        Instant::now(),
        RECOVERY_MAX,
    );
}

/// Checks that each machine accepts a write and a linearizable read, and reports the delay.
fn serve_within(label: &str, machines: &[&Machine], begin: Instant, limit: Duration) {
    let serves = |machine: &Machine| {
        let served = wait_for(TIMEOUT, || {
            // Uses a new connection each time, because an earlier one may be waiting for TCP.
            let limit = Duration::from_millis(400).max(begin.elapsed() / 8);
            let client = Client::new(&machine.endpoint()).with_timeout(limit);

            client.put(label.to_owned(), "value").ok()?;
            client
                .get(label.to_owned())
                .ok()
                .flatten()
                .map(|_| begin.elapsed())
        });
        served.unwrap_or_else(|| panic!("{label}: {} never serves", machine.name()))
    };
    let took: Vec<Duration> = thread::scope(|scope| {
        let each = machines
            .iter()
            .map(|machine| scope.spawn(|| serves(machine)));
        let each: Vec<_> = each.collect();
        let each = each.into_iter();
        each.map(|one| one.join().expect("see above")).collect()
    });
    for (machine, took) in machines.iter().zip(took) {
        report(&format!("{label}: {} serves", machine.name()), took, limit);
    }
}

fn report(label: &str, took: Duration, limit: Duration) {
    println!("{label} after {:.2} s", took.as_secs_f64());
    assert!(
        took <= limit || measured_outage().is_none(),
        "{label} after {took:?}, not within {limit:?}"
    );
}

fn assert_unhealthy<T>(label: &str, response: Result<T, Status>) {
    let error = response
        .err()
        .unwrap_or_else(|| panic!("{label} was accepted"));
    assert_eq!(error.code(), Code::Unavailable, "{label}: {error}");
    assert!(
        error.message().contains("unhealthy cluster"),
        "{label}: {error}"
    );
}
