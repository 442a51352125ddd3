//! Formats the records of the audit log as JSON lines.

use std::{fmt::Write, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use fated_core::kernel::{AuthRequest, Identity, Request, redact::redact_url};
use fated_proto::etcdserverpb::{RequestOp, TxnRequest, request_op};
use serde_json::{Value, json};

use super::{AuditRecord, AuditSubject};

impl AuditRecord {
    /// Appends the call as one JSON line. `ended` is the formatted time, `user` the name of the
    /// user.
    pub fn write(&self, ended: &str, user: &str, out: &mut String) {
        // At many lines per second, `write!` costs more than `push_str`.
        for part in ["{\"ts\":\"", ended, "\",\"user\":"] {
            out.push_str(part);
        }
        put_text(out, user);
        if let (Identity::Token(digest), true) = (&self.identity, user.is_empty()) {
            let _ = write!(out, ",\"token\":\"{digest:?}\"");
        }
        out.push_str(self.origin.as_deref().unwrap_or_default());
        for part in [",\"method\":\"", self.method, "\""] {
            out.push_str(part);
        }
        match &self.subject {
            AuditSubject::Call(request) => put_request(out, request),
            AuditSubject::Login(name, token) => {
                put_field(out, "name", name);
                if let Some(digest) = token {
                    let _ = write!(out, ",\"issued_token\":\"{digest:?}\"");
                }
            }
            AuditSubject::Watch(create) => {
                put_keys(out, &create.key, &create.range_end);
                if create.start_revision != 0 {
                    let _ = write!(out, ",\"from_revision\":{}", create.start_revision);
                }
            }
        }
        match &self.outcome {
            Ok(success) => {
                if let Some(succeeded) = success.succeeded {
                    let _ = write!(out, ",\"succeeded\":{succeeded}");
                }
                if success.revision != 0 {
                    let _ = write!(out, ",\"revision\":{}", success.revision);
                }
                out.push_str(",\"outcome\":\"OK\"}\n");
            }
            Err(error) => {
                put_field(out, "outcome", error);
                out.push_str("}\n");
            }
        }
    }
}

/// Returns the JSON fields that describe the origin of a client: its address and the common name of
/// its certificate.
pub fn origin(address: &str, certificate: Option<&str>) -> Arc<str> {
    let mut out = String::new();
    put_field(&mut out, "address", address);
    if let Some(name) = certificate {
        put_field(&mut out, "certificate", name);
    }
    out.into()
}

fn put_text(out: &mut String, text: &str) {
    let is_plain = |byte: u8| (0x20..0x7f).contains(&byte) && byte != b'"' && byte != b'\\';
    match text.bytes().all(is_plain) {
        true => {
            for part in ["\"", text, "\""] {
                out.push_str(part);
            }
        }
        false => {
            let _ = write!(out, "{}", Value::from(text));
        }
    }
}

fn put_field(out: &mut String, name: &str, text: &str) {
    for part in [",\"", name, "\":"] {
        out.push_str(part);
    }
    put_text(out, text);
}

fn put_bytes(out: &mut String, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => put_field(out, name, text),
        Err(_) => {
            let _ = write!(out, ",\"{name}_base64\":\"{}\"", BASE64.encode(bytes));
        }
    }
}

fn put_keys(out: &mut String, key: &[u8], range_end: &[u8]) {
    put_bytes(out, "key", key);
    if !range_end.is_empty() {
        put_bytes(out, "range_end", range_end);
    }
}

fn put_request(out: &mut String, request: &Request) {
    match request {
        Request::Range(range) => put_keys(out, &range.key, &range.range_end),
        Request::RangeChunk(chunk) => {
            put_keys(out, &chunk.request.key, &chunk.request.range_end);
        }
        Request::Put(put) => put_keys(out, &put.key, &[]),
        Request::DeleteRange(delete) => put_keys(out, &delete.key, &delete.range_end),
        Request::Txn(txn) => put_txn(out, txn),
        Request::Invalid(_, inner) => put_request(out, inner),
        Request::Prefixes(request) => put_bytes(out, "prefix", &request.prefix),
        Request::Auth(AuthRequest::RoleGrantPermission(grant)) => {
            let granted = grant.perm.clone().unwrap_or_default();
            put_field(out, "permission", granted.perm_type().as_str_name());
            put_role_range(out, &grant.name, &granted.key, &granted.range_end);
        }
        Request::Auth(AuthRequest::RoleRevokePermission(revoke)) => {
            put_role_range(out, &revoke.role, &revoke.key, &revoke.range_end);
        }
        Request::Auth(request) => put_details(out, &auth_request_details(request)),
        request => put_details(out, &other_request_details(request)),
    }
}

