//! Selects the clients that connect to members through a proxy or a gateway.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use super::Plan;

/// Clients and watchers behind the proxy, and clients behind the gateway, as bit masks. All are 0
/// in most plans.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProxyPlan {
    pub clients: u64,
    pub watchers: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gateway: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl ProxyPlan {
    /// Returns true if no client uses a proxy or a gateway.
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }

    /// One of five plans has a proxy. One of eight has a gateway.
    pub fn draw(_: &Plan, entropy: &mut Entropy) -> Self {
        let drawn = Self {
            clients: entropy.next_u64(),
            watchers: entropy.next_u64(),
            gateway: 0,
        };
        let proxied = match entropy.one_in(5) {
            true => drawn,
            false => Self::default(),
        };
        let mut gateway = entropy.fork("gateway");
        match gateway.one_in(8) {
            true => Self {
                gateway: gateway.next_u64(),
                ..proxied
            },
            false => proxied,
        }
    }
}
