//! Output of leases.

use std::fmt::Write;

use fated_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
};
use prost::Message;

use super::{Printable, Printer, json, lines::FieldLines};
use crate::go::lease_id;

/// Response to the renewal of a lease.
#[derive(Debug)]
pub struct LeaseRenewal(pub LeaseKeepAliveResponse);

/// Remaining time of a lease, with its keys if they were requested.
#[derive(Debug)]
pub struct TimeToLive {
    pub response: LeaseTimeToLiveResponse,
    pub keys: bool,
}

/// List of all leases.
#[derive(Debug)]
pub struct LeaseList(pub LeaseLeasesResponse);

impl Printable for LeaseGrantResponse {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        let line = format!(
            "lease {} granted with TTL({}s)\n",
            lease_id(self.id),
            self.ttl
        );
        out.extend_from_slice(line.as_bytes());
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        lines.lease("ID", self.id);
        lines.add("TTL", self.ttl);
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let header = json::embedded(self.header.as_ref());
        let error = json::string(&self.error);
        Some(format!(
            "{{{header}\"ID\":{},\"TTL\":{},\"Error\":{error}}}",
            self.id, self.ttl
        ))
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("LeaseGrantResponse", self.encode_to_vec()))
    }
}

impl Printable for LeaseRenewal {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        let line = format!(
            "lease {} keepalived with TTL({})\n",
            lease_id(self.0.id),
            self.0.ttl
        );
        out.extend_from_slice(line.as_bytes());
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.0.header.as_ref());
        lines.lease("ID", self.0.id);
        lines.add("TTL", self.0.ttl);
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let header = json::embedded(self.0.header.as_ref());
        Some(format!(
            "{{{header}\"ID\":{},\"TTL\":{}}}",
            self.0.id, self.0.ttl
        ))
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("LeaseKeepAliveResponse", self.0.encode_to_vec()))
    }
}

impl Printable for TimeToLive {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        let LeaseTimeToLiveResponse {
            id,
            ttl,
            granted_ttl,
            keys,
            ..
        } = &self.response;
        let id = lease_id(*id);
        if *granted_ttl == 0 && *ttl == -1 {
            out.extend_from_slice(format!("lease {id} already expired\n").as_bytes());
            return;
        }
        let line = format!("lease {id} granted with TTL({granted_ttl}s), remaining({ttl}s)");
        out.extend_from_slice(line.as_bytes());
        if self.keys {
            out.extend_from_slice(b", attached keys([");
            out.extend_from_slice(&keys.join(&b' '));
            out.extend_from_slice(b"])");
        }
        out.push(b'\n');
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.response.header.as_ref());
        lines.lease("ID", self.response.id);
        lines.add("TTL", self.response.ttl);
        lines.add("GrantedTTL", self.response.granted_ttl);
        for key in &self.response.keys {
            lines.quote("Key", key);
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let LeaseTimeToLiveResponse {
            id,
            ttl,
            granted_ttl,
            keys,
            ..
        } = &self.response;
        let mut text = format!("{{{}", json::embedded(self.response.header.as_ref()));
        let _ = write!(
            text,
            "\"id\":{id},\"ttl\":{ttl},\"granted-ttl\":{granted_ttl},\"keys\":"
        );
        text += &match keys.is_empty() {
            true => "null".to_owned(),
            false => {
                let keys: Vec<String> = keys.iter().map(|key| json::bytes(key)).collect();
                format!("[{}]", keys.join(","))
            }
        };
        Some(text + "}")
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("LeaseTimeToLiveResponse", self.response.encode_to_vec()))
    }
}

impl Printable for LeaseList {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("found {} leases\n", self.0.leases.len()).as_bytes());
        for lease in &self.0.leases {
            out.extend_from_slice(format!("{}\n", lease_id(lease.id)).as_bytes());
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.0.header.as_ref());
        for lease in &self.0.leases {
            lines.lease("ID", lease.id);
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let leases = self
            .0
            .leases
            .iter()
            .map(|lease| format!("{{\"id\":{}}}", lease.id));
        let leases: Vec<String> = leases.collect();
        let header = json::embedded(self.0.header.as_ref());
        Some(format!("{{{header}\"leases\":[{}]}}", leases.join(",")))
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("LeaseLeasesResponse", self.0.encode_to_vec()))
    }
}