/// Appends a role and the range of one of its permissions, including an empty `range_end`.
fn put_role_range(out: &mut String, role: &str, key: &[u8], range_end: &[u8]) {
    put_field(out, "role", role);
    put_bytes(out, "key", key);
    put_bytes(out, "range_end", range_end);
}

fn put_details(out: &mut String, details: &Value) {
    for (name, value) in details.as_object().into_iter().flatten() {
        let _ = write!(out, ",\"{name}\":{value}");
    }
}

fn put_txn(out: &mut String, txn: &TxnRequest) {
    out.push_str(",\"compare\":[");
    for compare in &txn.compare {
        put_element(out, "compare", &compare.key, &compare.range_end);
    }
    for (name, branch) in [("success", &txn.success), ("failure", &txn.failure)] {
        let _ = write!(out, "],\"{name}\":[");
        for operation in branch {
            put_operation(out, operation);
        }
    }
    out.push(']');
}

fn put_operation(out: &mut String, operation: &RequestOp) {
    match &operation.request {
        Some(request_op::Request::RequestRange(range)) => {
            put_element(out, "range", &range.key, &range.range_end);
        }
        Some(request_op::Request::RequestPut(put)) => put_element(out, "put", &put.key, &[]),
        Some(request_op::Request::RequestDeleteRange(delete)) => {
            put_element(out, "delete_range", &delete.key, &delete.range_end);
        }
        Some(request_op::Request::RequestTxn(txn)) => {
            begin_element(out, "txn");
            put_txn(out, txn);
            out.push('}');
        }
        None => {}
    }
}

fn begin_element(out: &mut String, operation: &str) {
    let comma = if out.ends_with('[') { "" } else { "," };
    let _ = write!(out, "{comma}{{\"operation\":\"{operation}\"");
}

fn put_element(out: &mut String, operation: &str, key: &[u8], range_end: &[u8]) {
    begin_element(out, operation);
    put_keys(out, key, range_end);
    out.push('}');
}

fn other_request_details(request: &Request) -> Value {
    let lease = |id: i64| json!({ "lease": format!("{id:x}") });
    let member = |id: u64| json!({ "member": format!("{id:x}") });
    let redacted = |urls: &[String]| json!(Vec::from_iter(urls.iter().map(|url| redact_url(url))));
    match request {
        Request::Compact(request) => json!({ "up_to_revision": request.revision }),
        Request::Revision(request) => json!({ "of_revision": request.revision }),
        Request::LeaseGrant(request) => lease(request.id),
        Request::LeaseRevoke(request) => lease(request.id),
        Request::LeaseTimeToLive(request) => lease(request.id),
        Request::MemberAdd(request) => json!({ "peer_urls": redacted(&request.peer_ur_ls) }),
        Request::MemberRemove(request) => member(request.id),
        Request::MemberUpdate(request) => json!({
            "member": format!("{:x}", request.id),
            "peer_urls": redacted(&request.peer_ur_ls),
        }),
        Request::MemberPromote(request) => member(request.id),
        Request::MoveLeader(request) => member(request.target_id),
        Request::Downgrade(request) => {
            json!({ "action": request.action().as_str_name(), "version": request.version })
        }
        Request::Alarm(request) => json!({
            "action": request.action().as_str_name(),
            "alarm": request.alarm().as_str_name(),
            "member": format!("{:x}", request.member_id),
        }),
        _ => Value::Null,
    }
}

fn auth_request_details(request: &AuthRequest) -> Value {
    match request {
        AuthRequest::UserAdd(request) => json!({ "name": request.name }),
        AuthRequest::UserGet(request) => json!({ "name": request.name }),
        AuthRequest::UserDelete(request) => json!({ "name": request.name }),
        AuthRequest::UserChangePassword(request) => json!({ "name": request.name }),
        AuthRequest::UserGrantRole(request) => {
            json!({ "name": request.user, "role": request.role })
        }
        AuthRequest::UserRevokeRole(request) => {
            json!({ "name": request.name, "role": request.role })
        }
        AuthRequest::RoleAdd(request) => json!({ "role": request.name }),
        AuthRequest::RoleGet(request) => json!({ "role": request.role }),
        AuthRequest::RoleDelete(request) => json!({ "role": request.role }),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::etcdserverpb::MemberUpdateRequest;

    use super::*;

    #[test]
    fn the_update_of_a_member_has_its_urls_without_passwords() {
        let request = Request::MemberUpdate(MemberUpdateRequest {
            id: 0xab,
            peer_ur_ls: vec!["http://a:1".into(), "http://ann:secret@b:1".into()],
        });
        let details = other_request_details(&request);
        assert_eq!(details["member"], "ab");
        assert_eq!(details["peer_urls"][0], "http://a:1");
        assert!(!details["peer_urls"][1].as_str().unwrap().contains("secret"));
    }
}
