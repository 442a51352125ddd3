//! Proxy of `fatedctl record`, with the API layer and the member connections of the gRPC proxy.
//!
//! It has no cache and combines no requests, so every recorded response is that of a member.
//! `relay` selects members and records, and `tasks` runs the calls and streams at the members.

mod relay;
mod tasks;

use std::{io::Write, sync::Arc};

use fated_client::{ClientOptions, Dialer};
use fated_core::kernel::{Event, Signal};
use fated_net::TcpListener;
use fated_record::Recorder;
use fated_server::{
    api::{
        ApiLimits, Handle,
        drain::relay_signal,
        login::TokenStore,
        serve::{ClientListener, ClientService},
    },
    config::ETCD_VERSION,
};
use tokio::sync::{
    mpsc::{UnboundedReceiver, unbounded_channel},
    watch,
};

use self::{relay::RecordingRelay, tasks::RelayTargets};
use super::upstream::MemberPool;
use crate::{
    failure::Failure,
    signals::{listen_for_hangup, listen_for_termination},
};

/// Proxy that forwards every call unchanged and records it.
pub(crate) struct RecordingProxy {
    listener: TcpListener,
    handle: Handle,
    targets: RelayTargets,
    events: UnboundedReceiver<Event>,
    signals: UnboundedReceiver<Event>,
}

impl RecordingProxy {
    /// Creates the proxy and installs the handlers of SIGINT, SIGTERM and SIGHUP.
    pub fn new(mut options: ClientOptions, listener: TcpListener) -> Result<Self, Failure> {
        // A response that the proxy discards would be recorded as a rejection of its request.
        options.response_bytes_max = usize::MAX;
        let limits = ApiLimits {
            request_bytes_max: options.request_bytes_max.min(i32::MAX as usize),
            // Members enforce their own limit.
            txn_ops_max: usize::MAX,
            version: ETCD_VERSION.to_owned(),
            ..ApiLimits::default()
        };
        let (sender, events) = unbounded_channel();
        let handle = Handle::new(sender, limits);
        handle.limit_client_memory(0);
        handle.enable_origins();
        let tokens = Arc::new(TokenStore::default());
        handle.logins().set_token_store(Arc::clone(&tokens));
        let names = options.endpoints.clone();
        // Calls that the pool forwards undecoded fail over on their own, so its events are unused.
        let members = MemberPool::new(
            Dialer::new(&options)?,
            options,
            tokens,
            unbounded_channel().0,
        );
        let members = Arc::new(
            members
                .with_client_leader_requirement()
                .with_unread_watches(),
        );
        for name in &names {
            members.add(name).map_err(Failure::arguments)?;
        }
        handle.set_upstream(Arc::clone(&members) as _);
        let (terminate, signals) = unbounded_channel();
        let termination = listen_for_termination()?;
        let mut hangup = listen_for_hangup()?;
        tokio::spawn(async move {
            tokio::select! {
                () = termination => {}
                Some(()) = async { hangup.as_mut()?.recv().await } => {}
            }
            let _ = terminate.send(Event::Signal(Signal::Terminate));
        });
        let proxy_url = format!("http://{}", listener.local_addr()?);
        let targets = RelayTargets {
            members,
            names,
            proxy_url,
        };
        Ok(Self {
            listener,
            handle,
            targets,
            events,
            signals,
        })
    }

    /// Serves clients until a signal arrives or the recorder has a write error.
    pub async fn serve(self, recorder: &mut Recorder<impl Write>) {
        let handle = self.handle;
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(relay_signal(self.signals, handle.clone(), stop.clone()));
        let service = ClientService::new(handle.clone());
        tokio::spawn(service.serve(ClientListener::Tcp(self.listener), stopped));
        handle.set_ready();
        RecordingRelay::new(self.targets, handle.clone(), recorder)
            .run(self.events)
            .await;
        handle.close();
        stop.send_replace(true);
        handle.drain().flush(stop.closed()).await;
    }
}
