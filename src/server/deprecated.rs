//! Earlier names of methods, for programs that use them.

use std::{sync::Arc, time::Duration};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Event, Request, Response, effect::LogLevel,
};
use fated_http2::ResponseSink;
use tokio::sync::mpsc;

use crate::{
    api::{
        ApiLimits, Handle, audit::AuditLog, large::LargeReadPermits, metrics::ApiMetrics,
        slow::SlowLog, upstream::UpstreamMembers,
    },
    host::{TokioHost, supervisor::Supervisor},
};

#[doc(hidden)]
impl Handle {
    #[deprecated = "use `with_metrics`"]
    pub fn measured(
        events: mpsc::UnboundedSender<Event>,
        limits: ApiLimits,
        instruments: ApiMetrics,
    ) -> Self {
        Self::with_metrics(events, limits, instruments)
    }

    #[deprecated = "use `large_reads`"]
    pub fn turns(&self) -> &LargeReadPermits {
        self.large_reads()
    }

    #[deprecated = "use `call_with_sink`"]
    pub fn ask(
        &self,
        credentials: Credentials,
        request: Request,
        listener: Arc<dyn ResponseSink<Response, ApiError>>,
    ) -> Result<CallId, ApiError> {
        self.call_with_sink(credentials, request, listener)
    }

    #[deprecated = "use `call_detached`"]
    pub fn tell(&self, credentials: Credentials, request: Request) {
        self.call_detached(credentials, request)
    }

    #[deprecated = "use `set_slow_log`"]
    pub fn tell_slow(&self, log: SlowLog) {
        self.set_slow_log(log)
    }

    #[deprecated = "use `set_audit_log`"]
    pub fn tell_audit(&self, audit: Arc<AuditLog>) {
        self.set_audit_log(audit)
    }

    #[deprecated = "use `on_log_level_change`"]
    pub fn tell_log_level(&self, listener: impl Fn(LogLevel) + Send + Sync + 'static) {
        self.on_log_level_change(listener)
    }

    #[deprecated = "use `set_upstream`"]
    pub fn stand_before(&self, members: Arc<dyn UpstreamMembers>) {
        self.set_upstream(members)
    }

    #[deprecated = "use `upstream`"]
    pub fn behind(&self) -> Option<&Arc<dyn UpstreamMembers>> {
        self.upstream()
    }
}

#[doc(hidden)]
impl TokioHost {
    #[deprecated = "use `with_slow_step_log`"]
    pub fn tell_slow_steps(self, limit: Duration) -> Self {
        self.with_slow_step_log(limit)
    }

    #[deprecated = "use `with_watchdog`"]
    pub fn watched_by(self, supervisor: Supervisor) -> Self {
        self.with_watchdog(supervisor)
    }
}
