//! Tests with member processes on the loopback interface: clusters of one and three members, also
//! with crashes, suspended members and members that fall behind.

mod addresses;
mod advisories;
mod audit;
mod backup;
mod behind;
mod chaos;
mod chaos_command;
mod configured;
mod cut_off;
mod divergence;
mod failover;
#[cfg(any(debug_assertions, feature = "failpoints"))]
mod failpoints;
mod force_new_cluster;
mod founding;
mod frozen_proxy_clients;
mod joining;
mod leases;
mod ledger;
mod limits;
mod load;
mod machines;
mod members;
mod mistakes;
mod moving;
mod pause;
mod probes;
mod proxied;
mod shared_connections;

mod recipes;
mod record;
mod reference;
mod repair;
mod restoring;
mod rolling;
mod scrub;
mod single;
mod slow_calls;
mod sockets;
mod space;
mod threads;
mod three;
mod tls;
mod tools;
mod top;
mod unattended;
mod v2;
mod version;
mod watches;
mod zombies;
