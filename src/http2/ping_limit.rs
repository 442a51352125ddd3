//! Disconnects clients that ping too often.
//!
//! The rules are those of grpc-go: a ping that arrives too early is a strike. Data or headers sent
//! to the client between two pings reset the strikes. The third strike closes the connection with
//! GOAWAY, ENHANCE_YOUR_CALM and the text `too_many_pings`, which clients recognize.

use std::time::Duration;

use tokio::time::Instant;

/// Reason sent to such clients.
pub(super) const GOAWAY_TEXT: &[u8] = b"too_many_pings";
/// Number of strikes without consequences.
const STRIKES_MAX: u32 = 2;
/// Minimum interval between pings while no stream is open.
const IDLE_PING_INTERVAL_MIN: Duration = Duration::from_hours(2);

/// Limits the pings of one client.
#[derive(Debug)]
pub(super) struct PingLimiter {
    ping_interval_min: Duration,
    strikes: u32,
    last_ping: Option<Instant>,
}

/// State of the connection when a ping arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct PingContext {
    pub now: Instant,
    /// Whether data or headers were sent since the last ping.
    pub sent_since_ping: bool,
    /// Whether a stream is open.
    pub busy: bool,
}

impl PingLimiter {
    /// Creates a limiter with this minimum interval between pings.
    pub fn new(ping_interval_min: Duration) -> Self {
        Self {
            ping_interval_min,
            strikes: 0,
            last_ping: None,
        }
    }

    /// Returns true if the client must be disconnected because of this ping.
    pub fn exceeds_limit(&mut self, context: PingContext) -> bool {
        let before = self.last_ping.replace(context.now);
        if context.sent_since_ping {
            self.strikes = 0;
            return false;
        }
        let ping_interval_min = if context.busy {
            self.ping_interval_min
        } else {
            IDLE_PING_INTERVAL_MIN
        };
        if before.is_some_and(|before| before + ping_interval_min > context.now) {
            self.strikes += 1;
        }
        self.strikes > STRIKES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Client {
        ping_limiter: PingLimiter,
        now: Instant,
        busy: bool,
    }

    impl Client {
        fn new(busy: bool) -> Self {
            Self {
                ping_limiter: PingLimiter::new(Duration::from_millis(100)),
                now: Instant::now(),
                busy,
            }
        }

        fn ping(&mut self, apart_ms: u64, sent_since_ping: bool) -> bool {
            self.now += Duration::from_millis(apart_ms);
            self.ping_limiter.exceeds_limit(PingContext {
                now: self.now,
                sent_since_ping,
                busy: self.busy,
            })
        }

        /// Returns the number of pings at this interval until the client is disconnected, if that
        /// is at most ten.
        fn pings(&mut self, apart_ms: u64) -> Option<usize> {
            (1..=10).find(|_| self.ping(apart_ms, false))
        }
    }

    #[test]
    fn ping_interval_applies_with_open_streams() {
        let mut client = Client::new(true);
        assert_eq!(client.pings(100), None);
        assert_eq!(client.pings(99), Some(3));
    }

    #[test]
    fn idle_clients_may_ping_every_two_hours() {
        let mut client = Client::new(false);
        assert_eq!(client.pings(2 * 60 * 60 * 1000), None);
        assert_eq!(Client::new(false).pings(1000), Some(4), "the first is none");
    }

    #[test]
    fn sent_data_resets_the_ping_strikes() {
        let mut client = Client::new(true);
        for _ in 0..10 {
            assert!(!client.ping(1, false));
            assert!(!client.ping(1, false));
            assert!(!client.ping(1, true));
        }
    }
}
