//! The audit log: one line for each call of a client, formatted and written by separate threads.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, channel, sync_channel},
    },
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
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
/// Timeout for requesting the users of a group of tokens from the core.
const USER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of tokens in such a group. A round trip for each token would be slower than the calls.
const USER_LOOKUPS_MAX: usize = 256;
/// Time for which a stop, and with it a repair, waits for the output.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of tokens whose users stay cached between batches.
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
        let token_users = audit.take_token_users();
        if users.by_token.len() + token_users.len() > CACHED_USERS_MAX {
            users.by_token.clear();
        }
        users.by_token.extend(token_users);
        let mut formatter = TimestampFormatter::default();
        let mut lines = String::with_capacity(WRITE_BYTES);
        users.resolve(collected.records.iter().map(|call| &call.identity));
        for call in &collected.records {
            call.write(formatter.text(call.at), users.user_name(call), &mut lines);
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
    /// Caches the users of the tokens of one batch. Each token is requested once. An unknown token
    /// is not cached, because it may become known.
    fn resolve<'a>(&mut self, identities: impl Iterator<Item = &'a Identity>) {
        if self.by_token.len() > CACHED_USERS_MAX {
            self.by_token.clear();
        }
        let mut missing = BTreeSet::new();
        for identity in identities {
            if let Identity::Token(token) = identity
                && !self.by_token.contains_key(token)
            {
                missing.insert(*token);
            }
        }
        let tokens: Vec<TokenDigest> = missing.iter().copied().collect();
        for group in tokens.chunks(USER_LOOKUPS_MAX) {
            let deadline = Instant::now() + USER_LOOKUP_TIMEOUT;
            let mut lookups = Vec::with_capacity(group.len());
            for token in group {
                lookups.push((*token, self.request_user(*token)));
            }
            for (token, lookup) in lookups {
                let timeout = deadline.saturating_duration_since(Instant::now());
                if let Ok(Ok(Response::Auth(response))) = lookup.recv_timeout(timeout)
                    && let AuthResponse::Holder {
                        user: Some(user), ..
                    } = response
                {
                    missing.remove(&token);
                    self.by_token.insert(token, user);
                }
            }
        }
        // The core may have stopped after the last calls, and it forgets expired tokens. So the
        // logins of the API layer are searched, too.
        if !missing.is_empty() {
            let issued = self.handle.logins().issued_to(&missing);
            self.by_token.extend(issued);
        }
    }

    /// Returns the user of a call whose batch has been resolved. Empty if the user is unknown.
    fn user_name<'a>(&'a self, call: &'a AuditRecord) -> &'a str {
        match &call.identity {
            Identity::Anonymous | Identity::Forged | Identity::Member => "",
            Identity::Certificate(user) | Identity::Signed { user, .. } => user,
            Identity::Token(token) => self.by_token.get(token).map_or("", String::as_str),
        }
    }

    /// Requests the user of a token. The channel is disconnected if the core has stopped.
    fn request_user(&self, token: TokenDigest) -> Receiver<CallResult> {
        let (sender, response) = sync_channel(1);
        let request = Request::Auth(AuthRequest::Holder(token));
        let sink = Arc::new(ChannelSink(sender));
        let _ = self
            .handle
            .call_with_sink(Credentials::MEMBER, request, sink);
        response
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
    use fated_core::kernel::Event;

    use super::*;
    use crate::api::ApiLimits;

    /// Goal: calls with unknown tokens do not cost a round trip each. Method: the test replies only
    /// after it has received all lookups, in reverse order.
    #[tokio::test]
    async fn the_tokens_of_a_batch_are_requested_once_and_together() {
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let mut users = UserCache {
            handle: handle.clone(),
            by_token: BTreeMap::new(),
        };
        let token = |byte: u8| TokenDigest::from_slice(&[byte; TokenDigest::BYTES]).unwrap();
        let identities = [1, 2, 2, 1, 2].map(|byte| Identity::Token(token(byte)));
        let resolver = thread::spawn(move || {
            users.resolve(identities.iter());
            users.by_token
        });
        let lookups = [events.recv().await, events.recv().await];
        for (lookup, user) in lookups
            .into_iter()
            .rev()
            .zip([None, Some("ann".to_owned())])
        {
            let Some(Event::Call { call, .. }) = lookup else {
                panic!("a lookup is a call");
            };
            let holder = AuthResponse::Holder { user, header: None };
            handle.reply(call, Ok(Response::Auth(holder)));
        }
        let expected = BTreeMap::from([(token(1), "ann".to_owned())]);
        assert_eq!(resolver.join().unwrap(), expected);
        assert!(events.try_recv().is_err());
    }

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
