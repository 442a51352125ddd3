//! The output format `fields`: one name and value on each line.

use std::fmt::{Display, Write};

use fated_proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};

use crate::go;

/// Text of the output, to which lines are appended.
#[derive(Debug)]
pub struct FieldLines {
    text: String,
    hex: bool,
}

impl FieldLines {
    pub(super) fn new(hex: bool) -> Self {
        Self {
            text: String::new(),
            hex,
        }
    }

    pub(super) fn text(self) -> String {
        self.text
    }

    /// Appends a value without quotes.
    pub fn add(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.text, "\"{name}\" : {value}");
    }

    /// Appends a value in quotes.
    pub fn quote(&mut self, name: &str, value: &[u8]) {
        self.add(name, go::quoted(value));
    }

    /// Appends the id of a member or cluster.
    pub fn id(&mut self, name: &str, id: u64) {
        match self.hex {
            true => self.add(name, format_args!("{id:x}")),
            false => self.add(name, id),
        }
    }

    /// Appends the id of a lease.
    pub fn lease(&mut self, name: &str, id: i64) {
        match self.hex {
            true => self.add(name, go::lease_id(id)),
            false => self.add(name, id),
        }
    }

    /// Appends a line without changes.
    pub fn raw_line(&mut self, line: &str) {
        let _ = writeln!(self.text, "{line}");
    }

    /// Appends an empty line, which separates items.
    pub fn blank_line(&mut self) {
        self.text.push('\n');
    }

    /// Appends the fields of a header. Zeros replace a missing one.
    pub fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.add("Revision", header.revision);
        }
        self.add("RaftTerm", header.raft_term);
    }

    /// Appends the fields of a key-value pair.
    pub fn pair(&mut self, prefix: &str, pair: &KeyValue) {
        self.quote(&format!("{prefix}Key"), &pair.key);
        self.add(&format!("{prefix}CreateRevision"), pair.create_revision);
        self.add(&format!("{prefix}ModRevision"), pair.mod_revision);
        self.add(&format!("{prefix}Version"), pair.version);
        self.quote(&format!("{prefix}Value"), &pair.value);
        self.lease(&format!("{prefix}Lease"), pair.lease);
    }
}
