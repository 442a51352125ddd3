//! Handles sources that a member has cancelled, whose stream has ended, or whose history is gone.

use std::collections::BTreeSet;

use fated_core::kernel::{ApiError, StreamId, StreamItem};
use fated_proto::etcdserverpb::WatchResponse;

use super::{ProxyWatches, empty_watch_response, rejection, resumptions::resuming_watches_max};
use crate::{
    UpstreamError, endpoints::Endpoints, grpc_proxy::StepOutput, sources::WatchKey,
    streams::ClientStream,
};

/// Reason for the cancellation of a watch after the revision of the cluster has decreased.
const SETBACK_REASON: &str = "the cluster was set back to an earlier revision; read the keys again";

impl ProxyWatches {
    /// Processes the cancellation of a watch by a member.
    pub(super) fn on_canceled(
        &mut self,
        id: StreamId,
        response: &WatchResponse,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        self.end_streams_with_expired_token(id, response, out);
        let Some(source) = self.sources.close(id, out) else {
            return;
        };
        for (id, watch) in source.watches {
            self.restart_progress(id, out.now);
            let stream = self
                .streams
                .get_mut(&id)
                .expect("sources refer to open streams");
            let found = stream
                .watches
                .get_mut(&watch)
                .expect("sources refer to open watches");
            if found.created_sent {
                found.next = found.next.max(source.next);
            }
            // The compacted revision itself can still be read.
            if response.compact_revision > 0 && found.next >= response.compact_revision {
                // This watch needs none of the removed history, unlike others of its source.
                found.source = None;
                self.attach((id, watch), endpoints, out);
                continue;
            }
            let found = stream
                .watches
                .remove(&watch)
                .expect("the entry was found above");
            if !found.created_sent {
                stream.creating = None;
                self.released.insert(id);
            }
            if !found.created_sent && response.compact_revision == 0 {
                self.send(
                    id,
                    rejection(response.cancel_reason.clone(), &out.header),
                    out,
                );
                continue;
            }
            if response.compact_revision > 0 {
                stream.ended.insert(watch);
            }
            if !found.created_sent {
                let created = WatchResponse {
                    watch_id: watch.get(),
                    created: true,
                    ..empty_watch_response(&out.header)
                };
                self.send(id, created, out);
            }
            let canceled = WatchResponse {
                watch_id: watch.get(),
                created: false,
                ..response.clone()
            };
            self.send(id, canceled, out);
        }
    }

    /// Processes the end of a source's stream. If every member would return the same error, the
    /// streams of the clients end.
    pub fn on_end(
        &mut self,
        id: StreamId,
        failure: UpstreamError,
        endpoints: &mut Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let Some(source) = self.sources.get_mut(id) else {
            return;
        };
        let was_serving = source.serving;
        let mut streams: BTreeSet<StreamId> = source.watches.iter().map(|key| key.0).collect();
        match failure {
            UpstreamError::Said(error) if failure.is_credential_error() => {
                return self.end_streams(streams, error, out);
            }
            UpstreamError::Said(ApiError::ResponseTooLarge | ApiError::ResponseDropped) => {
                return self.end_streams(streams, ApiError::ResponseTooLarge, out);
            }
            // A member has a lower request limit than the proxy, or the namespace exceeds it.
            UpstreamError::Said(ApiError::RequestTooLarge) if !was_serving => {
                return self.end_streams(streams, ApiError::RequestTooLarge, out);
            }
            // The host had no memory for a response. It counts as one large value.
            UpstreamError::Said(ApiError::TooManyRequests) if was_serving => {
                self.resumptions.pause(out.now);
                return self.suspend_source(id, Some(ClientStream::full_window() / 4), out);
            }
            UpstreamError::Unreachable | UpstreamError::Lost | UpstreamError::Said(_) => {}
        }
        self.sources.on_end(id, endpoints, out);
        // Streams with many watches resume behind the others. They may be the reason for which the
        // member has closed the connection.
        let has_many = |id: &StreamId| self.streams[id].watches.len() > resuming_watches_max();
        if was_serving && streams.iter().all(has_many) {
            self.suspend_source(id, None, out);
        } else if self.sources.failures(id) > endpoints.count()
            && failure == UpstreamError::Said(ApiError::NoLeader)
        {
            streams.retain(|id| self.streams[id].credentials.require_leader);
            self.end_streams(streams, ApiError::NoLeader, out);
        }
    }

