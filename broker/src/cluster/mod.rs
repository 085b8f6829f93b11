//! Outgoing RPC: forwarding to leaders, the route cache and registration with the name servers.

pub(crate) mod acl;
pub(crate) mod admin;
pub(crate) mod availability;
pub(crate) mod convert;
pub mod forward;
pub(crate) mod kv;
pub(crate) mod leader_watch;
mod legacy;
pub(crate) mod member_status;
mod message_admin;
pub(crate) mod migration;
mod multiplex;
pub(crate) mod name_server_discovery;
pub(crate) mod operations;
pub(crate) mod other_brokers;
pub(crate) mod placement_claims;
pub(crate) mod published;
mod queue_sharing;
pub(crate) mod quotas;
pub mod registration;
pub mod routes;
