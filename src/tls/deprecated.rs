//! Earlier names of methods, for programs that use them.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::{Listener, settings::TlsSettings};

#[doc(hidden)]
impl TlsSettings {
    #[deprecated = "use `requires_client_certificate`"]
    pub fn asks_for_certificates(&self) -> bool {
        self.requires_client_certificate()
    }
}

#[doc(hidden)]
impl Listener {
    #[deprecated = "use `with_connection_limit`"]
    pub fn within(self, permits: Arc<Semaphore>) -> Self {
        self.with_connection_limit(permits)
    }

    #[deprecated = "use `allow_plaintext`"]
    pub fn and_plain(self) -> Self {
        self.allow_plaintext()
    }
}