    /// Suspends all watches of a source, which closes it.
    fn suspend_source(
        &mut self,
        id: StreamId,
        missed_bytes: Option<u64>,
        out: &mut StepOutput<'_>,
    ) {
        let source = self.sources.at(id);
        let next = source.next;
        for key in source.watches.clone() {
            self.suspend(key, next, missed_bytes, out);
        }
    }

    fn end_streams(
        &mut self,
        streams: BTreeSet<StreamId>,
        error: ApiError,
        out: &mut StepOutput<'_>,
    ) {
        for stream in streams {
            self.close(stream, out);
            out.stream(stream, StreamItem::End(error));
        }
    }

    /// Ends the streams of running watches if a member has rejected their token at a resumption.
    /// Their clients then log in and resume, as they do after the loss of a member.
    fn end_streams_with_expired_token(
        &mut self,
        id: StreamId,
        response: &WatchResponse,
        out: &mut StepOutput<'_>,
    ) {
        let errors = [ApiError::InvalidAuthToken, ApiError::AuthOldRevision];
        let is_expired = errors
            .iter()
            .any(|it| response.cancel_reason.ends_with(it.text()));
        let Some(source) = self.sources.get_mut(id).filter(|_| is_expired) else {
            return;
        };
        let is_running = |key: &&WatchKey| self.streams[&key.0].watches[&key.1].created_sent;
        let running = source.watches.iter().filter(is_running);
        let streams = running.map(|key| key.0).collect();
        self.end_streams(streams, ApiError::Stopped, out);
    }

    /// Cancels the watches that would skip events, because the cluster was set back and is now at
    /// the revision of `out.header`. Another cluster may have reused any earlier revision, so the
    /// other running watches then end as compacted.
    pub fn on_setback(
        &mut self,
        is_other_cluster: bool,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let revision = out.header.revision;
        let is_ahead = |next: i64| next > revision + 1;
        let watches = self.streams.values().flat_map(|it| it.watches.values());
        let mut ahead = BTreeSet::new();
        for watch in watches {
            let source = watch
                .source
                .map(|id| (id, self.sources.at(id).next.max(watch.next)));
            ahead.extend(source.filter(|(_, next)| is_ahead(*next)).map(|(id, _)| id));
        }
        let response = WatchResponse {
            canceled: true,
            cancel_reason: SETBACK_REASON.to_owned(),
            ..empty_watch_response(&out.header)
        };
        for id in ahead {
            self.on_canceled(id, &response, endpoints, out);
        }
        let mut outdated = Vec::new();
        for (id, stream) in &mut self.streams {
            stream.watches.retain(|watch, found| {
                // Only watches without a source can still be ahead.
                let ends = found.created_sent && (is_other_cluster || is_ahead(found.next));
                if ends {
                    let is_compacted = !is_ahead(found.next);
                    stream.ended.extend(is_compacted.then_some(*watch));
                    outdated.push(((*id, *watch), found.source, is_compacted));
                }
                !ends
            });
        }
        for (key, source, is_compacted) in outdated {
            if let Some(source) = source {
                self.sources.leave(source, key, out);
                self.restart_progress(key.0, out.now);
            }
            let canceled = WatchResponse {
                watch_id: key.1.get(),
                compact_revision: if is_compacted { revision } else { 0 },
                ..response.clone()
            };
            self.send(key.0, canceled, out);
        }
        self.resume_deferred(endpoints, out);
    }
}
