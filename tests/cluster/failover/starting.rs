//! The peer port of a process that is still booting. A boot with `--join` lasts until a member
//! responds.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
};

use fated_core::{
    host::wire::{DecodedHandshake, HANDSHAKE_BYTES, Handshake},
    kernel::MemberId,
};

use super::{
    crashes::failovers,
    writers::{SLOW_ELECTIONS, TIMEOUT, await_resends},
};
use crate::support::{Cluster, Server, wait_for};

fn send_handshake(member: &Server, handshake: Handshake) -> TcpStream {
    let address = ("127.0.0.1", member.plan().peer_port);
    let mut socket = wait_for(TIMEOUT, || TcpStream::connect(address).ok()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(&handshake.encode()).unwrap();
    socket
}

fn read_reply(mut socket: TcpStream) -> [u8; HANDSHAKE_BYTES] {
    let mut reply = [0; HANDSHAKE_BYTES];
    socket.read_exact(&mut reply).unwrap();
    reply
}

fn assert_starting(member: &Server) {
    let handshake = Handshake {
        sender: MemberId::new(1),
        ..Handshake::INQUIRY
    };
    let reply = read_reply(send_handshake(member, handshake));
    assert_eq!(reply[12..16], [4, 0, 0, 0]);
    // Older versions report a failed dial.
    assert!(
        Handshake::decode(&reply)
            .unwrap_err()
            .contains("unknown verdict")
    );
}

/// Goal: followers replace a leader whose port belongs to a new process before they dial it.
#[test]
fn a_booting_process_counts_as_absent() {
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let members = &mut cluster.members;
    let leader = await_resends(members);
    let followers = [1, 2].map(|step| (leader + step) % 3);
    followers.iter().for_each(|index| members[*index].pause());
    members[leader].kill();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let plan = members[leader].plan_mut();
    plan.data_dir.set_extension("empty");
    plan.join = Some(format!("http://{}", silent.local_addr().unwrap()));
    members[leader].spawn();
    assert_starting(&members[leader]);
    followers.iter().for_each(|index| members[*index].resume());
    members[followers[0]].client().put("key", "value").unwrap();
    assert!(failovers(members, leader) > 0);
    assert_starting(&members[leader]);
}

/// Goal: an inquiry that arrives during the boot is served by the running member.
#[test]
fn an_inquiry_waits_for_the_end_of_the_boot() {
    let mut cluster = Cluster::builder(2).flag(SLOW_ELECTIONS).start();
    let header = cluster.members[0].client().status().unwrap().header;
    for member in &mut cluster.members {
        assert!(member.terminate(TIMEOUT).success());
    }
    // Without data, the boot waits briefly for a reply of the other member.
    std::fs::remove_dir_all(&cluster.members[0].plan().data_dir).unwrap();
    let silent = TcpListener::bind(("127.0.0.1", cluster.members[1].plan().peer_port)).unwrap();
    cluster.members[0].spawn();
    let _held = silent.accept().unwrap();
    let inquiry = send_handshake(&cluster.members[0], Handshake::INQUIRY);
    let Ok(DecodedHandshake::Handshake(reply)) = Handshake::decode(&read_reply(inquiry)) else {
        panic!("the inquiry was rejected");
    };
    assert_eq!(reply.cluster.get(), header.unwrap().cluster_id);
}
