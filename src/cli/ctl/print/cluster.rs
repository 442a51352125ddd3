//! Output of members and endpoints.

use std::fmt::Write;

use fated_proto::etcdserverpb::{
    AlarmResponse, AlarmType, HashKvResponse, MemberListResponse, StatusResponse,
};
use fated_server::size_text;
use prost::Message;

use super::{Printable, Printer, json, lines::FieldLines};
use crate::table::table;

/// List of all members.
#[derive(Debug)]
pub struct MemberList(pub MemberListResponse);

impl MemberList {
    fn rows(&self) -> Vec<Vec<String>> {
        let row = |member: &fated_proto::etcdserverpb::Member| {
            let status = if member.name.is_empty() {
                "unstarted"
            } else {
                "started"
            };
            vec![
                format!("{:x}", member.id),
                status.to_owned(),
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        };
        self.0.members.iter().map(row).collect()
    }
}

/// Appends rows with their cells separated by commas.
fn rows(rows: &[Vec<String>], out: &mut Vec<u8>) {
    for row in rows {
        out.extend_from_slice(row.join(", ").as_bytes());
        out.push(b'\n');
    }
}

impl Printable for MemberList {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        rows(&self.rows(), out);
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.0.header.as_ref());
        for member in &self.0.members {
            lines.id("ID", member.id);
            lines.quote("Name", member.name.as_bytes());
            for url in &member.peer_ur_ls {
                lines.quote("PeerURL", url.as_bytes());
            }
            for url in &member.client_ur_ls {
                lines.quote("ClientURL", url.as_bytes());
            }
            lines.add("IsLearner", member.is_learner);
            lines.blank_line();
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("MemberListResponse", self.0.encode_to_vec()))
    }

    fn table(&self) -> Option<String> {
        let headers = [
            "ID",
            "Status",
            "Name",
            "Peer Addrs",
            "Client Addrs",
            "Is Learner",
        ];
        Some(table(&headers, &self.rows()))
    }
}

/// Active alarms of members.
#[derive(Debug)]
pub struct AlarmList(pub AlarmResponse);

fn alarm_name(alarm: AlarmType) -> &'static str {
    match alarm {
        AlarmType::None => "NONE",
        AlarmType::Nospace => "NOSPACE",
        AlarmType::Corrupt => "CORRUPT",
    }
}

impl Printable for AlarmList {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        for alarm in &self.0.alarms {
            let name = alarm_name(alarm.alarm());
            let line = format!("memberID:{} alarm:{name}\n", alarm.member_id);
            out.extend_from_slice(line.as_bytes());
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.0.header.as_ref());
        for alarm in &self.0.alarms {
            lines.id("MemberID", alarm.member_id);
            lines.add("AlarmType", alarm_name(alarm.alarm()));
            lines.blank_line();
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AlarmResponse", self.0.encode_to_vec()))
    }
}

/// Result of a health check at an endpoint.
#[derive(Clone, Debug)]
pub struct Health {
    pub endpoint: String,
    pub is_healthy: bool,
    pub took: String,
    pub error: String,
}

impl Printable for Vec<Health> {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        for Health {
            endpoint,
            took,
            error,
            ..
        } in self
        {
            if error.is_empty() {
                let line = format!(
                    "{endpoint} is healthy: successfully committed proposal: took = {took}\n"
                );
                out.extend_from_slice(line.as_bytes());
            } else {
                eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
            }
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        for health in self {
            lines.quote("Endpoint", health.endpoint.as_bytes());
            lines.add("Health", health.is_healthy);
            lines.add("Took", &health.took);
            lines.add("Error", &health.error);
            lines.blank_line();
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let to_json = |health: &Health| {
            let mut text = format!(
                "{{\"endpoint\":{},\"health\":{},\"took\":{}",
                json::string(&health.endpoint),
                health.is_healthy,
                json::string(&health.took)
            );
            if !health.error.is_empty() {
                let _ = write!(text, ",\"error\":{}", json::string(&health.error));
            }
            text + "}"
        };
        Some(list(self.iter().map(to_json)))
    }

    fn table(&self) -> Option<String> {
        let row = |health: &Health| {
            let Health {
                endpoint,
                took,
                error,
                is_healthy,
            } = health.clone();
            vec![endpoint, is_healthy.to_string(), took, error]
        };
        let rows: Vec<_> = self.iter().map(row).collect();
        Some(table(&["endpoint", "health", "took", "error"], &rows))
    }
}

/// Formats a JSON list. An empty one becomes `null`, like a nil slice in Go.
fn list(parts: impl Iterator<Item = String>) -> String {
    let parts: Vec<String> = parts.collect();
    match parts.is_empty() {
        true => "null".to_owned(),
        false => format!("[{}]", parts.join(",")),
    }
}

/// Status of the member at an endpoint.
#[derive(Debug)]
pub struct EndpointStatus {
    pub endpoint: String,
    pub status: StatusResponse,
    /// Printed after the fields of `etcdctl`, so that those keep their positions.
    pub build: Option<crate::ctl::endpoint::FatedBuild>,
}

const STATUS_HEADERS: [&str; 16] = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

impl EndpointStatus {
    fn row(&self) -> Vec<String> {
        let (endpoint, status) = (&self.endpoint, &self.status);
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let size = |bytes: i64| size_text(u64::try_from(bytes).unwrap_or_default());
        let used = status
            .db_size_in_use
            .saturating_mul(100)
            .checked_div(status.db_size);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let mut row = vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{}%", 100 - used.unwrap_or(100)),
            size(status.db_size_quota),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ];
        let build = self.build.as_ref();
        row.extend(build.map(|build| format!("fated {} ({})", build.version, build.commit)));
        row
    }
}

