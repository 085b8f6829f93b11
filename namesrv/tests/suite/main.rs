//! Name servers in this process. One program: each one that contains them takes as long to build as the servers do.

mod cluster;
mod data_folder;
mod dump;
mod format_fixtures;
mod health;
mod identity;
mod kv;
mod three_nodes;
