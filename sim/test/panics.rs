//! Reports panics of all tasks of a run, which tokio would only store in their join handles.
//!
//! All tasks of a run share one thread, so the panic hook finds the run in a thread-local variable.
//! The previous hook still runs, and threads without a run are not affected.

use std::{cell::RefCell, panic, sync::Once};

use tokio::sync::oneshot;

thread_local! {
    static SUBSCRIBER: RefCell<Option<oneshot::Sender<String>>> = const { RefCell::new(None) };
}

/// Returns a receiver for the location and message of the next panic on this thread.
pub(crate) fn subscribe() -> oneshot::Receiver<String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if let Ok(Some(subscriber)) = SUBSCRIBER.try_with(RefCell::take) {
                // The receiver is gone if the run has ended.
                let _ = subscriber.send(info.to_string());
            }
            previous(info);
        }));
    });
    let (sender, receiver) = oneshot::channel();
    SUBSCRIBER.set(Some(sender));
    receiver
}