impl Printable for Vec<EndpointStatus> {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        rows(
            &self.iter().map(EndpointStatus::row).collect::<Vec<_>>(),
            out,
        );
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        for EndpointStatus {
            endpoint,
            status,
            build,
        } in self
        {
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            lines.header(status.header.as_ref());
            lines.quote("Version", status.version.as_bytes());
            lines.quote("StorageVersion", status.storage_version.as_bytes());
            lines.add("DBSize", status.db_size);
            lines.add("DBSizeInUse", status.db_size_in_use);
            lines.add("DBSizeQuota", status.db_size_quota);
            lines.add("Leader", status.leader);
            lines.add("IsLearner", status.is_learner);
            lines.add("RaftIndex", status.raft_index);
            lines.add("RaftAppliedIndex", status.raft_applied_index);
            lines.add("Errors", format_args!("[{}]", status.errors.join(" ")));
            lines.quote("Endpoint", endpoint.as_bytes());
            lines.quote(
                "DowngradeTargetVersion",
                downgrade.target_version.as_bytes(),
            );
            lines.add("DowngradeEnabled", downgrade.enabled);
            if let Some(build) = build {
                lines.quote("FatedVersion", build.version.as_bytes());
                lines.quote("FatedCommit", build.commit.as_bytes());
            }
            lines.blank_line();
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        Some(list(self.iter().map(
            |EndpointStatus {
                 endpoint,
                 status,
                 build,
             }| {
                let build = build.as_ref().map_or(String::new(), |build| {
                    let [version, commit] =
                        [&build.version, &build.commit].map(|it| json::string(it));
                    format!(",\"Fated\":{{\"version\":{version},\"commit\":{commit}}}")
                });
                let status = json::message("StatusResponse", status);
                format!(
                    "{{\"Endpoint\":{},\"Status\":{status}{build}}}",
                    json::string(endpoint)
                )
            },
        )))
    }

    fn table(&self) -> Option<String> {
        let mut headers = STATUS_HEADERS.to_vec();
        if self.iter().any(|status| status.build.is_some()) {
            headers.push("build");
        }
        let mut rows: Vec<_> = self.iter().map(EndpointStatus::row).collect();
        for row in &mut rows {
            row.resize(headers.len(), String::new());
        }
        Some(table(&headers, &rows))
    }
}

/// Hash of the history of the member at an endpoint.
#[derive(Debug)]
pub struct EndpointHash {
    pub endpoint: String,
    pub hash: HashKvResponse,
}

impl EndpointHash {
    fn row(&self) -> Vec<String> {
        let (hash, revision) = (self.hash.hash, self.hash.hash_revision);
        vec![
            self.endpoint.clone(),
            hash.to_string(),
            revision.to_string(),
        ]
    }
}

impl Printable for Vec<EndpointHash> {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        rows(&self.iter().map(EndpointHash::row).collect::<Vec<_>>(), out);
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        for EndpointHash { endpoint, hash } in self {
            lines.header(hash.header.as_ref());
            lines.quote("Endpoint", endpoint.as_bytes());
            lines.add("Hash", hash.hash);
            lines.add("HashRevision", hash.hash_revision);
            lines.blank_line();
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        Some(list(self.iter().map(|EndpointHash { endpoint, hash }| {
            let hash = json::message("HashKVResponse", hash);
            format!(
                "{{\"Endpoint\":{},\"HashKV\":{hash}}}",
                json::string(endpoint)
            )
        })))
    }

    fn table(&self) -> Option<String> {
        let rows: Vec<_> = self.iter().map(EndpointHash::row).collect();
        Some(table(&["endpoint", "hash", "hash_revision"], &rows))
    }
}
