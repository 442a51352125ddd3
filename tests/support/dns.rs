//! A DNS server on a loopback port, for tests of SRV discovery.

use std::{net::UdpSocket, thread};

use simple_dns::{CLASS, Name, Packet, RCODE, ResourceRecord, rdata::RData, rdata::SRV};

/// Starts a DNS server with an SRV record of `service` for each port. Returns its address.
pub fn name_server(service: &'static str, ports: Vec<u16>) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let Ok(query) = Packet::parse(&buffer[..length]) else {
                continue;
            };
            let question = query.questions[0].clone();
            let mut reply = Packet::new_reply(query.id());
            if question.qname.to_string() == service {
                for port in &ports {
                    let srv = SRV {
                        priority: 0,
                        weight: 0,
                        port: *port,
                        target: Name::new_unchecked("127.0.0.1"),
                    };
                    let name = question.qname.clone();
                    let record = ResourceRecord::new(name, CLASS::IN, 60, RData::SRV(srv));
                    reply.answers.push(record);
                }
            } else {
                *reply.rcode_mut() = RCODE::NameError;
            }
            reply.questions.push(question);
            let bytes = reply.build_bytes_vec().unwrap();
            socket.send_to(&bytes, from).unwrap();
        }
    });
    address
}
