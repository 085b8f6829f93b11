//! The remoting protocol, through a raw client.

mod acl;
mod admin;
mod gateway;
mod isolation;
mod kept_offsets;
mod limits;
mod locks;
mod members;
pub mod offsets;
pub mod popping;
pub mod pulling;
mod quotas;
mod registration;
mod retries;
mod routes;
mod sending;
pub mod skipping;
pub mod support;
mod transactions;
mod transport;
