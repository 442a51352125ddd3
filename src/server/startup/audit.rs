//! The audit log: one line for each call of a client, formatted and written by separate threads.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, channel, sync_channel},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fated_core::kernel::{
    ApiError, AuthRequest, AuthResponse, Credentials, Identity, Request, Response, TokenDigest,
    WallTime,
};
use fated_http2::ResponseSink;
use prometheus::IntCounter;
use serde_json::json;

use crate::{
    api::{
        Handle,
        audit::{AuditLog, AuditRecord},
        handle::CallResult,
    },
    host::{
        clock::Clock,
        log::{Log, LogOutput, RecordWriter, timestamp},
    },
};

/// Time for which calls are collected before they are written.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for requesting the user of a token from the core.
const USER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a stop, and with it a repair, waits for the output.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of tokens whose users are cached.
const CACHED_USERS_MAX: usize = 10_000;
/// Size in bytes from which collected lines are written.
const WRITE_BYTES: usize = 64 * 1024;

/// Thread that formats the lines.
pub(crate) struct AuditWriter {
    audit: Arc<AuditLog>,
    /// Disconnected when the thread has ended.
    ended: Receiver<()>,
    log: Log,
}

impl AuditWriter {
    /// Starts the thread. From now on, all connections record their calls. `lost` counts the lines
    /// that do not reach the output.
    pub fn start(
        handle: &Handle,
        output: &LogOutput,
        lost: IntCounter,
        log: &Log,
    ) -> io::Result<Self> {
        let records = RecordWriter::with_counter(output, Some(lost.clone()))?;
        log.reopen_with(records.clone());
        let audit = Arc::new(AuditLog::with_counter(lost));
        handle.set_audit_log(Arc::clone(&audit));
        let users = UserCache {
            handle: handle.clone(),
            by_token: BTreeMap::new(),
        };
        let (collected, own_log) = (Arc::clone(&audit), log.clone());
        let (running, ended) = channel();
        thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || {
                write(&collected, users, &records, &own_log);
                drop(running);
            })
            .map_err(crate::host::thread_limit::spawn_error)?;
        let log = log.clone();
        Ok(Self { audit, ended, log })
    }
}

impl Drop for AuditWriter {
    /// Writes the remaining calls and ends the thread, unless the output blocks.
    fn drop(&mut self) {
        self.audit.close();
        if self.ended.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let message = "the audit log does not accept its last records; stopping without them";
            self.log.warn(message, &[]);
        }
    }
}

fn write(audit: &AuditLog, mut users: UserCache, records: &RecordWriter, log: &Log) {
    loop {
        let collected = audit.collect(BATCH_INTERVAL);
        let mut formatter = TimestampFormatter::default();
        let mut lines = String::with_capacity(WRITE_BYTES);
        for call in &collected.records {
            let user = users.user_name(call);
            call.write(formatter.text(call.at), &user, &mut lines);
            if lines.len() > WRITE_BYTES {
                records.write(std::mem::take(&mut lines));
            }
        }
        if collected.dropped > 0 {
            let line = json!({ "ts": timestamp(Clock::wall()), "lost": collected.dropped });
            lines.push_str(&format!("{line}\n"));
            let fields = [("calls", json!(collected.dropped))];
            log.warn(
                "audit log output is too slow; records were dropped",
                &fields,
            );
        }
        records.write(lines);
        if collected.closed {
            return records.flush();
        }
    }
}

/// Formats the timestamps of lines. Reuses the part that is the same within a second.
#[derive(Default)]
struct TimestampFormatter {
    second: u64,
    /// Last timestamp. Its first `prefix_bytes` bytes are the same within a second.
    text: String,
    prefix_bytes: usize,
}

impl TimestampFormatter {
    /// Formats a time like [`timestamp`].
    fn text(&mut self, at: SystemTime) -> &str {
        let at = at.duration_since(UNIX_EPOCH).unwrap_or_default();
        if self.text.is_empty() || self.second != at.as_secs() {
            self.second = at.as_secs();
            self.text = timestamp(WallTime::from_nanos(
                self.second.saturating_mul(1_000_000_000),
            ));
            self.prefix_bytes = self.text.len() - 1;
        }
        self.text.truncate(self.prefix_bytes);
        let mut micros = at.subsec_micros();
        if micros > 0 {
            let mut digits = *b".000000";
            for digit in digits[1..].iter_mut().rev() {
                *digit += (micros % 10) as u8;
                micros /= 10;
            }
            let digits = std::str::from_utf8(&digits).unwrap_or_default();
            self.text.push_str(digits.trim_end_matches('0'));
        }
        self.text.push('Z');
        &self.text
    }
}

/// Cache of the users to whom tokens belong.
struct UserCache {
    handle: Handle,
    by_token: BTreeMap<TokenDigest, String>,
}

impl UserCache {
    fn user_name(&mut self, call: &AuditRecord) -> String {
        match &call.identity {
            Identity::Anonymous | Identity::Forged | Identity::Member => String::new(),
            Identity::Certificate(user) | Identity::Signed { user, .. } => user.to_string(),
            Identity::Token(token) => {
                if let Some(user) = self.by_token.get(token) {
                    return user.clone();
                }
                // The core may have stopped after the last calls, and it forgets expired tokens. So
                // the logins of the API layer are searched, too. An unknown token is not cached,
                // because it may become known.
                let result = self.fetch_user(*token);
                let issued = || self.handle.logins().issued_to(token);
                let Some(user) = result.or_else(issued) else {
                    return String::new();
                };
                if self.by_token.len() == CACHED_USERS_MAX {
                    self.by_token.clear();
                }
                self.by_token.insert(*token, user.clone());
                user
            }
        }
    }

    fn fetch_user(&self, token: TokenDigest) -> Option<String> {
        let (sender, response) = sync_channel(1);
        let request = Request::Auth(AuthRequest::Holder(token));
        let result =
            self.handle
                .call_with_sink(Credentials::MEMBER, request, Arc::new(ChannelSink(sender)));
        result.ok()?;
        match response.recv_timeout(USER_LOOKUP_TIMEOUT) {
            Ok(Ok(Response::Auth(AuthResponse::Holder { user, .. }))) => user,
            Ok(_) | Err(_) => None,
        }
    }
}

#[derive(Debug)]
struct ChannelSink(SyncSender<CallResult>);

impl ResponseSink<Response, ApiError> for ChannelSink {
    fn on_response(&self, response: CallResult) {
        // The receiver may have timed out.
        let _ = self.0.try_send(response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_log() {
        let mut formatter = TimestampFormatter::default();
        for nanos in [
            0,
            5_000,
            1_000_000_000,
            1_999_999_999,
            1_100_000_000,
            86_400_120_000_000,
        ] {
            let at = UNIX_EPOCH + Duration::from_nanos(nanos);
            assert_eq!(formatter.text(at), timestamp(WallTime::from_nanos(nanos)));
        }
    }
}
