//! Earlier names of methods, for programs that use them.

use fated_proto::fated::v2::Event;

use crate::{EventMatch, ExpiryExchange, Path, WaitExchange, WriteExchange};

#[doc(hidden)]
impl ExpiryExchange {
    #[deprecated = "use `with_history`"]
    pub fn keeping(self, history: u64) -> Self {
        self.with_history(history)
    }
}

#[doc(hidden)]
impl WaitExchange {
    #[deprecated = "use `match_event`"]
    pub fn sees(&self, event: &Event) -> EventMatch {
        self.match_event(event)
    }

    #[deprecated = "use `with_history`"]
    pub fn keeping(self, history: u64) -> Self {
        self.with_history(history)
    }
}

#[doc(hidden)]
impl WriteExchange {
    #[deprecated = "use `with_history`"]
    pub fn keeping(self, history: u64) -> Self {
        self.with_history(history)
    }
}

#[doc(hidden)]
impl Path {
    #[deprecated = "use `prefixes`"]
    pub fn ways(&self) -> impl Iterator<Item = Self> + '_ {
        self.prefixes()
    }
}
