//! In-process name server tests. They share one binary, because each takes as long to link as a server.

mod acl;
mod cluster;
mod data_directory;
mod dump;
mod format_fixtures;
mod health;
mod identity;
mod kv;
mod remoting;
mod routes;
